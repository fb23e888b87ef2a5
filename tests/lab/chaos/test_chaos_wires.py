"""The TCP proxy of the chaos runs and the tests."""

import contextlib
import gc
import os
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from polling import DEADLINE_S

from orderwire.net.addresses import split_address
from orderwire_lab.chaos.wires import Wires


def test_a_connection_accepted_during_close_is_closed() -> None:
    """One connection in many runs was left open: it was taken, and had no task yet."""
    calls: list[socket.socket] = []
    with socket.create_server(("127.0.0.1", 0)) as behind:
        host, port = behind.getsockname()
        for _ in range(20):
            wires = Wires()
            door = wires.forward("link", f"{host}:{port}")
            for _ in range(10):
                calls.append(socket.create_connection(split_address(door)))
            wires.close()
            gc.collect()  # Else what is left open is told of in another test.
    for call in calls:
        call.settimeout(DEADLINE_S)
        with contextlib.suppress(ConnectionResetError):
            assert call.recv(1) == b""
        call.close()


@pytest.fixture
def link():
    """Yield the proxy, the pieces that it has seen, and a function that connects through it."""
    seen = []

    async def observe(data, is_request):
        seen.append((data, is_request))

    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.settimeout(DEADLINE_S)
        wires = stack.enter_context(contextlib.closing(Wires()))
        door = wires.forward("link", f"127.0.0.1:{listener.getsockname()[1]}", observer=observe)

        def connect():
            client = stack.enter_context(socket.create_connection(split_address(door), DEADLINE_S))
            client.sendall(b"?")
            server = stack.enter_context(listener.accept()[0])
            assert server.recv(1) == b"?"
            return client, server

        yield wires, seen, connect


def test_a_response_arrives_whole_although_the_server_closes_at_once(link) -> None:
    _, seen, connect = link
    (client, server), response = connect(), os.urandom(16 << 20)

    def respond():
        with server:
            server.sendall(response)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(respond)
        assert b"".join(iter(lambda: client.recv(512), b"")) == response
    assert seen[0] == (b"?", True)
    assert b"".join(data for data, is_request in seen if not is_request) == response


def test_a_cut_ends_connections_until_the_wire_is_healed(link) -> None:
    wires, _, connect = link
    ends = connect()
    wires.cut("link")
    assert [each.recv(1) for each in ends] == [b"", b""]
    wires.heal()
    client, server = connect()
    server.sendall(b"!")
    assert client.recv(1) == b"!"
