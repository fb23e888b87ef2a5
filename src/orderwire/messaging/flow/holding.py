"""Makes writers wait while a reader with `Overflow.HOLD` is full.  Decision 0141.

When a delivery fills such a reader, the channel stops processing and acknowledging that source's
input. The source's send buffer then fills, and its writers wait. The pause covers the whole
ordering domain, but no control traffic. The delivery itself is completed, so the queue can exceed
its limit by about one burst or large message per source.

A reader may stay full indefinitely. Only if two members have stalled readers that wait for each
other do their writers get `BufferFullError`. Longer cycles cause only a warning.
"""

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import dataclass

from orderwire.base import BufferFullError, ProcessId, members_of
from orderwire.messaging.reader import Reader
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.routing.route_table import Routes
from orderwire.messaging.transport.channel import Channel

_LOG = logging.getLogger(__name__)

CHECK_S = 0.25
"""Interval of the check for stalled readers, and for space that no read has made."""
STALLED_S = 60.0
"""A full reader that takes no sample for this long is stalled."""

_ALL = -1


@dataclass
class _Full:
    """The state of a full reader."""

    taken: int
    taken_at: float
    """When its count of samples taken last changed."""
    sources: int = 0
    """Bit mask of the members that wait for it."""
    logged: bool = False


class Holding:
    """The holding readers of one ordering domain without a lifetime.

    Args:
        channel: The domain's channel.
        me: This member's id.
        names: The members' names, by id.
        routes: The domain's routes.
        causal: Whether one member's messages may wait for another's, so that all must pause.
    """

    def __init__(
        self, channel: Channel, me: ProcessId, names: Sequence[str], routes: Routes, causal: bool
    ) -> None:
        self.readers: set[Reader] = set()
        """The open readers with `Overflow.HOLD`."""
        self.full: dict[Reader, _Full] = {}
        """The readers for which writers wait. A source stays paused while any of them names it."""
        self._channel, self._me, self._names = channel, me, names
        self._routes, self._causal = routes, causal
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._released = asyncio.Event()

    def renumber(self, me: ProcessId) -> None:
        """Take another member id."""
        self._me = me

    def add(self, reader: Reader) -> None:
        """Take a new reader of the domain, whatever its policy."""
        if reader.hold_writers(self._release):
            self.readers.add(reader)
            self._channel.set_lossless(True)

    def remove(self, reader: Reader) -> None:
        """Release the writers of a closed reader."""
        if reader in self.readers:
            self.readers.remove(reader)
            self._channel.set_lossless(bool(self.readers))
            self._loop.call_soon(self._release)

    def delivered(self, reader: object, source: ProcessId) -> None:
        """Pause a source if its samples have filled a holding reader."""
        if not (isinstance(reader, Reader) and reader in self.readers and reader.holds):
            return
        if (state := self.full.get(reader)) is None:
            state = self.full[reader] = _Full(reader.counters.handed_over, self._loop.time())
            if reader.watch_space():  # a thread has emptied the queue meanwhile
                self._loop.call_soon(self._release)
            if self._timer is None:
                self._timer = self._loop.call_later(CHECK_S, self._check)
        state.sources |= _ALL if self._causal else 1 << source
        self._channel.pause(state.sources)

    def blocks(self, outlet: Outlet) -> bool:
        """Whether a reader of this participant's own topic is full."""
        route = self._routes.get(self._me, {}).get(outlet.number) if self.full else None
        return route is not None and any(reader in self.full for reader in route[1])

    async def wait(self, outlet: Outlet) -> None:
        """Wait while `blocks` is true, unless the writer's policy is to drop."""
        while outlet.slow_member != "drop" and self.blocks(outlet):
            self._released.clear()
            await self._released.wait()

    def close(self) -> None:
        """End all waiting."""
        if self._timer is not None:
            self._timer.cancel()
        self.readers.clear()
        self.full.clear()
        self._released.set()

    def _release(self) -> None:
        released = [each for each in self.full if each not in self.readers or each.watch_space()]
        if released:
            for reader in released:
                del self.full[reader]
            self._released.set()
            paused = 0
            for state in self.full.values():
                paused |= state.sources
            self._channel.resume(~paused)

    def _check(self) -> None:
        self._release()
        self._timer = self._loop.call_later(CHECK_S, self._check) if self.full else None
        now, stalled = self._loop.time(), 0
        for reader, state in list(self.full.items()):
            if state.taken != reader.counters.handed_over:
                state.taken, state.taken_at = reader.counters.handed_over, now
            elif now - state.taken_at >= STALLED_S:
                stalled |= state.sources
                if not state.logged:
                    state.logged = True
                    _LOG.warning(
                        "reader of %r is full and has taken no sample for %g s; its writers wait "
                        "until it is read or closed (Overflow.HOLD)",
                        reader.pattern.text,
                        STALLED_S,
                    )
        if mutual := self._channel.set_stalled(stalled):
            names = tuple(self._names[member] for member in members_of(mutual))
            error = BufferFullError(
                f"deadlock with {', '.join(names)}: for {STALLED_S:g} s each side has waited for "
                "a full Overflow.HOLD reader of the other; read in another task or thread than "
                "the one that writes"
            )
            error.members = names
            self._channel.fail_waiters(error)
