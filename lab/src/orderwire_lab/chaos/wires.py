"""TCP connections that pass through a proxy, in groups ("wires") that can be stalled and cut.

A stalled wire acts like a network that drops every packet: connections stay open, and data arrives
only after the stall. A cut wire breaks its connections and rejects new ones. The client must send
first, as in the protocols of Kafka, ZooKeeper and HTTP.

In a chaos run, each broker advertises the address of its proxy to the others.
"""

import asyncio
import contextlib
import threading
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeAlias, TypeVar

from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.cluster.frames import LENGTH_BYTES, read_hello
from orderwire.net.accepting import accept_no_more, turns
from orderwire.net.addresses import split_address

ZOOKEEPER = -2
"""The other end of a wire to ZooKeeper."""
_PIECE_BYTES = 1 << 16
_BACKLOG = 1_024
_T = TypeVar("_T")
Wire: TypeAlias = tuple[int, int] | str
"""Both ends, ascending, or a name."""
Observer: TypeAlias = Callable[[bytes, bool], Awaitable[None]]
"""Receives each piece before it is forwarded, and whether the client has sent it."""


def wire(a: int, b: int) -> Wire:
    """Return the wire between two endpoints."""
    return (min(a, b), max(a, b))


class Wires:
    """TCP proxies that run in their own thread."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="wires", daemon=True)
        self._thread.start()
        self._open: dict[Wire, asyncio.Event] = {}
        self._cut: set[Wire] = set()
        self._live: dict[Wire, set[asyncio.StreamWriter]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._doors: dict[int, _ProxyListener] = {}
        self._served: list[_ProxyListener] = []

    def forward(
        self, between: Wire, target: str, port: int = 0, observer: Observer | None = None
    ) -> str:
        """Forward a port on loopback, by default a free one, to `target`; return its address."""
        return self._serve(_ProxyListener(target, lambda _: between, port, observer, stays=True))

    def to_broker(self, broker: int, target: str) -> str:
        """Like `forward`, for a broker's internal listener. A peer's hello identifies the wire."""

        def identify_wire(first: bytes) -> Wire | None:
            try:
                return wire(broker, read_hello(memoryview(first)[LENGTH_BYTES + 1 :]).source)
            except RemoteProtocolError:
                return None

        self._doors[broker] = _ProxyListener(target, identify_wire)
        return self._serve(self._doors[broker])

    def reopen(self, broker: int) -> None:
        """Reopen a restarted broker's proxy, which refused connections while it was down."""
        self._serve(self._doors[broker])

    def stall(self, *wires: Wire) -> None:
        """Hold back all traffic on these wires."""

        async def work() -> None:
            for each in wires:
                self._gate(each).clear()

        self._call(work())

    def cut(self, *wires: Wire) -> None:
        """Abort the connections on these wires, and reject new ones."""

        async def work() -> None:
            for each in wires:
                self._cut.add(each)
                self._gate(each).set()
                for writer in list(self._live.get(each, ())):
                    writer.transport.abort()

        self._call(work())

    def heal(self) -> None:
        """Restore all stalled and cut wires."""

        async def work() -> None:
            self._cut.clear()
            for gate in self._open.values():
                gate.set()

        self._call(work())

    def close(self) -> None:
        """Close all listeners and connections, and stop the thread."""

        async def work() -> None:
            for door in self._served:
                await door.stop_listening()
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
            await turns()

        self._call(work())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _gate(self, each: Wire) -> asyncio.Event:
        gate = self._open.get(each)
        if gate is None:
            gate = self._open[each] = asyncio.Event()
            gate.set()
        return gate

    def _call(self, work: Coroutine[Any, Any, _T]) -> _T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(10)

    def _serve(self, door: "_ProxyListener") -> str:
        async def begin() -> str:
            def taken(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                task = self._loop.create_task(self._carry(reader, writer, door))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
                # A task that is cancelled before it starts never runs its own cleanup.
                task.add_done_callback(lambda _: writer.transport.abort())

            async with door.changing:
                if door.server is None:
                    self._served.append(door)
                    door.server = await asyncio.start_server(
                        taken, "127.0.0.1", door.own_port, backlog=_BACKLOG
                    )
                    door.own_port = int(door.server.sockets[0].getsockname()[1])
            return f"127.0.0.1:{door.own_port}"

        return self._call(begin())

    async def _carry(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, door: "_ProxyListener"
    ) -> None:
        """Forward one connection until either side closes it."""
        out: asyncio.StreamWriter | None = None
        between: Wire | None = None
        try:
            first = await reader.read(_PIECE_BYTES)
            if not first:  # a liveness probe, which only connects
                await door.probe()
            between = door.who(first) if first else None
            if between is None or between in self._cut:
                return
            gate = self._gate(between)
            await gate.wait()
            back, out = await door.connect()
            self._live.setdefault(between, set()).update((writer, out))
            if between in self._cut:
                return
            await door.observe(first, is_request=True)
            out.write(first)
            ways = [
                asyncio.create_task(_pump(reader, out, gate, door, is_request=True)),
                asyncio.create_task(_pump(back, writer, gate, door, is_request=False)),
            ]
            try:
                await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
                # A stalled wire also delays the closing of the connection.
                await gate.wait()
            finally:
                for way in ways:
                    way.cancel()
                await asyncio.gather(*ways, return_exceptions=True)
        except OSError:
            pass
        finally:
            for each in (writer, out):
                if each is not None:
                    if between is not None:
                        self._live.get(between, set()).discard(each)
                    with contextlib.suppress(OSError):
                        each.transport.abort()


class _ProxyListener:
    """One proxy listener: its target address, and how to identify a connection's wire."""

    def __init__(
        self,
        target: str,
        who: Callable[[bytes], Wire | None],
        own_port: int = 0,
        observer: Observer | None = None,
        *,
        stays: bool = False,
    ) -> None:
        self.who = who
        self.own_port = own_port
        self.server: asyncio.Server | None = None
        self.changing = asyncio.Lock()
        self._target = split_address(target)
        self._observer = observer
        self._stays = stays

    async def observe(self, data: bytes, *, is_request: bool) -> None:
        """Pass a piece to the observer, if there is one."""
        if self._observer is not None:
            await self._observer(data, is_request)

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the target. If it refuses, close this listener too, unless `stays` is set."""
        try:
            return await asyncio.open_connection(*self._target)
        except ConnectionRefusedError:
            if not self._stays:
                await self.stop_listening()
            raise

    async def stop_listening(self) -> None:
        """Close the listener."""
        async with self.changing:
            if self.server is not None:
                await accept_no_more(self.server)
                self.server = None

    async def probe(self) -> None:
        """Probe whether the target is listening."""
        _, writer = await self.connect()
        writer.transport.abort()


async def _pump(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    gate: asyncio.Event,
    door: _ProxyListener,
    *,
    is_request: bool,
) -> None:
    # With an empty buffer after each `drain`, the final `abort` cuts off no response.
    writer.transport.set_write_buffer_limits(0)
    with contextlib.suppress(OSError):
        while data := await reader.read(_PIECE_BYTES):
            await door.observe(data, is_request=is_request)
            await gate.wait()
            writer.write(data)
            await writer.drain()
