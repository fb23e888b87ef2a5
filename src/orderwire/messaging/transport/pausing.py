"""Defers the input of paused lanes, and passes it on when they resume.  Decision 0141.

Heartbeats and pings are still answered, so the member stays reachable. The ordering core's timeouts
are suspended, because the message that it waits for may be in a paused lane. Flags in the reports
let a sender exclude the pause from its round-trip times, and detect that two members wait for each
other.
"""

from collections.abc import Callable, Mapping

from orderwire.base import Instant
from orderwire.messaging.transport import backlog
from orderwire.messaging.transport.channel import Channel
from orderwire.messaging.transport.frames import DatagramKind
from orderwire.messaging.transport.link import Lane, Link
from orderwire.messaging.transport.packet import Gathered


class Pausing:
    """One endpoint's part of `Channel.pause`.

    `dispatch` processes an input, `touched` adds a lane to the batch, and `drained` ends it.
    """

    def __init__(
        self,
        channels: Mapping[int, Channel],
        now: Callable[[], Instant],
        *,
        dispatch: Callable[[Link, memoryview], None],
        touched: Callable[[Lane], None],
        drained: Callable[[], None],
    ) -> None:
        self._channels, self._now = channels, now
        self._dispatch, self._touched, self._drained = dispatch, touched, drained
        self.replaying = False

    def defer(self, lane: Lane, data: bytes | memoryview, arrived: Instant) -> bool:
        """Put a paused lane's input into its backlog. Return False if it must be processed now."""
        if self.replaying:
            return False
        if backlog.is_heartbeat(data):
            lane.report_now = lane.delayed = True
            self._touched(lane)
        whole = memoryview(data).obj
        kept = whole if isinstance(whole, Gathered) else bytes(data)
        # A MARK is sent only once, so it is answered at once if it does not fit.
        return lane.backlog.add(kept, arrived) or data[0] != DatagramKind.MARK

    def replay(self, lanes: list[Lane]) -> None:
        """Process the backlogs round-robin, until each is empty or its lane is paused again."""
        turn = [lane for lane in lanes if lane.backlog.size]
        while turn:
            for lane in turn:
                self._process(lane)
            turn = [lane for lane in turn if lane.backlog.size and not lane.paused]
        now = self._now()
        for lane in lanes:
            lane.link.resumed(lane, now)
            self._touched(lane)
        self._drained()
        for lane in lanes:
            if lane.link.local is not None:
                lane.link.local.release()  # the writer does not poll for what has been reported

    def end(self, link: Link) -> None:
        """Empty the backlogs of a peer that has disconnected, while its topics are still known.

        Beyond EXCESS_BYTES_MAX only heartbeats are processed. They reveal the rest as missing.
        """
        lanes = [lane for lane in link.lanes.values() if lane.paused]
        for lane in lanes:
            channel = self._channels[lane.channel]
            channel.account_pause()
            fits = channel.excess_bytes + lane.backlog.size <= backlog.EXCESS_BYTES_MAX
            channel.excess_bytes += lane.backlog.size if fits else 0
            while lane.backlog.size:
                self._process(lane, only_heartbeats=not fits)
        if lanes:
            self._drained()

    def _process(self, lane: Lane, *, only_heartbeats: bool = False) -> None:
        data, arrived = lane.backlog.pop()
        if only_heartbeats and not backlog.is_heartbeat(data):
            return
        lane.delayed |= self._now() - arrived > backlog.DELAY_NS
        trip, self.replaying = lane.link.trip, True
        unanswered = trip.unanswered
        try:
            self._dispatch(lane.link, memoryview(data))
        finally:
            trip.unanswered, self.replaying = unanswered, False  # old input is no sign of life
