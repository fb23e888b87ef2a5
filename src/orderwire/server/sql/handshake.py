"""Logs a client in, with the console's users and permissions.

The method is `mysql_native_password`: a challenge that drivers support without any option, and in
which the password itself is never sent. mysql-mimic's `SqlConnection` is not used, because it goes
on to accept commands after it has refused a login.
"""

import logging
import struct
from ssl import SSLContext

from mysql_mimic import packets
from mysql_mimic.auth import NativePasswordAuthPlugin
from mysql_mimic.charset import CharacterSet, Collation
from mysql_mimic.types import Capabilities, ServerStatus
from mysql_mimic.utils import nonce

from orderwire.server.console.logins import FailedLogins, Logins
from orderwire.server.sql.catalog import check_database
from orderwire.server.sql.errors import Code, SqlError
from orderwire.server.sql.stream import PacketStream

_LOG = logging.getLogger(__name__)

CAPABILITIES = (
    Capabilities.CLIENT_LONG_PASSWORD
    | Capabilities.CLIENT_LONG_FLAG
    | Capabilities.CLIENT_CONNECT_WITH_DB
    | Capabilities.CLIENT_PROTOCOL_41
    | Capabilities.CLIENT_TRANSACTIONS
    | Capabilities.CLIENT_SECURE_CONNECTION
    | Capabilities.CLIENT_PLUGIN_AUTH
)
STATUS = ServerStatus.SERVER_STATUS_AUTOCOMMIT
_PLUGIN = NativePasswordAuthPlugin()
_TLS_REQUEST_BYTES = 32
_CHALLENGE_BYTES = 20
_TERMINATORS = bytes(512)
"""mysql-mimic loops indefinitely on an unterminated string. No field can skip this many bytes."""


class SqlAccess:
    """Who may use the service. Without users, every name and password is accepted."""

    def __init__(
        self, logins: Logins, tls: SSLContext | None = None, *, requires_tls: bool = False
    ) -> None:
        self._logins = logins
        self._tls = tls
        self._requires_tls = requires_tls
        self._failures = FailedLogins()

    async def log_in(self, stream: PacketStream, host: str, number: int, version: str) -> str:
        """Return the user of a new connection, which still awaits its OK. Raises SqlError."""
        challenge = nonce(_CHALLENGE_BYTES)
        offered = CAPABILITIES | Capabilities.CLIENT_SSL if self._tls else CAPABILITIES
        await stream.write(
            packets.make_handshake_v10(
                offered,
                CharacterSet.utf8mb4,
                version,
                number,
                challenge + b"\0",
                STATUS,
                _PLUGIN.name,
            )
        )
        response = _parsed(await self._response(stream))
        proof = response.auth_response
        if response.client_plugin not in (None, "", _PLUGIN.name):
            challenge, proof = await _challenged(stream)
        await self._admit(host, response.username, challenge, proof)
        check_database(response.database)
        return str(response.username)

    async def change_user(self, stream: PacketStream, host: str, command: bytes) -> str:
        """Like `log_in`, for COM_CHANGE_USER, with which some pools reset a connection."""
        user = command.partition(b"\0")[0].decode(errors="replace")
        await self._admit(host, user, *await _challenged(stream))
        return user

    async def _response(self, stream: PacketStream) -> bytes:
        packet = await stream.read_login()
        if len(packet) == _TLS_REQUEST_BYTES:
            if self._tls is None:
                raise SqlError("the SQL service has no --tls-cert", Code.ACCESS_DENIED)
            await stream.open(self._tls)
            return await stream.read_login()
        if self._requires_tls:
            raise SqlError(
                "the SQL service requires TLS; enable it in the client", Code.TLS_REQUIRED
            )
        await stream.open(None)
        return packet

    async def _admit(self, host: str, user: str, challenge: bytes, proof: bytes) -> None:
        if not (users := self._logins.users):
            return
        if self._failures.is_blocked(host):
            raise SqlError("too many failed logins; retry in a minute", Code.ACCESS_DENIED)
        expected = _PLUGIN.create_auth_string(users.get(user, ""))
        if not (_PLUGIN.verify_scramble(expected, proof, challenge) and user in users):
            self._failures.add(host)
            _LOG.warning("refused the login of %r from %s", user[:100], host)
            raise SqlError(
                "access denied; log in as a user of the --users file", Code.ACCESS_DENIED
            )
        await self.check(user)

    async def check(self, user: str) -> None:
        """Raise SqlError unless a user who has logged in may read the tables at present."""
        if not self._logins.users:
            return
        if not self._logins.may_see_tables(user):
            raise SqlError(
                f"user {user!r} may not read tables; that needs --table-user", Code.ACCESS_DENIED
            )
        if await self._logins.is_revoked(user):
            raise SqlError("the brokers do not accept this login", Code.ACCESS_DENIED)


def _parsed(packet: bytes) -> packets.HandshakeResponse41:
    # Text is always UTF-8. Command-line clients claim Latin-1 if the locale is C.
    as_utf8 = packet[:8] + bytes([Collation.utf8mb4_bin]) + packet[9:]
    try:
        if len(packet) > _TLS_REQUEST_BYTES:
            return packets.parse_handshake_response_41(CAPABILITIES, as_utf8 + _TERMINATORS)
    except (ValueError, struct.error):
        pass
    raise SqlError("expected a login in MySQL's protocol, in UTF-8", Code.MALFORMED_PACKET)


async def _challenged(stream: PacketStream) -> tuple[bytes, bytes]:
    """Return a new challenge and the client's response."""
    challenge = nonce(_CHALLENGE_BYTES)
    await stream.write(
        packets.make_auth_switch_request(CharacterSet.utf8mb4, _PLUGIN.name, challenge + b"\0")
    )
    return challenge, await stream.read_login()
