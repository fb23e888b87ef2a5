"""An endpoint's settings, and the binding of one port for both TCP and UDP."""

import asyncio
import os
import socket
from collections.abc import Callable

import msgspec

from orderwire.base import NS_PER_S, LocalProtocolError
from orderwire.net.addresses import family_of, join_address, looked_up
from orderwire.net.connecting import serve
from orderwire.net.datagram import Address, open_socket
from orderwire.net.fork import close_on_fork

_PORT_TRIES = 16


class EndpointSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Transport settings of a participant, passed as `Participant(settings=...)`.

    Raises:
        LocalProtocolError: `silence_s` is not positive.
    """

    offload: bool = True
    """Use UDP segmentation and receive offload (`UDP_SEGMENT`, `UDP_GRO`) where available."""
    datagram_bytes_max: int | None = None
    """Maximum datagram size including its header; `None` to derive it from the path MTU."""
    multicast: Address | None = None
    """IP multicast `(group, port)` for messages to all members; `None` for unicast only."""
    multicast_interface: str = "127.0.0.1"
    """Address of the local interface for multicast."""
    silence_s: float = 10.0
    """Failure-detection timeout in seconds.

    A member is probed while messages are queued for it, and with `members=` also while it is idle.
    If it does not respond in this time, its messages are dropped and it counts as unreachable until
    it responds again.
    """
    local: bool = True
    """Use a Unix socket and shared memory for members of the same host and user, on Linux.

    `ORDERWIRE_LOCAL_LINK=0`, `multicast` and `Participant(impairment=...)` also turn this off.
    """
    prediction: bool = True
    """Use header prediction, which shortens the path of a message that is in sequence.

    It changes only the speed, so members may differ. `ORDERWIRE_PREDICTION=0` also turns it off.
    """

    def __post_init__(self) -> None:
        if not self.silence_s > 0:
            raise LocalProtocolError(f"silence_s={self.silence_s} must be a positive time")

    @property
    def silence_ns(self) -> int:
        """`silence_s` in nanoseconds."""
        return round(self.silence_s * NS_PER_S)


def predicts(settings: EndpointSettings) -> bool:
    """Whether the settings and the environment allow header prediction."""
    return settings.prediction and os.environ.get("ORDERWIRE_PREDICTION") != "0"


def listen_on(address: Address) -> socket.socket:
    """Return a listening socket at a numeric address. At `::` it accepts IPv4 too."""
    host = address[0]
    listener = socket.create_server(address, family=family_of(host), dualstack_ipv6=host == "::")
    # Accepted sockets inherit this. asyncio would set it only if the protocol number were given.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    close_on_fork(listener)
    return listener


async def bind(
    address: Address, *, offload: bool, stream: Callable[[], asyncio.BaseProtocol]
) -> tuple[asyncio.Server, socket.socket, bool]:
    """Return a listener and a UDP socket at the same port, and whether UDP offload is on.

    `stream` makes the protocol of an accepted connection. It runs only after the caller yields.
    """
    _, address = await looked_up(join_address(*address))
    for left in reversed(range(_PORT_TRIES)):
        server = await serve(stream, listen_on(address))
        try:
            udp, offloads = open_socket(server.sockets[0].getsockname()[:2], offload=offload)
        except OSError:
            server.close()
            # A free TCP port may be in use for UDP. If any port will do, try another.
            if address[1] != 0 or left == 0:
                raise
            continue
        return server, udp, offloads
    raise AssertionError("the last try returns or raises")
