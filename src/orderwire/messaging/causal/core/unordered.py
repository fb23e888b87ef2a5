"""No order at all: every message is delivered when it arrives. The baseline.

Like every ordering, it has timestamps, lifetimes and at-most-once delivery. Late messages are
discarded, so that the same traffic can be compared with and without order. Cost: control
information O(1), no waiting.

The memory of delivered messages is bounded, and any number of messages may overtake a large one.
So a message that is too old to check is delivered. A participant's transport never duplicates one.
"""

from orderwire.base import (
    Destinations,
    Effects,
    Indicate,
    Instant,
    LocalProtocolError,
    ProcessId,
    Send,
    members_of,
)
from orderwire.messaging.causal.core.pdu import (
    Burst,
    CausalPdu,
    Delivered,
    DiscardReason,
    Lost,
    Multicast,
    OrderingCommand,
    Restarted,
    Sent,
)
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire.messaging.causal.core.stamps import StampClock
from orderwire.messaging.causal.core.wire import encode_head

STAMPS_REMEMBERED = 8_192
"""Per sender, duplicates of at least this many of the newest messages are recognised."""


class UnorderedCore:
    """Deliver every message at once, in whatever order the network brings them."""

    def __init__(self, me: ProcessId, settings: OrderingSettings) -> None:
        self._me = me
        self._clock = StampClock(me, settings)
        self.upcoming = self._clock.upcoming
        self._seen: list[dict[int, int]] = [{} for _ in range(settings.members)]
        """Per sender, the numbers of the newest messages by timestamp."""

    def submit(self, command: OrderingCommand, now: Instant) -> Effects:
        """Send a message.  Raises LocalProtocolError for an impossible destination set."""
        if isinstance(command, Multicast):  # a class pattern with fields is much slower
            if command.lifetime_ns is not None:
                self._clock.settings.require_common_lifetime("unordered", command.lifetime_ns)
            return self._multicast(command.payload, command.destinations, now)
        match command:
            case Burst():
                self._clock.skip_to(command.stamp)
                effects = self._multicast(command.payload, command.destinations, now)
                self._clock.next_number += command.count - 1
                return effects
            case Lost() | Restarted():
                return []  # No message waits for another, and copies have no sequence numbers.
        raise LocalProtocolError(f"unordered does not support command {command!r}")

    def _multicast(self, payload: bytes, destinations: Destinations, now: Instant) -> Effects:
        clock = self._clock
        number, stamp = clock.stamp_send(destinations, now)
        control = encode_head(stamp, number, destinations)
        pdu = CausalPdu(number, stamp, destinations, control, payload)
        effects: Effects = [
            Send(process, pdu) for process in members_of(destinations) if process != self._me
        ]
        instant = clock.instant(stamp)
        control_bytes = len(control) * len(effects)
        effects.append(Indicate(Sent(number, instant, destinations, control_bytes)))
        if destinations >> self._me & 1:
            effects.append(
                Indicate(Delivered(self._me, number, instant, clock.now, payload, destinations, 0))
            )
        return effects

    def receive(self, source: ProcessId, pdu: CausalPdu, now: Instant) -> Effects:
        """Deliver the message, unless it is late or a duplicate."""
        clock = self._clock
        arrived = clock.advance(now)
        is_peer = 0 <= source < len(self._seen) and source != self._me
        if not is_peer or not pdu.destinations >> self._me & 1:
            raise pdu.refusal(source, self._me)
        reason: DiscardReason | None = None
        if clock.is_late(pdu.stamp):
            reason = DiscardReason.LATE
        elif clock.is_future(pdu.stamp):
            reason = DiscardReason.FUTURE
        elif self._is_duplicate(source, pdu.stamp, pdu.number):
            reason = DiscardReason.DUPLICATE
        tick_ns = clock.settings.tick_ns
        if reason is not None:
            return [Indicate(pdu.discarded(source, tick_ns, arrived, reason))]
        clock.delivered(pdu.stamp)
        return [Indicate(pdu.delivered(source, tick_ns, arrived))]

    def _is_duplicate(self, source: ProcessId, stamp: int, number: int) -> bool:
        """Record a message; return whether it is known to have been delivered.

        A restarted sender numbers its messages from 0 again, and its clock may repeat a timestamp.
        """
        seen = self._seen[source]
        if seen.get(stamp) == number:
            return True
        seen[stamp] = number
        if len(seen) > 2 * STAMPS_REMEMBERED:
            self._seen[source] = {each: seen[each] for each in sorted(seen)[STAMPS_REMEMBERED:]}
        return False

    def newest_stamps(self) -> dict[int, Instant]:
        """Return the largest timestamp that has been delivered from each other member."""
        return {
            source: self._clock.instant(max(seen))
            for source, seen in enumerate(self._seen)
            if seen and source != self._me
        }

    def wake(self, now: Instant) -> Effects:
        """Do nothing: no message ever waits."""
        self._clock.advance(now)
        return []

    def next_deadline(self) -> Instant | None:
        """Return None: no message ever waits."""
        return None
