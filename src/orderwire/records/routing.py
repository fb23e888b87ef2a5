"""Assigns the samples of one stream to partitions, and gives each record what a reader needs.

A key determines its partition, and samples without a key fill one partition after another. The
partitions depend only on `RouterState` and the samples, so a spool can repeat them after a crash.

A crash can leave a sample in the log without its predecessors in other partitions. A record
therefore also lists the causes that have changed since the previous record of its own partition.
"""

from collections import Counter
from collections.abc import Callable

import msgspec

from orderwire.base.caches import trim
from orderwire.records.past import STREAMS_MAX
from orderwire.records.records import Cause, StreamSpread

STICKY_BYTES = 16_384
"""Samples without a key go to one partition until they fill a batch of this size."""


class Route(msgspec.Struct, gc=False):
    """Where a sample goes. It is decided once, because a record may be sent again."""

    partition: int
    causes: tuple[Cause, ...]
    """Those that its record lists, including any that its partition has missed."""
    spread: StreamSpread | None
    """None while the topic has one partition."""
    logged: bool = False
    """Whether the log has acknowledged its record."""


class RouterState(msgspec.Struct, frozen=True, array_like=True):
    """What determines the partitions and the `StreamSpread` of a stream's further samples.

    The fields are those of `Router`.
    """

    partitions: int
    turn: int
    sticky_bytes: int
    sequence: int
    stamp: int
    indexes: dict[int, int]
    last: dict[int, int]


class Router:
    """The partitioner of one stream."""

    def __init__(self, partition_of: Callable[[bytes, int], int], turn: int) -> None:
        """`partition_of` takes a key and the partition count. `turn` should be random."""
        self.partitions = 1
        """The number of partitions in use. It may only grow."""
        self._partition_of = partition_of
        self._turn = turn
        """Modulo `partitions`, the partition of the samples without a key."""
        self._sticky_bytes = 0
        """The size of the samples without a key since `_turn` last advanced."""
        self._sequence = 0
        """The sequence number of the last sample, or 0."""
        self._stamp = 0
        """The timestamp of the last sample, in nanoseconds."""
        self._changed_at = 0
        """The sequence number of the last sample that had a new cause, or 0."""
        self._indexes: Counter[int] = Counter()
        """Partition → the number of the stream's records in it."""
        self._last: dict[int, int] = {}
        """Partition → sequence number of its last record."""
        self._past: dict[int, tuple[int, Cause]] = {}
        """Stream → the first sample that had its latest cause, and that cause; in that order."""
        self._included: tuple[Cause, ...] = ()
        """The last causes that were added to `_past`. The same tuple is not examined again."""

    def state(self) -> RouterState:
        """Return a snapshot for `restore`."""
        counts = self.partitions, self._turn, self._sticky_bytes, self._sequence, self._stamp
        return RouterState(*counts, dict(self._indexes), dict(self._last))

    def restore(self, state: RouterState) -> None:
        """Continue from a snapshot, so that the same samples get the same routes again."""
        self.partitions, self._turn = state.partitions, state.turn
        self._sticky_bytes, self._sequence = state.sticky_bytes, state.sequence
        self._stamp = state.stamp
        self._indexes, self._last = Counter(state.indexes), dict(state.last)

    def route(
        self, key: bytes | None, size: int, stamp: int, causes: tuple[Cause, ...], acknowledged: int
    ) -> Route:
        """Place the next sample. `acknowledged`: the samples up to this one are in the log."""
        self._sequence = sequence = self._sequence + 1
        if key is not None:
            partition = self._partition_of(key, self.partitions)
        else:
            if self._sticky_bytes >= STICKY_BYTES:
                self._turn, self._sticky_bytes = self._turn + 1, 0
            self._sticky_bytes += size
            partition = self._turn % self.partitions
        if causes and causes is not self._included:
            self._include(causes)
        previous, self._last[partition] = self._last.get(partition, 0), sequence
        if previous < self._changed_at and previous < sequence - 1:
            causes = self._since(previous, causes)
        self._indexes[partition] = index = self._indexes[partition] + 1
        pause_ns, self._stamp = stamp - self._stamp if sequence > 1 else 0, stamp
        if self.partitions == 1:
            return Route(partition, causes, None)
        return Route(
            partition, causes, StreamSpread(index, acknowledged, self.partitions, pause_ns)
        )

    def _include(self, causes: tuple[Cause, ...]) -> None:
        past, self._included = self._past, causes
        for cause in causes:
            if (known := past.get(cause.stream)) is None or known[1].sequence < cause.sequence:
                past.pop(cause.stream, None)
                past[cause.stream] = self._sequence, cause
                self._changed_at = self._sequence
        trim(past, STREAMS_MAX)

    def _since(self, previous: int, causes: tuple[Cause, ...]) -> tuple[Cause, ...]:
        """Add the causes of the samples in other partitions, which the log may lack."""
        found = {cause.stream: cause for cause in reversed(causes)}
        for sequence, cause in reversed(self._past.values()):
            if sequence <= previous:
                break
            found[cause.stream] = cause
        return tuple(reversed(found.values()))
