"""Connects that are cancelled or fail at each event-loop iteration, on asyncio and on uvloop."""

import asyncio
import socket
import ssl
from contextlib import ExitStack

import pytest
from loopback import free_members
from polling import DEADLINE_S
from protocol_harness.endpoints import endpoints, run, until

from orderwire import Fifo, Participant, Topic
from orderwire.base import ProcessId
from orderwire.broker.cluster.link import ReplicationLink
from orderwire.broker.cluster.status import ask_status
from orderwire.messaging.transport import dialling
from orderwire.messaging.transport.connections import Connections
from orderwire.messaging.transport.endpoint import Endpoint
from orderwire.messaging.transport.query import query
from orderwire.messaging.transport.stream import PeerStream, StreamHello, StreamKind
from orderwire.net.accepting import turns
from orderwire.net.addresses import join_address, split_address
from orderwire.net.connecting import attach_accepted, attach_connected

pytestmark = [pytest.mark.network, pytest.mark.parametrize("loop", ["asyncio", "uvloop"])]

A, B = ProcessId(0), ProcessId(1)
ITERATIONS = range(1, 8)


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.settimeout(DEADLINE_S)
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
        hello = bytes([StreamKind.HELLO]) + StreamHello(B, 1).encode()
        accepted[-1].sendall(len(hello).to_bytes(4, "little") + hello)

    async def main() -> None:
        members = free_members("ana") | {"ben": join_address(*listener.getsockname())}
        async with Participant("ana", members=members, restarted=False) as ana:
            await until(lambda: ana._endpoint.is_connected(B), "the handshake is complete")
            await turns()
            ana.reader(Topic("announced", Fifo()))
            await until(
                lambda: b"announced" in accepted[0].recv(65_536, socket.MSG_PEEK),
                "the subscription arrives on the first connection",
            )

    after_opening(monkeypatch, respond)
    run(main(), loop)


def test_a_connection_that_ends_before_the_connect_returns_is_dialled_again(
    loop, listener, monkeypatch
):
    opened = []

    def abort_the_first(stream) -> None:
        opened.append(stream)
        if len(opened) == 1:
            stream.abort()

    async def main() -> None:
        async with endpoints(1) as (endpoint,):
            await endpoint.add_peer(B, listener.getsockname())
            await until(lambda: len(opened) == 2, "the second attempt has connected")

    monkeypatch.setattr(dialling, "_CONNECT_PAUSES_S", (0,))
    after_opening(monkeypatch, abort_the_first)
    run(main(), loop)


class Recorder(asyncio.Protocol):
    """Keeps its transport from `connection_made` until `connection_lost`."""

    transport = None

    def connection_made(self, transport) -> None:
        self.transport = transport

    def connection_lost(self, exc) -> None:
        self.transport = None


async def cancel_after(iterations: int, call, *, every_task: bool = False) -> None:
    """Cancel a call, and optionally the tasks that it has started, as `asyncio.run` does."""
    others = asyncio.all_tasks()
    task = asyncio.create_task(call)
    for _ in range(iterations):
        await asyncio.sleep(0)
    was_done = task.done()
    for each in asyncio.all_tasks() - others if every_task else [task]:
        each.cancel()
    await asyncio.wait([task], timeout=DEADLINE_S)
    assert task.cancelled() != was_done


async def assert_closed_by_peer(far: socket.socket) -> None:
    far.setblocking(False)
    async with asyncio.timeout(DEADLINE_S):
        while await asyncio.get_running_loop().sock_recv(far, 4_096):
            pass


@pytest.mark.parametrize("every_task", [False, True])
@pytest.mark.parametrize("attach", [attach_accepted, attach_connected])
def test_a_cancelled_start_leaves_no_dead_transport(loop, attach, every_task, listener, sockets):
    async def main(iterations: int) -> None:
        near, protocol = socket.create_connection(listener.getsockname()), Recorder()
        far = sockets.enter_context(listener.accept()[0])
        await cancel_after(iterations, attach(lambda: protocol, near), every_task=every_task)
        if protocol.transport is not None:
            protocol.transport.write(b"raises if the transport is dead")
            protocol.transport.close()
        await until(lambda: protocol.transport is None, "the protocol is notified")
        await assert_closed_by_peer(far)

    for iterations in ITERATIONS:
        run(main(iterations), loop)


@pytest.mark.parametrize("attach", [attach_accepted, attach_connected])
def test_a_cancellation_ends_a_stalled_tls_handshake(loop, attach, listener, sockets):
    tls = {"ssl": ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)}
    if attach is attach_connected:
        tls = {"ssl": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), "server_hostname": "localhost"}

    async def main(iterations: int) -> None:
        near = socket.create_connection(listener.getsockname())
        far = sockets.enter_context(listener.accept()[0])
        await cancel_after(iterations, attach(Recorder, near, ssl_handshake_timeout=3_600, **tls))
        await assert_closed_by_peer(far)

    for iterations in ITERATIONS:
        run(main(iterations), loop)


def test_a_connection_that_is_aborted_at_once_closes_its_descriptor_once(loop, listener):
    class Aborting(asyncio.Protocol):
        def connection_made(self, transport) -> None:
            transport.abort()

    async def main() -> None:
        near = socket.create_connection(listener.getsockname())
        await attach_connected(Aborting, near)
        await turns()
        assert near.detach() == -1

    run(main(), loop)


@pytest.mark.parametrize(
    ("protocol", "request_from"),
    [
        (PeerStream, lambda address: query(address, None)),
        (ReplicationLink, lambda address: ask_status(join_address(*address))),
    ],
    ids=["member", "broker"],
)
def test_a_query_that_is_cancelled_as_it_connects_ends_its_protocol(
    loop, protocol, request_from, listener, monkeypatch
):
    made, started = protocol.connection_made, []

    async def main() -> None:
        def connection_made(self, transport) -> None:
            made(self, transport)
            started.append(self)
            task.cancel()

        monkeypatch.setattr(protocol, "connection_made", connection_made)
        task = asyncio.create_task(request_from(listener.getsockname()))
        await asyncio.wait([task])
        assert task.cancelled()
        await turns()
        assert [each._transport for each in started] == [None]

    run(main(), loop)


def test_a_cancelled_open_frees_the_port(loop):
    async def open_endpoint(address) -> None:
        endpoint = await Endpoint.open(A, {A: address, B: ("localhost", address[1])})
        opened.append(endpoint)

    async def main(iterations: int) -> None:
        address = split_address(free_members("ana")["ana"])
        await cancel_after(iterations, open_endpoint(address))
        if opened:
            await opened.pop().close()
        await (await Endpoint.open(A, {A: address})).close()

    opened = []
    for iterations in ITERATIONS:
        run(main(iterations), loop)
