"""Real participants on simulated sockets and virtual time.

Each host's link can have a bottleneck, loss, jitter, an MTU black hole, blocked UDP or an outage,
and the host can stall. Streams delay datagrams at the bottleneck, but only datagrams overflow it.
"""

import asyncio
import contextlib
from collections import deque
from dataclasses import dataclass, field
from functools import partial
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from virtual_loop import VirtualLoop

from orderwire import Participant
from orderwire.net.clock import GroupClock

PORT = 7400
MTU = 1500
SEGMENT_BYTES = 16 << 10


@dataclass
class Link:
    """The faults on the way to one host. Change them at any time."""

    megabits: float = 1_000
    queue_ms: float = 60
    delay_ms: float = 0.2
    jitter_ms: float = 0
    loss: float = 0
    mtu: int = MTU
    """0 blocks UDP."""
    down: bool = False
    stalled: bool = False
    """As `down`, but arriving datagrams wait in the socket."""
    streamed_bytes: int = 0
    losses: int = 0
    overflows: int = 0
    free_at: float = 0
    datagrams_free_at: float = 0
    random: Random = field(default_factory=lambda: Random(1))

    @property
    def silent(self):
        return self.down or self.stalled

    def arrival(self, now, size):
        self.free_at = max(now, self.free_at) + size * 8e-6 / self.megabits
        return self.free_at + self.delay_ms / 1e3


class _Udp:
    def __init__(self, loop, address):
        self.loop, self.address, self.inbox, self.readable = loop, address, deque(), None
        self.retry = None
        loop.sockets[address] = self

    def getsockname(self):
        return self.address

    def getsockopt(self, *_):
        return 8 << 20

    def close(self):
        del self.loop.sockets[self.address]

    def sendto(self, data, address):
        loop, link = self.loop, self.loop.links[address[0]]
        if link.down or loop.links[self.address[0]].silent or address not in loop.sockets:
            return
        if len(data) + 28 > link.mtu:
            return
        if link.random.random() < link.loss:
            link.losses += 1
            return
        if link.datagrams_free_at - loop.time() > link.queue_ms / 1e3:
            link.overflows += 1
            return
        busy_s = (len(data) + 42) * 8e-6 / link.megabits
        link.datagrams_free_at = max(loop.time(), link.datagrams_free_at) + busy_s
        at = link.arrival(loop.time(), len(data) + 42)
        at += link.random.expovariate(1e3) * link.jitter_ms
        loop.call_at(at, loop.sockets[address].arrive, (data, self.address))

    def arrive(self, *datagrams):
        self.inbox.extend(datagrams)
        while self.inbox and self.readable and not self.loop.links[self.address[0]].stalled:
            self.readable()
        if self.retry:
            self.retry.cancel()
        if self.inbox and self.readable:  # a real socket stays readable
            self.retry = self.loop.call_later(0.05, self.arrive)

    def recvfrom_into(self, buffer):
        if not self.inbox:
            raise BlockingIOError
        data, source = self.inbox.popleft()
        buffer[: len(data)] = data
        return len(data), source


class _Poll:
    def register(self, udp, _events):
        self.udp = udp

    def poll(self, _timeout):
        return bool(self.udp.inbox)


class _Tcp(asyncio.Transport):
    def __init__(self, loop, protocol, host, to):
        socket = SimpleNamespace(
            setsockopt=lambda *_: None, getsockopt=lambda *_: b"", fileno=lambda: -1
        )
        super().__init__({"peername": (to, PORT), "socket": socket})
        self.loop, self.protocol, self.closed = loop, protocol, False
        self.near, self.far = loop.links[host], loop.links[to]
        self.other, self.segments = None, deque()

    def is_closing(self):
        return self.closed

    def get_write_buffer_size(self):
        return 0

    def pause_reading(self):
        """A pause lasts a few loop iterations, which take no virtual time."""

    resume_reading = pause_reading

    def write(self, data):
        self.far.streamed_bytes += len(data)
        for at in range(0, len(data), SEGMENT_BYTES):
            self._send(memoryview(data)[at : at + SEGMENT_BYTES])

    def close(self):
        if not self.closed:
            self.closed = True
            self._send(b"")
            self.loop.call_soon(self.protocol.connection_lost, None)

    def abort(self):
        self.segments.clear()
        self.close()

    def _send(self, segment):
        at = self.far.arrival(self.loop.time(), len(segment) * 1.045 + 66)
        self.segments.append((at, segment))
        if len(self.segments) == 1:
            self.loop.call_at(at, self._arrive)

    def _arrive(self):
        if not self.segments:
            return
        if self.near.silent or self.far.silent:
            self.loop.call_later(0.2, self._arrive)
            return
        _, segment = self.segments.popleft()
        if self.segments:
            self.loop.call_at(self.segments[0][0], self._arrive)
        if not segment:
            self.other.close()
        if isinstance(self.other.protocol, asyncio.Protocol) and not self.other.closed:  # TLS
            self.other.protocol.data_received(bytes(segment))
            return
        while segment and not self.other.closed:
            buffer = self.other.protocol.get_buffer(-1)
            size = min(len(buffer), len(segment))
            buffer[:size], segment = segment[:size], segment[size:]
            self.other.protocol.buffer_updated(size)


class _Loop(VirtualLoop):
    def __init__(self):
        super().__init__()
        self.settling = False
        self.links, self.sockets, self.listeners = {}, {}, {}

    def add_reader(self, udp, callback):
        udp.readable = callback

    def remove_reader(self, udp):
        udp.readable = None

    async def getaddrinfo(self, host, port, **_):
        return [(0, 0, 0, "", (host, port))]

    async def bind(self, address, *, offload, stream):
        self.listeners[address] = stream
        server = SimpleNamespace(sockets=(), close=lambda: self.listeners.pop(address))
        return server, _Udp(self, address), False

    async def create_connection(self, protocol, host, port, *, local_addr):
        me = local_addr[0]
        if (host, port) not in self.listeners or self.links[me].silent or self.links[host].silent:
            raise ConnectionRefusedError
        near = _Tcp(self, protocol(), me, host)
        far = _Tcp(self, self.listeners[host, port](), host, me)
        near.other, far.other = far, near
        for end in (far, near):
            end.protocol.connection_made(end)
        return near, near.protocol


def simulate(scenario, links, **options):
    """Run `scenario(*participants)`, with a participant for each name and `Link` in `links`."""

    async def with_all(create):
        async with contextlib.AsyncExitStack() as stack:
            group = [create(name, **options) for name in links]
            return await scenario(*[await stack.enter_async_context(each) for each in group])

    return simulate_hosts(with_all, links)


def simulate_hosts(scenario, links):
    """Run `scenario(create)`, where `create(name, **options)` returns an unopened participant."""
    hosts = {name: f"127.0.1.{index}" for index, name in enumerate(links, 1)}
    members = {name: f"{host}:{PORT}" for name, host in hosts.items()}
    failures = []

    async def main():
        clock = GroupClock(
            monotonic_ns=lambda: loop.now_ns, wall_ns=lambda: 17 * 10**17 + loop.now_ns
        )
        async with asyncio.timeout(600):
            return await scenario(partial(Participant, members=members, clock=clock))

    with asyncio.Runner(loop_factory=_Loop) as runner:
        loop = runner.get_loop()
        loop.links = {hosts[name]: link for name, link in links.items()}
        loop.set_exception_handler(lambda _, context: failures.append(context))
        with (
            patch("select.poll", _Poll),
            patch.multiple(
                "orderwire.messaging.transport.endpoint",
                bind=loop.bind,
                datagram_bytes=lambda _: MTU - 28,
            ),
        ):
            result = runner.run(main())
    assert not failures, failures[0]
    return result
