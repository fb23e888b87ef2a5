"""Divides a capped upload rate among the classes of an uplink. It does no I/O.

Each class has a token bucket, which pays for the bytes that its connections have sent. The rate
fills the buckets of ordinary classes equally, and what overflows goes to the background. A class
starts records only while it has credit. A large record outlasts any credit, so its connection is
also paced at the rate at which its bucket fills.
"""

import math
from collections.abc import Hashable, Sequence

BURST_S = 0.25
"""A bucket holds the capped rate's bytes of this time."""
CATCH_UP_S = 1.0
"""The same while paced records are queued, which cannot spend the credit in a burst."""
BACKGROUND_SHARE = 0.1
"""The part of the rate that a background request keeps once it has begun, lest it time out."""
TURN_BYTES = 4 << 10
"""A stream may overdraw the credit up to this size. Smaller requests would be mostly headers."""
_WAITING_S = 0.2
"""A stream that has not requested credit for this long no longer waits for any."""
_SMOOTHING_S = 0.5
_SETTLING_S = 2.0
"""Pacing aims to use up a credit or a debt in this time."""
_PACE_MIN = 0.8
"""The lower limit of the pace, relative to the rate available to the class."""
_PACE_MAX = 1.1
"""The upper limit of the pace, relative to the cap."""


class TokenBucket:
    """The token bucket of one size class, whose streams share its credit equally."""

    def __init__(self, bytes_per_s: float) -> None:
        self._credit = bytes_per_s * BURST_S
        """The bytes that the class may still send. It is negative after an overdraft."""
        self._cap_per_s = self._available_per_s = bytes_per_s
        """The whole cap, and a moving average of the part that was offered to this bucket."""
        self.may_catch_up = False
        """Whether the bucket holds the bytes of `CATCH_UP_S` instead of `BURST_S`."""
        self.batch_s = 0.0
        """The interval at which its records come. It also holds the bytes of this time."""
        self.reserved = 0.0
        """The estimated bytes of the records that were started since the last `pay`."""
        self._served: dict[Hashable, float] = {}
        """By stream, its bytes so far. A stream that was idle starts level with the others."""
        self._level = 0.0
        """The fewest bytes that a waiting stream was served. A stream that is more than
        `TURN_BYTES` above it must wait."""
        self._waiting: dict[Hashable, float] = {}
        """When each stream with further records has last requested credit."""

    @property
    def space(self) -> float:
        """The bytes that would fill the bucket."""
        burst_s = CATCH_UP_S if self.may_catch_up else BURST_S
        capacity = self._cap_per_s * (burst_s + self.batch_s)
        return max(capacity - self._credit, 0)

    @property
    def pace(self) -> float:
        """The bytes per second for the class's connections together."""
        rate = self._available_per_s
        settling = max(rate + self._credit / _SETTLING_S, _PACE_MIN * rate)
        return min(settling, self.pace_max)

    @property
    def pace_max(self) -> float:
        """The most bytes per second that any connection may send."""
        return _PACE_MAX * self._cap_per_s

    def allowance(self, stream: Hashable, now: float) -> float:
        """Return the bytes that a stream may start. Unless it is 0, one record may exceed it."""
        self._waiting[stream] = now
        served = self._served.setdefault(stream, self._level)
        if (credit := self._credit - self.reserved) <= 0:
            return 0
        self._level = min(self._served[each] for each in self._waiting)
        if served > self._level + TURN_BYTES:
            return 0
        return max(credit / len(self._waiting), TURN_BYTES)

    def reserve(self, stream: Hashable, size: float) -> None:
        """Reserve credit for the `size` bytes that a stream has started to send."""
        self.reserved += size
        self._served[stream] += size

    def withdraw(self, stream: Hashable) -> None:
        """Stop saving credit for a stream that cannot use any now."""
        self._waiting.pop(stream, None)

    def pay(self, sent_bytes: float, now: float) -> None:
        """Replace the reservations with the bytes that were sent."""
        self._credit -= sent_bytes
        self.reserved = 0
        self._waiting = {each: at for each, at in self._waiting.items() if at > now - _WAITING_S}
        self._served = {
            each: served
            for each, served in self._served.items()
            if served > self._level or each in self._waiting
        }

    def fill(self, available: float, elapsed_s: float) -> float:
        """Take as many of the available bytes as fit, and return their number."""
        weight = 1 - math.exp(-elapsed_s / _SMOOTHING_S)
        self._available_per_s += weight * (available / elapsed_s - self._available_per_s)
        taken = min(available, self.space)
        self._credit += taken
        return taken


class Cap:
    """Divides a rate limit among the buckets of the ordinary classes and of the background."""

    def __init__(self, bytes_per_s: float, ordinary_classes: int) -> None:
        self.ordinary = [TokenBucket(bytes_per_s) for _ in range(ordinary_classes)]
        self.background = TokenBucket(bytes_per_s)
        self._bytes_per_s = bytes_per_s
        self._overhead = 0.0
        """Bytes of the process's other Kafka clients that have not been deducted yet."""

    def refill(self, elapsed_s: float, overhead: int, *, has_background_request: bool) -> None:
        """Distribute the bytes of an interval, less the `overhead` that no class has sent."""
        income = self._bytes_per_s * elapsed_s
        self._overhead += overhead
        paid = min(self._overhead, income / 2)  # it must not stop the uploads
        self._overhead -= paid
        income -= paid
        kept = BACKGROUND_SHARE * income if has_background_request else 0
        shared = income - min(kept, self.background.space)
        spaces = [each.space for each in self.ordinary]
        for at, bucket in enumerate(self.ordinary):
            income -= bucket.fill(_fair_share(shared, spaces[:at] + spaces[at + 1 :]), elapsed_s)
        self.background.fill(max(income, 0), elapsed_s)


def _fair_share(total: float, other_demands: Sequence[float]) -> float:
    """Return one party's max-min fair share of `total`, given the other parties' demands.

    That is the rest once each other party has its demand, or an equal share if that is less.
    """
    parties = len(other_demands) + 1
    for demand in sorted(other_demands):
        total -= min(demand, total / parties)
        parties -= 1
    return total
