"""How `orderwire lake sql` borrows the Spark of a service on the same machine. It imports no Spark.

The service listens on a socket in Linux's abstract namespace that is named after the lake. It
leaves no file behind, and is also visible from outside a systemd unit with a private /tmp. Both
ends check the other's user id. Only users who could read the lake's files are served, so they need
no login, and their results have no limit.

A request and a response are each a line of JSON, and the rows follow. The service declines by
closing the connection. The command then starts its own Spark.
"""

import asyncio
import logging
import os
import shutil
import socket
import struct
import sys
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, closing, suppress
from hashlib import sha256
from pathlib import Path
from typing import IO

import msgspec

from orderwire.aio.waiting import first_of
from orderwire.kernel.parsing import UNREADABLE
from orderwire.pipeline.queries.rows import Columns, Rows
from orderwire.pipeline.storage.lake import Lake
from orderwire.sql.errors import Code, QueryError, SqlError
from orderwire.sql.limits import LOGIN_S, STATEMENT_BYTES_MAX
from orderwire.tabular.locations import S3_VARIABLES

_LOG = logging.getLogger(__name__)
_VERSION = 1
_ROOT = 0
_CREDENTIALS = struct.Struct("iII")
_SEND_BYTES = 1 << 20


class _Request(msgspec.Struct, frozen=True):
    statement: str
    time_zone: str


class _Response(msgspec.Struct, frozen=True):
    columns: Columns = ()
    size_bytes: int = 0
    error: tuple[str, str, Code] | None = None


def _address(lake: Lake) -> str:
    root = lake.root.resolve() if isinstance(lake.root, Path) else lake.root
    return f"\0orderwire-sql{_VERSION}-{sha256(os.fsencode(str(root))).hexdigest()}"


def _identity(lake: Lake) -> bytes:
    """Return a line that identifies a lake's storage, which the service sends first.

    The same name can mean another lake, as in a container.
    """
    if isinstance(lake.root, Path):
        found = lake.root.stat()
        return b"%d %d\n" % (found.st_dev, found.st_ino)
    endpoints = [os.environ.get(name) for name in S3_VARIABLES if "ENDPOINT" in name]
    return msgspec.json.encode(endpoints) + b"\n"


def _peer_user(connection: socket.socket) -> int | None:
    if sys.platform == "linux":
        found = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        return int(_CREDENTIALS.unpack(found)[1])
    else:
        return None


def listener(lake: Lake) -> socket.socket | None:
    """Return the service's socket; None on other systems, or if another service has it."""
    try:
        return socket.create_server(_address(lake), family=socket.AF_UNIX)
    except OSError as error:
        _LOG.info(
            "`orderwire lake sql` will not use this service: %s", os.strerror(error.errno or 0)
        )
        return None


async def respond(
    accepted: socket.socket, lake: Lake, run: Callable[[str, str], Awaitable[Rows]]
) -> None:
    """Serve one request. `run` takes the statement and the time zone."""
    reader, writer = await asyncio.open_unix_connection(sock=accepted, limit=STATEMENT_BYTES_MAX)
    with closing(writer), suppress(OSError, SqlError, ValueError, *UNREADABLE):
        if _peer_user(accepted) in (os.geteuid(), _ROOT):
            writer.write(_identity(lake))
            line = await asyncio.wait_for(reader.readline(), LOGIN_S)
            request = msgspec.json.decode(line, type=_Request)
            await first_of(_send(writer, run, request), reader.read(1))


async def _send(
    writer: asyncio.StreamWriter, run: Callable[[str, str], Awaitable[Rows]], request: _Request
) -> None:
    try:
        rows = await run(request.statement, request.time_zone)
    except QueryError as error:
        writer.write(msgspec.json.encode(_Response(error=(error.kind, str(error), error.code))))
        return
    with closing(rows):
        size = os.fstat(rows.file.fileno()).st_size
        writer.write(msgspec.json.encode(_Response(rows.columns, size)) + b"\n")
        while part := rows.file.read(_SEND_BYTES):
            writer.write(part)
            await writer.drain()


def from_service(lake: Lake, statement: str, time_zone: str) -> Rows | None:
    """Return a whole result, or None if no service provides one. Raises QueryError."""
    with suppress(OSError, *UNREADABLE), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(LOGIN_S)  # the service may be suspended
        connection.connect(_address(lake))
        owner = lake.root.stat().st_uid if isinstance(lake.root, Path) else _ROOT
        is_trusted = _peer_user(connection) in (os.geteuid(), owner, _ROOT)
        with connection.makefile("rb") as received:
            if is_trusted and received.readline() == _identity(lake):
                connection.settimeout(None)
                connection.sendall(msgspec.json.encode(_Request(statement, time_zone)) + b"\n")
                return _receive(received)
    return None


def _receive(received: IO[bytes]) -> Rows | None:
    response = msgspec.json.decode(received.readline(), type=_Response)
    if response.error is not None:
        raise QueryError(*response.error)
    with ExitStack() as stack:
        file = stack.enter_context(tempfile.TemporaryFile())
        shutil.copyfileobj(received, file)
        if file.tell() != response.size_bytes:
            return None
        file.seek(0)
        stack.pop_all()
    return Rows(response.columns, file)
