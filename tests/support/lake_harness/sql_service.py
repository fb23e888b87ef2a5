"""The SQL service on a thread of the test process."""

import asyncio
import socket
import threading
from contextlib import contextmanager
from typing import NamedTuple

import pymysql
import pytest

from orderwire.net.waiting import first_of
from orderwire.pipeline import Lake
from orderwire.server.console.logins import Logins
from orderwire.server.sql.engine import SqlEngine
from orderwire.server.sql.handshake import SqlAccess
from orderwire.server.sql.limits import Limits
from orderwire.server.sql.server import SqlServer


class Service(NamedTuple):
    port: int
    engine: SqlEngine

    def connect(self, **options):
        return pymysql.connect(host="127.0.0.1", port=self.port, **{"user": "ana", **options})


@contextmanager
def serving(root, access=None, **limits):
    """Yield a `Service`, whose time limit by default exceeds that of a test."""
    engine = SqlEngine(Lake(root), Limits(**{"seconds": 3_600, **limits}))
    listener, stop = socket.create_server(("127.0.0.1", 0)), threading.Event()
    server = SqlServer(engine, access or SqlAccess(Logins({}, (), {})), listener)

    async def serve():
        await first_of(server.serve(), asyncio.to_thread(stop.wait))
        await engine.close()

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    try:
        yield Service(listener.getsockname()[1], engine)
    finally:
        stop.set()
        thread.join()


def fetch(connection, statement, *parameters):
    with connection.cursor() as cursor:
        cursor.execute(statement, parameters or None)
        return list(cursor.fetchall())


def refusal(call, *arguments, **options):
    """Return the number and the text of the error that a call gets."""
    with pytest.raises(pymysql.MySQLError) as raised:
        call(*arguments, **options)
    return "{} {}".format(*raised.value.args)
