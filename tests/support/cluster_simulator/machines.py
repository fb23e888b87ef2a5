"""Simulated processes, TCP and worker threads on a virtual-time event loop."""

import asyncio
import contextlib
from collections import deque
from contextvars import ContextVar, copy_context
from itertools import count
from types import SimpleNamespace

from virtual_loop import VirtualLoop

from orderwire_lab.sim.faulty_storage import PowerFailure

_RETRANSMIT_S = 0.05


class Process:
    """Owns every callback that is scheduled from its context. None runs once it is dead."""

    def __init__(self, host):
        self.host = host
        self.alive = True
        self.frozen = None
        """While it is stopped: the callbacks that have come due."""
        self.transports = {}
        self.worker_free_at = {}
        self.disk_delay_s = 0.002

    def context(self):
        context = copy_context()
        context.run(PROCESS.set, self)
        return context


OUTSIDE = Process("outside")
"""Runs the clients, ZooKeeper and the faults."""
PROCESS = ContextVar("process", default=OUTSIDE)


class Transport(asyncio.Transport):
    """One end of a connection. Data arrives in order, late while the link is down."""

    def __init__(self, loop, process, protocol, peer_host):
        socket = SimpleNamespace(setsockopt=lambda *_: None, fileno=lambda: self)
        super().__init__(
            {"peername": (peer_host, 1), "sockname": (process.host, 9092), "socket": socket}
        )
        self.loop, self.process, self.protocol = loop, process, protocol
        self.peer_host, self.peer = peer_host, None
        self.context = process.context()
        self.closed = self.paused = False
        self.inbox = deque()
        """Ends with None, when the peer has closed."""
        process.transports[self] = None

    def fileno(self):
        """There is no kernel queue for a link to inspect."""
        return -1

    def is_closing(self):
        return self.closed

    def get_write_buffer_size(self):
        return 0

    def pause_reading(self):
        self.paused = True

    def resume_reading(self):
        self.paused = False

    def write(self, data):
        if not self.closed:
            self.peer.arrive(bytes(data))

    def close(self):
        if not self.closed:
            self.closed = True
            del self.process.transports[self]
            self.peer.arrive(None)
            self.loop.call_soon(self.protocol.connection_lost, None, context=self.context)

    abort = close

    def arrive(self, data):
        self.inbox.append(data)
        if len(self.inbox) == 1:
            self.loop.call_later(self.loop.latency(), self._deliver, context=self.context)

    def _deliver(self):
        for _ in range(len(self.inbox)):
            if self.closed:
                return
            if self.paused or not self.loop.reaches(self.peer_host, self.process.host):
                self.loop.call_later(_RETRANSMIT_S, self._deliver)
                return
            data = self.inbox.popleft()
            if data is None:
                self.close()
            elif isinstance(self.protocol, asyncio.Protocol):
                self.protocol.data_received(data)
            else:
                buffer = self.protocol.get_buffer(-1)
                size = min(len(buffer), len(data))
                buffer[:size] = data[:size]
                if size < len(data):
                    self.inbox.appendleft(data[size:])
                self.protocol.buffer_updated(size)
        if self.inbox:
            self.loop.call_soon(self._deliver)


class Outbox:
    """Replaces the broker's, which writes to a descriptor."""

    backlog_bytes = 0

    def __init__(self, _loop, transport, **_):
        self.transport = transport

    def send(self, parts):
        self.transport.write(b"".join(parts))

    def close(self):
        pass


class Task(asyncio.Task):
    def __hash__(self):
        return self.get_loop().serial(self)


class Loop(VirtualLoop):
    def __init__(self, rng):
        super().__init__()
        self.settling = False
        self.rng = rng
        self.down = set()
        """Links that carry nothing, as sets of two hosts; a set of one is a host without power."""
        self.listeners = {}
        self.tasks = []
        """Kept, so that the garbage collector does not run a dead process's `finally` blocks."""
        self._ports = count(10_000)
        self._serials = {}
        self.set_task_factory(lambda loop, coro, **options: Task(coro, loop=loop, **options))

    def serial(self, value):
        """Hash by first use: the order of a set must not depend on memory addresses."""
        return self._serials.setdefault(id(value), (len(self._serials), value))[0]

    def latency(self):
        return self.rng.expovariate(1 / (0.03 if self.rng.random() < 0.02 else 0.001))

    def reaches(self, a, b):
        return not any(link <= {a, b} for link in self.down)

    def kill(self, process):
        process.alive = False
        self.listeners = {at: one for at, one in self.listeners.items() if one[0] is not process}
        for transport in list(process.transports):
            transport.close()

    def thaw(self, process):
        due, process.frozen = process.frozen or [], None
        for callback, args, context in due:
            self.call_soon(callback, *args, context=context)

    def _guarded(self, callback, args, context):
        process = PROCESS.get()
        if process.frozen is not None:
            process.frozen.append((callback, args, context))
        elif process.alive:
            with contextlib.suppress(PowerFailure):
                callback(*args)

    def call_soon(self, callback, *args, context=None):
        context = copy_context() if context is None else context
        return super().call_soon(self._guarded, callback, args, context, context=context)

    call_soon_threadsafe = call_soon

    def call_at(self, when, callback, *args, context=None):
        context = copy_context() if context is None else context
        return super().call_at(when, self._guarded, callback, args, context, context=context)

    def create_task(self, coro, **options):
        self.tasks.append(super().create_task(coro, **options))
        return self.tasks[-1]

    def run_in_executor(self, executor, job, *args):
        """Each executor runs its jobs in order, each at one instant, and reports back later."""
        process, future = PROCESS.get(), self.create_future()

        def settle(method, value):
            if not future.cancelled():
                method(value)

        def run():
            try:
                outcome = future.set_result, job(*args)
            except Exception as error:
                outcome = future.set_exception, error
            self.call_at(done, settle, *outcome)

        start = max(self.time(), process.worker_free_at.get(executor, 0))
        start += self.rng.expovariate(1 / process.disk_delay_s)
        done = process.worker_free_at[executor] = start + self.latency()
        self.call_at(start, run)
        return future

    async def create_server(self, factory, host, port, *, start_serving=True, **_):
        address, process = (host, port or next(self._ports)), PROCESS.get()

        async def listen():
            self.listeners[address] = process, factory

        if start_serving:
            await listen()
        socket = SimpleNamespace(getsockname=lambda: address, fileno=lambda: -1)
        return SimpleNamespace(
            sockets=[socket], start_serving=listen, close=lambda: self.listeners.pop(address, None)
        )

    def remove_reader(self, _descriptor):
        pass

    async def create_connection(self, factory, host, port, **_):
        process = PROCESS.get()
        await asyncio.sleep(self.latency())
        while not self.reaches(process.host, host):
            await asyncio.sleep(_RETRANSMIT_S)
        if (host, port) not in self.listeners:
            raise ConnectionRefusedError
        server, accept = self.listeners[host, port]
        near = Transport(self, process, factory(), host)
        far = Transport(self, server, server.context().run(accept), process.host)
        near.peer, far.peer = far, near
        self.call_soon(far.protocol.connection_made, far, context=far.context)
        near.protocol.connection_made(near)
        return near, near.protocol

    def close(self):
        """Drop the unfinished tasks without letting them act."""
        self.set_exception_handler(lambda *_: None)
        for task in self.tasks:
            with contextlib.suppress(Exception):
                task.get_coro().close()
        super().close()
