"""A socket on which a broker accepts clients, with its own address and security."""

import asyncio
from collections.abc import Callable
from ssl import SSLContext

import msgspec

from orderwire.broker.cluster.advertising import without_wildcard
from orderwire.broker.replies import ClientEndpoint
from orderwire.broker.security.credentials import Mechanism
from orderwire.net.tls_listener import TlsListener

_HANDSHAKE_S = 10.0
_BACKLOG = 1_024


class Listener(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A client listener. Its clients are referred to other brokers' listeners of the same name."""

    name: str
    """Empty for the main listener."""
    host: str
    port: int
    advertise: tuple[str, int] | None = None
    """Default: the address that the client connected to."""
    tls: SSLContext | None = None
    mechanisms: tuple[Mechanism, ...] = ()
    """SASL mechanisms. Without any, clients are `User:ANONYMOUS`."""

    def advertised_to(self, host: str, port: int) -> tuple[str, int]:
        """Return the address advertised to clients of this socket address."""
        return without_wildcard(self.advertise, host) or (host, port)

    def endpoint(self, bound: tuple[str, int], *, has_login: bool) -> ClientEndpoint:
        """Describe it, once it is bound."""
        protocol = "SASL_" * has_login + ("PLAINTEXT" if self.tls is None else "SSL")
        return ClientEndpoint(self.name, protocol, bound, self.advertised_to(*bound))

    async def bind(
        self, connection: Callable[[], asyncio.BufferedProtocol], may_enter: Callable[[str], bool]
    ) -> tuple[asyncio.Server | TlsListener, tuple[str, int]]:
        """Return a server that does not accept yet, and its address. Raises OSError."""
        if self.tls is not None:
            secure = TlsListener(
                self.tls, connection, may_enter=may_enter, handshake_s=_HANDSHAKE_S
            )
            await secure.bind(self.host, self.port, _BACKLOG)
            return secure, secure.address
        plain = await asyncio.get_running_loop().create_server(
            connection, self.host, self.port, backlog=_BACKLOG, start_serving=False
        )
        name = plain.sockets[0].getsockname()
        return plain, (str(name[0]), int(name[1]))
