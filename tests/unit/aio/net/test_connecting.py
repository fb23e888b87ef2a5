"""Connects that are cancelled or fail at each event-loop iteration, on asyncio and on uvloop."""

import socket
from contextlib import ExitStack

import pytest
from protocol_harness.endpoints import WAIT_S, run, until

from orderwire.aio.net.accepting import turns
from orderwire.aio.pubsub.connections import Connections
from orderwire.aio.pubsub.endpoint import Endpoint, EndpointSettings
from orderwire.aio.pubsub.stream import FrameKind, Hello
from orderwire.kernel import ProcessId

pytestmark = [pytest.mark.network, pytest.mark.parametrize("loop", ["asyncio", "uvloop"])]

A, B = ProcessId(0), ProcessId(1)


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.settimeout(WAIT_S)
        yield listening


@pytest.fixture
def sockets():
    with ExitStack() as stack:
        yield stack


def after_opening(monkeypatch, action) -> None:
    """Call `action(stream)` within `connection_made`, as if a peer had preempted this process."""
    opened = Connections.stream_opened

    def stream_opened(self, stream) -> None:
        opened(self, stream)
        action(stream)

    monkeypatch.setattr(Connections, "stream_opened", stream_opened)


def test_a_peer_that_responds_before_the_connect_returns_stays_connected(
    loop, listener, sockets, monkeypatch
):
    accepted = []

    def respond(stream) -> None:
        accepted.append(sockets.enter_context(listener.accept()[0]))
        hello = bytes([FrameKind.HELLO]) + Hello(B, 1).encode()
        accepted[-1].sendall(len(hello).to_bytes(4, "little") + hello)

    async def main() -> None:
        settings = EndpointSettings(local=False)
        endpoint = await Endpoint.open(A, {A: ("127.0.0.1", 0)}, settings=settings)
        try:
            await endpoint.add_peer(B, listener.getsockname())
            await until(lambda: endpoint.is_connected(B), "the handshake is complete")
            await turns()
            endpoint.connections.send_control(B, b"still connected")
            await until(
                lambda: b"still connected" in accepted[0].recv(4_096, socket.MSG_PEEK),
                "the message arrives on the first connection",
            )
        finally:
            await endpoint.close()

    after_opening(monkeypatch, respond)
    run(main(), loop)
