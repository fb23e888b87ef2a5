"""What happens to a link when its peer connects, restarts, disconnects or fails.

A broken stream may be a short outage, so the link keeps its messages for `GONE_AFTER_S`, and a
handshake with the same session resumes it. A handshake with another session means that the peer has
restarted, and resets the lanes. Once a peer has failed, the lanes without a lifetime are abandoned,
because their writers would otherwise wait indefinitely.
"""

import asyncio
from collections.abc import Callable, Mapping

from orderwire.base import NS_PER_S, Instant, ProcessId
from orderwire.messaging.transport.channel import Channel
from orderwire.messaging.transport.link import Link
from orderwire.messaging.transport.stream import StreamHello
from orderwire.messaging.transport.streaming import Reassembly
from orderwire.net.clock import GroupClock

GONE_AFTER_S = 3.0
"""A member without a stream for this long has failed. Its lanes without a lifetime are abandoned,
so that writers and readers stop waiting. If it reconnects, heartbeats reveal what it has lost."""
AWAIT_STEPS = 10
"""A lane for a holding reader is kept for the failure-detection timeout instead. That wait has
several steps, so that a pause of this process uses up only one."""


class LinkPresence:
    """Applies the stream's events to the link. Decision 0008.

    `read_all()` processes pending datagrams, `watch(link, now)` arms the link's timer, and
    `end_backlogs(link)` processes the input of its paused lanes.
    """

    def __init__(
        self,
        session: int,
        clock: GroupClock,
        links: Mapping[ProcessId, Link],
        channels: Mapping[int, Channel],
        *,
        read_all: Callable[[], None],
        watch: Callable[[Link, Instant], None],
        end_backlogs: Callable[[Link], None] = lambda link: None,
    ) -> None:
        self.restarted = False
        """Whether a peer's handshake has named an earlier incarnation of this member."""
        self.on_restarted: Callable[[ProcessId], None] | None = None
        self._session = session
        self._clock = clock
        self._links = links
        self._channels = channels
        self._read_all = read_all
        self._watch = watch
        self._end_backlogs = end_backlogs
        self._loop = asyncio.get_running_loop()
        self._timers: dict[ProcessId, asyncio.TimerHandle] = {}
        """For each disconnected peer, the timer that ends `GONE_AFTER_S`."""
        self._await_timers: dict[ProcessId, asyncio.TimerHandle] = {}
        """For each disconnected peer with a holding reader, the next of the `AWAIT_STEPS`."""
        self._failed: set[ProcessId] = set()
        """Members that were removed or declared unresponsive since their last handshake."""

    def on_handshake(self, peer: ProcessId, hello: StreamHello) -> None:
        """Start or resume sending to a member, and reset its lanes if it has restarted."""
        link = self._links[peer]
        if hello.known not in (0, self._session):
            self.restarted = True
        if link.peer_session not in (0, hello.session):
            self._read_all()  # otherwise the old incarnation's datagrams become stale
            self._end_backlogs(link)
            for channel in self._channels.values():
                channel.stop_awaiting(peer)
        restarts = link.restarts
        link.set_peer_session(hello.session)
        if link.restarts != restarts:
            for channel in self._channels.values():
                channel.settle()
            if self.on_restarted is not None:
                self.on_restarted(peer)
        now = self._clock.now()
        link.trip.unanswered = 0  # the handshake proves that the peer is alive
        link.ping(now)
        self._failed.discard(peer)
        for timers in (self._timers, self._await_timers):
            if (timer := timers.pop(peer, None)) is not None:
                timer.cancel()
        for lane in link.lanes.values():
            lane.awaited = False
            lane.outbound.stream.reconnected()
            lane.outbound.flow.interrupted()
            link.pump(lane, now)
            if lane.outbound.settled < lane.outbound.next_to_send:
                lane.outbound.resume()
                self._watch(link, now)

    def on_disconnected(self, peer: ProcessId, *, closed: bool = False) -> None:
        """Start the GONE_AFTER_S timer. `closed` is false if the stream timed out."""
        link = self._links[peer]
        link.was_closed = closed
        self._end_backlogs(link)
        for lane in link.lanes.values():
            lane.reassembly = Reassembly()
            if lane.is_lossless and peer not in self._failed:
                lane.awaited = not closed or self._channels[lane.channel].is_in_use(peer)
        self._await(link, AWAIT_STEPS)
        self._timers[peer] = self._loop.call_later(GONE_AFTER_S, self._on_timeout, peer, closed)

    def on_removed(self, link: Link) -> None:
        """Abandon the lanes of a member that has left."""
        self._fail(link)

    def on_unresponsive(self, link: Link) -> None:
        """Abandon the lanes of a member that has exceeded the failure-detection timeout."""
        link.trip.unanswered = 0
        self._fail(link)

    def close(self) -> None:
        """Cancel the timers."""
        for timer in (*self._timers.values(), *self._await_timers.values()):
            timer.cancel()

    def _await(self, link: Link, steps: int) -> None:
        self._await_timers.pop(link.peer, None)
        if not any(lane.awaited for lane in link.lanes.values()):
            return
        if steps:
            step_s = link.trip.silence_ns / NS_PER_S / AWAIT_STEPS
            timer = self._loop.call_later(step_s, self._await, link, steps - 1)
            self._await_timers[link.peer] = timer
        else:
            self._fail(link)

    def _fail(self, link: Link) -> None:
        self._failed.add(link.peer)
        self._abandon(link)

    def _on_timeout(self, peer: ProcessId, closed: bool) -> None:
        del self._timers[peer]
        link = self._links[peer]
        self._abandon(link)
        if closed:  # after an outage, by contrast, unexpired messages can still be repaired
            link.drop_unexpired(self._clock.now())

    def _abandon(self, link: Link) -> None:
        """Abandon the lanes without a lifetime. In the others, packets and gaps expire anyway."""
        self._end_backlogs(link)
        for lane in link.lanes.values():
            channel = self._channels[lane.channel]
            if channel.lifetime_ns is None and (link.peer in self._failed or not lane.awaited):
                channel.abandon(link.peer)
