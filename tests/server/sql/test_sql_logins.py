"""Who may log in to the SQL service."""

import asyncio
import socket
import struct
from contextlib import closing
from hashlib import sha1

import pytest

from orderwire.server.console.logins import Logins
from orderwire.server.sql.errors import Code, SqlError
from orderwire.server.sql.handshake import CAPABILITIES, SqlAccess
from orderwire.server.sql.stream import PacketStream

USERS = {"ana": "secret"}


def proof_of(password, challenge):
    """Compute `mysql_native_password` also for an empty password, for which drivers send none."""
    hashed = sha1(password.encode()).digest()
    mask = sha1(challenge + sha1(hashed).digest()).digest()
    return bytes(a ^ b for a, b in zip(hashed, mask, strict=True))


async def respond(connection, user, password):
    reader, writer = await asyncio.open_connection(sock=connection)
    with closing(writer):
        size = int.from_bytes((await reader.readexactly(4))[:3], "little")
        _, _, fields = (await reader.readexactly(size)).partition(b"\0")  # after the version
        proof = proof_of(password, fields[4:12] + fields[31:43])
        login = struct.pack("<IIB23x", CAPABILITIES, 0, 45) + user.encode() + b"\0"
        login += bytes([len(proof)]) + proof + b"\0mysql_native_password\0"
        writer.write(len(login).to_bytes(3, "little") + b"\1" + login)


def log_in(access, user, password):
    """Return the user that the service admits. Raises SqlError."""

    async def run():
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        with closing(PacketStream(ours)) as stream:
            admitting = access.log_in(stream, "client", 1, "8.0.0")
            admitted, _ = await asyncio.gather(admitting, respond(theirs, user, password))
            return admitted

    return asyncio.run(run())


@pytest.mark.parametrize("table_users", [(), ("*",), ("ana", "eve")], ids=["all", "star", "named"])
def test_a_user_that_is_not_listed_is_refused_with_any_password(table_users):
    """An unknown user's proof is compared with that of the empty password, which is no secret."""
    access = SqlAccess(Logins(USERS, table_users, {}))
    assert log_in(access, "ana", "secret") == "ana"
    for user, password in ("eve", ""), ("eve", "secret"), ("", ""), ("ana", ""):
        with pytest.raises(SqlError, match="log in as a user of the --users file") as refused:
            log_in(access, user, password)
        assert refused.value.code == Code.ACCESS_DENIED
