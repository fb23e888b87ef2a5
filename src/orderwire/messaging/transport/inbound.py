"""The receiving half of a transport lane: gap detection, NACK timers and loss declaration.

A gap is NACKed while a retransmission could arrive in time. It is declared lost at its deadline, or
when the sender reports it GONE. The caller passes the time; `fastest_ns` is the minimum RTT.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from dataclasses import dataclass, field

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.messaging.transport.frames import Range
from orderwire.messaging.transport.prediction.state import InboundState
from orderwire.messaging.transport.segments import Assembly, SegmentRun

GAPS_MAX = 1_024
"""Open gaps per lane. A datagram that would open another is dropped, and retransmitted later."""

GIVEN_UP_MAX = 64
"""The length of `LaneInbound.declared_lost`."""

JUMP_MAX = 1 << 32
"""The most numbers that one datagram may skip. More indicates a faulty peer."""

REORDER_WINDOW_NS = 1 * NS_PER_MS
"""The least delay of a first NACK on a path that reorders, like RACK's window (RFC 8985)."""

REORDER_MEMORY_NS = 10 * NS_PER_S
"""After this long without reordering, gaps are NACKed immediately."""

NOTICES_MAX = 256

ASSEMBLIES_MAX = 1_024
ASSEMBLY_BYTES_MAX = 8 << 20
"""Limits on a lane's incomplete PDUs. The bytes are twice the largest window."""
ASSEMBLY_NS_MIN = 200 * NS_PER_MS
"""Time for the segments of a late PDU to arrive. The core must see it to notice a clock error."""

NACK_INTERVAL_MIN_NS = 1 * NS_PER_MS
QUICK_NACKS = 16
NACK_INTERVAL_MAX_NS = 200 * NS_PER_MS


class _Remainder:
    """Shared by the parts of a gap: its extra samples are known only as a sum, and counted last."""

    __slots__ = ("extra_samples", "pdus")

    def __init__(self, pdus: int) -> None:
        self.pdus = pdus
        self.extra_samples = 0


class PduGap:
    """The missing PDUs `first` to `last`, inclusive."""

    __slots__ = (
        "deadline",
        "first",
        "first_nack_at",
        "last",
        "nack_at",
        "nacks",
        "opened_at",
        "remainder",
        "repair_due_at",
    )

    def __init__(self, first: int, last: int, deadline: int, opened_at: int, ask_at: int) -> None:
        self.first = first
        self.last = last
        self.deadline = deadline
        """That of the datagram that revealed the gap, which bounds all its PDUs; 0 if none."""
        self.opened_at = opened_at
        self.remainder = _Remainder(last - first + 1)
        self.nack_at = ask_at
        self.nacks = 0
        self.first_nack_at = 0
        self.repair_due_at = 0
        """When the retransmission for the latest NACK should have arrived."""

    def part(self, first: int, last: int) -> "PduGap":
        """Return a subrange with the same timers."""
        rest = PduGap(first, last, self.deadline, self.opened_at, self.nack_at)
        rest.nacks, rest.first_nack_at = self.nacks, self.first_nack_at
        rest.repair_due_at, rest.remainder = self.repair_due_at, self.remainder
        return rest


@dataclass(slots=True, eq=False, repr=False, kw_only=True)
class LaneInbound(InboundState):
    """A lane's receive state. For PDUs in sequence, the link advances `expected` directly."""

    expected: int = 0
    """One more than the highest number known to be sent, not counting an incomplete last PDU."""
    gaps: list[PduGap] = field(default_factory=list)
    """Ascending and disjoint, all below `expected`."""
    assemblies: dict[int, Assembly] = field(default_factory=dict)
    """Incomplete PDUs by number. Each number is in a gap or equals `expected`."""
    assembly_bytes: int = 0
    declared_lost: deque[Range] = field(default_factory=lambda: deque(maxlen=GIVEN_UP_MAX))
    """The latest lost ranges. A PDU of one that still arrives counts as late, not as duplicate."""
    notices: dict[int, bytes] = field(default_factory=dict)
    """Advance loss notices by number. Each is delivered only if its PDU cannot arrive in time."""
    reordered_at: int | None = None
    """When a gap was last filled by a PDU that cannot have been a retransmission."""
    extra_samples: int = 0
    """Samples minus PDUs, over all numbers below `expected`."""
    lost_extra_samples: int = 0
    """The same over the lost PDUs that the link has not reported yet."""
    received: int = 0
    """Samples that arrived by their deadline."""
    unreported_bytes: int = 0
    unreported_datagrams: int = 0

    @property
    def settled(self) -> int:
        """The cumulative acknowledgement: all lower numbers were received or declared lost."""
        return self.gaps[0].first if self.gaps else self.expected

    def skip_to(
        self, first: int, deadline: int, now: Instant, grace_ns: int, extra_samples: int = 0
    ) -> bool:
        """Open a gap from `expected` to `first - 1`; return False if that exceeds a limit."""
        if first - self.expected > JUMP_MAX or len(self.gaps) >= GAPS_MAX:
            return False
        self.gaps.append(PduGap(self.expected, first - 1, deadline, now, now + grace_ns))
        self.gaps[-1].remainder.extra_samples = extra_samples - self.extra_samples
        self.expected, self.extra_samples = first, extra_samples
        return True

    def is_missing(self, number: int) -> bool:
        """Whether this PDU has been neither received nor declared lost."""
        return number >= self.expected or self._gap_of(number) is not None

    def assemble(
        self, number: int, run: SegmentRun, deadline: int, now: Instant, fastest_ns: int
    ) -> bytes | None:
        """Add segments of a missing PDU, and return the PDU once it is complete.

        Segments beyond the limits are dropped, and retransmitted later. Raises RemoteProtocolError.
        """
        assembly = self.assemblies.get(number)
        if assembly is None:
            if len(run.parts) == run.count:
                return b"".join(run.parts)
            if (
                len(self.assemblies) >= ASSEMBLIES_MAX
                or self.assembly_bytes + run.size > ASSEMBLY_BYTES_MAX
            ):
                return None
            assembly = Assembly(run, deadline and max(deadline, now + ASSEMBLY_NS_MIN))
            self.assemblies[number] = assembly
            self.assembly_bytes += run.size
        gap = self._gap_of(number) if number < self.expected else None
        if gap is not None:
            self._detect_reordering(gap, now, fastest_ns)
        return assembly.add(run)

    def discard(self, number: int) -> None:
        """Free the segments of this PDU, if there are any."""
        assembly = self.assemblies.pop(number, None)
        if assembly is not None:
            self.assembly_bytes -= assembly.size

    def release(self, now: int = 0) -> None:
        """Free the segments of PDUs that were declared lost or have expired."""
        for number, assembly in list(self.assemblies.items()):
            if 0 < assembly.deadline < now or not self.is_missing(number):
                self.discard(number)

    def _detect_reordering(self, gap: PduGap, now: Instant, fastest_ns: int) -> None:
        """A PDU that arrives before a NACK could have brought it was reordered, not lost."""
        if not gap.nacks or now - gap.first_nack_at < fastest_ns * 3 // 4:
            self.reordered_at = now

    def grace_ns(self, now: Instant, rtt_ns: int) -> int:
        """Return the reordering window: how long a new gap waits for its first NACK."""
        return max(REORDER_WINDOW_NS, rtt_ns // 4) if self._reorders(now) else 0

    def _reorders(self, now: int) -> bool:
        return self.reordered_at is not None and now - self.reordered_at <= REORDER_MEMORY_NS

    def exceeds_gap_limit(self, first: int, count: int) -> bool:
        """Whether these PDUs would split a gap while GAPS_MAX gaps are open."""
        if len(self.gaps) < GAPS_MAX:
            return False
        gap = self.gaps[bisect_right(self.gaps, first, key=_first_of) - 1]
        return gap.first < first and first + count - 1 < gap.last

    def fill(
        self, first: int, count: int, now: Instant, fastest_ns: int, extra_samples: int = 0
    ) -> list[int]:
        """Accept PDUs from `first < expected` on; return the offsets of the new ones."""
        last = first + count - 1
        at = bisect_right(self.gaps, first, key=_first_of) - 1
        if at >= 0 and first <= self.gaps[at].last:
            gap = self.gaps[at]
            self._detect_reordering(gap, now, fastest_ns)
            if last <= gap.last:
                gap.remainder.extra_samples -= extra_samples
                self._cut(at, first, last)
                return list(range(count))
        return [index for index in range(count) if self._fill_one(first + index)]

    def _fill_one(self, number: int) -> bool:
        if number == self.expected:
            self.expected = number + 1
            return True
        at = bisect_right(self.gaps, number, key=_first_of) - 1
        if at < 0 or number > self.gaps[at].last:
            return False
        self._cut(at, number, number)
        return True

    def _cut(self, at: int, first: int, last: int) -> None:
        """Remove `first` to `last` from gap `at`, which contains them."""
        gap = self.gaps[at]
        parts = []
        if gap.first < first:
            parts.append(gap.part(gap.first, first - 1))
        if last < gap.last:
            parts.append(gap.part(last + 1, gap.last))
        self.gaps[at : at + 1] = parts
        self._deduct(gap.remainder, last - first + 1)

    def _deduct(self, remainder: _Remainder, pdus: int) -> None:
        remainder.pdus -= pdus
        if not remainder.pdus:
            self.lost_extra_samples += max(0, remainder.extra_samples)

    def gone(self, ranges: list[Range]) -> list[Range]:
        """Declare the missing parts of these ranges lost, and return those parts."""
        lost = []
        for first, last, _ in ranges:
            at = max(0, bisect_right(self.gaps, first, key=_first_of) - 1)
            while at < len(self.gaps) and self.gaps[at].first <= last:
                gap = self.gaps[at]
                low, high = max(first, gap.first), min(last, gap.last)
                if low > high or self.exceeds_gap_limit(low, high - low + 1):
                    at += 1
                    continue
                before = len(self.gaps)
                self._cut(at, low, high)
                lost.append(Range(low, high))
                at += 1 if len(self.gaps) >= before else 0
        self.declared_lost.extend(lost)
        return lost

    def expire_gaps(self, now: Instant) -> list[Range]:
        """Declare all expired gaps lost, and return them."""
        expired = [gap for gap in self.gaps if gap.deadline and gap.deadline < now]
        if not expired:
            return []
        self.gaps = [gap for gap in self.gaps if not (gap.deadline and gap.deadline < now)]
        for gap in expired:
            self._deduct(gap.remainder, gap.last - gap.first + 1)
        lost = [Range(gap.first, gap.last) for gap in expired]
        self.declared_lost.extend(lost)
        return lost

    def add_notices(self, first: int, pdus: list[memoryview]) -> None:
        """Keep the advance notices, numbered from `first`, whose PDUs are missing."""
        if len(self.notices) + len(pdus) > NOTICES_MAX:
            self.notices = {
                number: pdu for number, pdu in self.notices.items() if self._gap_of(number)
            }
        for number, pdu in enumerate(pdus, first):
            if len(self.notices) < NOTICES_MAX and self._gap_of(number) is not None:
                self.notices[number] = bytes(pdu)

    def substitute_notices(self, now: Instant, fastest_ns: int) -> tuple[list[Range], list[bytes]]:
        """Declare unrepairable PDUs lost if they have a notice; return ranges and notices."""
        ranges: list[Range] = []
        found: list[bytes] = []
        for number in sorted(self.notices):
            gap = self._gap_of(number)
            if gap is None:
                del self.notices[number]
                continue
            at = self._unrepairable_at(gap, fastest_ns)
            if at is None or at > now:
                continue
            notice = self.notices.pop(number)
            if self.gone([Range(number, number)]):  # at the gap limit, it must expire instead
                ranges.append(Range(number, number))
                found.append(notice)
        return ranges, found

    def _unrepairable_at(self, gap: PduGap, fastest_ns: int) -> int | None:
        """Return when no repair is pending or possible in time; None to wait for the deadline.

        On a path that reorders, the original may arrive until then.
        """
        if not gap.deadline or self._reorders(gap.opened_at):
            return None
        too_late_at = gap.deadline - fastest_ns + 1
        return max(too_late_at, gap.opened_at + REORDER_WINDOW_NS, gap.repair_due_at)

    def _gap_of(self, number: int) -> PduGap | None:
        at = bisect_right(self.gaps, number, key=_first_of) - 1
        return self.gaps[at] if at >= 0 and number <= self.gaps[at].last else None

    def was_declared_lost(self, number: int) -> bool:
        """Whether this PDU is in a range that was declared lost recently."""
        return any(each.first <= number <= each.last for each in self.declared_lost)

    def unrequested(self) -> list[Range]:
        """Return all gaps, without NACKing any."""
        return [Range(gap.first, gap.last) for gap in self.gaps]

    def missing(self, now: Instant, rtt_ns: int, fastest_ns: int) -> tuple[list[Range], int]:
        """Return all gaps, with `Range.asked` set where a NACK is due, and the PDUs NACKed.

        This advances the NACK timers. A gap is not NACKed within a minimum RTT of its deadline.
        """
        ranges: list[Range] = []
        asked = 0
        incomplete = sorted(self.assemblies)
        pause = max(NACK_INTERVAL_MIN_NS, rtt_ns + rtt_ns // 2)
        for gap in self.gaps:
            nack = gap.nack_at <= now
            if nack and gap.deadline and now + fastest_ns > gap.deadline:
                nack = False
                gap.nack_at = gap.deadline  # a repair would be late, so wait for the expiry
            if nack:
                if not gap.nacks:
                    gap.first_nack_at = now
                gap.nacks += 1
                gap.repair_due_at = now + rtt_ns + max(REORDER_WINDOW_NS, rtt_ns // 8)
                # Back off only after QUICK_NACKS, so that short lifetimes get every attempt.
                backoff = pause << min(max(0, gap.nacks - QUICK_NACKS), 16)
                gap.nack_at = now + min(backoff, max(NACK_INTERVAL_MAX_NS, pause))
                asked += gap.last - gap.first + 1
            first = gap.first
            if nack and incomplete:
                low, high = bisect_left(incomplete, first), bisect_right(incomplete, gap.last)
                for number in incomplete[low:high]:
                    if first < number:
                        ranges.append(Range(first, number - 1, 1))
                    ranges.append(Range(number, number, self.assemblies[number].missing << 1))
                    first = number + 1
            if first <= gap.last:
                ranges.append(Range(first, gap.last, int(nack)))
        return ranges, asked

    def next_due(self, fastest_ns: int) -> int | None:
        """Return when the next NACK, expiry or notice is due."""
        newest = self.assemblies.get(self.expected)
        due = newest.deadline + 1 if newest is not None and newest.deadline else None
        for gap in self.gaps:
            at = gap.nack_at
            if gap.deadline and at + fastest_ns > gap.deadline:
                at = gap.deadline + 1
            if due is None or at < due:
                due = at
        for number in self.notices:
            gap_of = self._gap_of(number)
            unrepairable = None if gap_of is None else self._unrepairable_at(gap_of, fastest_ns)
            if unrepairable is not None and (due is None or unrepairable < due):
                due = unrepairable
        return due


def _first_of(gap: PduGap) -> int:
    return gap.first
