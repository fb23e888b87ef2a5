"""Merges log records and live samples into one sequence without gaps or duplicates.

A sample is released when it is the next of its stream and its causes have been released. The log
has every sample, so anything that does not fit in memory is discarded and fetched again.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from heapq import heapify, heappop, heapreplace
from itertools import islice, repeat, starmap
from math import inf
from typing import Any

import msgspec

from orderwire.kernel import NS_PER_S
from orderwire.persistence.epochs import Epochs
from orderwire.persistence.records import Cause

ENTRY_BYTES = 512
"""Approximate memory of an entry without its payload."""
BEHIND_RECORDS = 16_384
"""With more history than this left, live samples would be in the log before they are due."""
APPEND_DELAY_NS = NS_PER_S
"""A reader that starts at the end skips new records up to this much older than itself.

Still older ones may come from a slow clock, and are delivered.
"""


class MergeLimits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Limits of one reader."""

    cause_timeout_ns: int = 5 * NS_PER_S
    """A cause is lost if the available log still lacks it this long after its effect."""
    live_bytes: int = 16 << 20
    """Live samples that wait for the log or for space in the reader's queue."""
    stream_bytes: int = 8 << 20
    """Records of one stream that wait for a cause."""
    held_bytes: int = 64 << 20
    """The same for all streams together."""


class Entry(msgspec.Struct, gc=False):
    """A sample with its ordering metadata."""

    stream: int
    """Negative for a plain Kafka record: see `Partition.plain`."""
    sequence: int
    topic: str
    source: str
    stamp: int
    causes: tuple[Cause, ...]
    size: int
    offset: int
    """Its offset in the log. For a live sample, a lower bound."""
    sample: Any


class Partition:
    """The reading state of one partition."""

    def __init__(self, plain: int, offset: int, end: int) -> None:
        self.plain = plain
        """Stream id of its plain Kafka records, whose sequence number is their offset plus one."""
        self.start = offset
        self.fetched = offset
        """The next offset to fetch."""
        self.scanned = offset
        """Every record below this offset has been examined at least once."""
        self.history = self.end = end
        """The end offset when reading began, and the latest known one."""
        self.overdue = 0
        """Records below this offset no longer wait for causes that are not in the log."""
        self.rewound = False
        """Asks the runtime to continue fetching at `fetched`, and to reset this flag."""
        self.queue: deque[Entry] = deque()
        self.size = 0
        self.streams: list[int] = []
        self.partial = False
        """Whether streams that the reader has no marks for may have ended before `start`."""
        self.first_stamp: int | None = None
        self.epochs = Epochs()
        self.absent = 0
        """Offsets without a record, or already counted as lost. They explain gaps in streams."""

    def extend(self, entries: Sequence[Entry], fetched: int) -> None:
        """Add fetched records. Offsets may have gaps."""
        if entries and self.first_stamp is None:
            self.first_stamp = entries[0].stamp
        self.queue.extend(entries)
        self.size += sum([entry.size for entry in entries])
        self.fetched = fetched

    @property
    def position(self) -> int:
        """The next offset to examine."""
        return self.queue[0].offset if self.queue else self.fetched


class Checkpoint(msgspec.Struct, frozen=True):
    """What the application had consumed at one moment."""

    marks: dict[int, int]
    """Stream → last sequence number consumed, most recently active last."""
    topics: dict[int, str]
    unread: dict[int, int]
    """Stream → offset of its first sample that was released but not consumed."""
    low_water: dict[Partition, int]
    epochs: dict[Partition, dict[int, int]] = {}

    def of(self, partition: Partition, topics: Collection[str]) -> tuple[int, int, dict[int, int]]:
        """Return offset, plain records' mark and streams' marks of the home of these topics."""
        marks = {s: n for s, n in self.marks.items() if n and self.topics.get(s) in topics}
        offset = self.low_water.get(partition, 0)
        for stream, first in self.unread.items():
            if stream == partition.plain or self.topics.get(stream) in topics:
                offset = min(offset, first)
        return max(offset, partition.start), self.marks.get(partition.plain, 0), marks


class _Held(msgspec.Struct):
    """Records of one stream, the first of which waits for a cause."""

    partition: Partition
    entries: deque[Entry]
    size: int = 0
    skipped: int | None = None
    """Offset of the first record that did not fit."""


class Merge:
    """The ordering state of one persistent reader."""

    def __init__(
        self,
        reads: Callable[[Cause], bool],
        limits: MergeLimits,
        *,
        since: int | None = None,
        replays: bool = True,
        now: int = 0,
    ) -> None:
        """Start at the timestamp `since`. Unless it `replays`, live samples need no log."""
        self.delivered: dict[int, int] = {}
        """Stream → last sequence number released."""
        self.topics: dict[int, str] = {}
        self.partitions: list[Partition] = []
        self.homes: dict[str, Partition] = {}
        """Topic → the partition that its writers append to. Filled by the runtime."""
        self.attached = False
        """Set by the runtime once it has added all existing partitions."""
        self.replaying = replays
        self.behind = False
        """Whether the runtime should ignore live samples, which would only slow the replay."""
        self.lost = 0
        """Causes and samples that the log lacks, and offsets deleted before they were fetched."""
        self.out_of_order = 0
        self._reads = reads
        self._limits = limits
        self._since = -inf if since is None else since
        self.replays = replays
        self._offsets: dict[int, int] = {}
        """Stream → offset of its last released entry."""
        self._logged: dict[int, int] = {}
        """Stream → highest sequence number seen in the log."""
        self._waived: dict[int, int] = {}
        """Stream → highest sequence number that effects no longer wait for."""
        self._incarnations: dict[tuple[str, str], int] = {}
        """Source and topic → newest stream."""
        self._predecessors: dict[int, Cause] = {}
        self._replaced: dict[int, int] = {}
        """Stream → first timestamp of its writer's next incarnation."""
        self._skewed: set[int] = set()
        """Streams whose timestamps may contradict their causes."""
        self._old = now - limits.cause_timeout_ns
        self._held: dict[int, _Held] = {}
        self._live: dict[int, deque[Entry]] = {}
        self._held_size = self._live_size = 0
        self._watch: tuple[int, Mapping[Partition, int]] | None = None
        """Time and end offsets at which the cause timeout started."""
        self._verdict: tuple[Mapping[Partition, int], Mapping[Partition, int]] | None = None
        """End offsets at its start and expiry. Scanning to the latter makes the former overdue."""
        self._out: list[Entry] = []
        self._count = self._size = 0

    @property
    def blocked(self) -> bool:
        """Whether a record waits for a cause. The runtime then calls `probed` periodically."""
        return bool(self._held)

    @property
    def hungry(self) -> bool:
        """Whether nothing more can be examined without fetching."""
        empty = [each for each in self.partitions if not each.queue]
        return len(empty) == len(self.partitions) or any(each.fetched < each.end for each in empty)

    def add_partition(self, offset: int, end: int) -> Partition:
        """Read another partition from this offset."""
        self.partitions.append(Partition(-1 - len(self.partitions), offset, end))
        return self.partitions[-1]

    def resume(self, stream: int, sequence: int, topic: str) -> None:
        """Skip the samples of a stream up to this one."""
        self.delivered[stream] = max(sequence, self.delivered.get(stream, 0))
        self.topics[stream] = topic

    def truncate(self, partition: Partition, low: int) -> None:
        """Continue at `low`, because retention has deleted the records before it."""
        self.lost += low - partition.fetched
        partition.absent += low - partition.fetched
        if partition.fetched < partition.scanned:  # records that were to be fetched again
            self._forget_scan(partition)
        partition.fetched = low
        partition.rewound = True

    def diverge(self, partition: Partition, offset: int) -> None:
        """Read again from this offset, because the log has lost or replaced the later records.

        The partition's queue must be empty. Records that wait for a cause are kept.
        """
        assert not partition.queue
        partition.epochs.cut(offset)
        partition.start = min(partition.start, offset)
        partition.fetched = min(partition.fetched, offset)
        for held in self._held.values():
            if held.partition is partition:
                for entry in held.entries:
                    entry.offset = min(entry.offset, offset)
                if held.skipped is not None:
                    held.skipped = min(held.skipped, offset)
        for waiting in self._live.values():
            for entry in waiting:
                entry.offset = min(entry.offset, offset)
        if partition.plain in self.delivered:
            self.delivered[partition.plain] = min(self.delivered[partition.plain], offset)
        self._forget_scan(partition)
        partition.rewound = True

    def _forget_scan(self, partition: Partition) -> None:
        for stream in partition.streams:
            held = self._held.get(stream)
            self._logged[stream] = held.entries[-1].sequence if held else 0
        partition.scanned = partition.position
        self._watch = self._verdict = None
        for each in self.partitions:
            each.overdue = 0

    def checkpoint(self, unread: Iterable[Entry]) -> Checkpoint:
        """Return where a successor continues, if these released entries were not consumed."""
        marks = dict(sorted(self.delivered.items(), key=lambda m: self._offsets.get(m[0], -1)))
        offsets = {}
        for entry in reversed(list(unread)):
            marks[entry.stream] = entry.sequence - 1
            offsets[entry.stream] = entry.offset
        low_water = {partition: self.low_water(partition) for partition in self.partitions}
        epochs = {partition: partition.epochs.known() for partition in self.partitions}
        return Checkpoint(marks, dict(self.topics), offsets, low_water, epochs)

    def waiting(self) -> list[Entry]:
        """Return the first live sample of each stream that has not been released."""
        return [waiting[0] for waiting in self._live.values() if waiting]

    def low_water(self, partition: Partition) -> int:
        """Return an offset below which every record has been released or skipped."""
        if not self._held:
            return partition.position
        held = [h.entries[0].offset for h in self._held.values() if h.partition is partition]
        return min([partition.position, *held])

    def skips_through(self, stream: int) -> float:
        """Return the sequence number up to which records were released or will be fetched again.

        One entry with the last sequence number can represent consecutive records of that range.
        """
        held = self._held.get(stream)
        return self.delivered.get(stream, 0) if held is None or held.skipped is None else inf

    def advance(
        self, stream: int, sequence: int, causes: tuple[Cause, ...], offset: int, count: int = 1
    ) -> bool:
        """Release consecutive live samples at once if possible. Otherwise pass them to `defer`."""
        if (
            self.delivered.get(stream) != sequence - 1
            or self.replaying
            or self._held
            or stream in self._waived
            or (causes and not self._ready(causes, False))
        ):
            return False
        self.delivered[stream], self._offsets[stream] = sequence + count - 1, offset
        return True

    def defer(self, entry: Entry, previous_stamp: int) -> None:
        """Keep a live sample until `take` can release it."""
        stream, sequence = entry.stream, entry.sequence
        last = self.delivered.get(stream)
        if last is None:
            if self.replays and entry.stamp < self._since:
                return
            last = sequence - 1 if previous_stamp < self._since else 0
            if last:
                self.resume(stream, last, entry.topic)
        if sequence > last:
            if self._live_size > self._limits.live_bytes:
                self._live.clear()
                self._live_size = 0
            self._live.setdefault(stream, deque()).append(entry)
            self._live_size += entry.size

    def probed(self, now: int, ends: Mapping[Partition, int] | None) -> None:
        """Accept end offsets requested at `now`. `None`, for an outage, restarts the timeout."""
        if ends is None or not self._held:
            self._watch = None
            return
        for partition, end in ends.items():
            partition.end = end
        if self._watch is None:
            self._watch = now, ends
        elif self._verdict is None and now >= self._watch[0] + self._limits.cause_timeout_ns:
            self._verdict = self._watch[1], ends
            self._watch = now, ends

    def take(self, count: int, size: int) -> list[Entry]:
        """Release samples in order, until `count` samples or `size` bytes are reached."""
        out: list[Entry] = []
        self._out, self._count, self._size = out, count, size
        self._release_held()
        self._scan()
        if self._verdict and all(p.scanned >= end for p, end in self._verdict[1].items()):
            for partition, end in self._verdict[0].items():
                partition.overdue = end
            self._verdict = None
            self._release_held()
        while self._is_deadlocked():
            if self._skewed.issuperset(self._held):
                self.out_of_order += 1
                self._release_first(min(self._held.values(), key=lambda h: h.entries[0].stamp))
            self._skewed.update(self._held)
            self._release_held()
        if not self._held:
            self._watch = self._verdict = None
        if self.replaying and self.attached:
            left = sum(max(0, p.history - self.low_water(p)) for p in self.partitions)
            self.replaying, self.behind = left > 0, left > BEHIND_RECORDS
        if not self.replaying:
            self._release_live()
        return out

    def _has_room(self) -> bool:
        return len(self._out) < self._count and self._size > 0

    def _scan(self) -> None:
        """Examine fetched records. Timestamps only choose among the heads of the partitions."""
        partitions = self.partitions
        heads = [(p.queue[0].stamp, at) for at, p in enumerate(partitions) if p.queue]
        if not self.hungry:
            heapify(heads)
            while heads and self._has_room():
                at = heads[0][1]
                partition = partitions[at]
                entry = partition.queue.popleft()
                partition.size -= entry.size
                changed = self._examine(partition, entry)
                continues = partition.queue and partition.queue[0].stream == entry.stream
                if changed and continues and entry.stream not in self._held:
                    self._release_run(partition, entry, min(heads[1:3])[0] if heads[1:] else inf)
                if changed and self._held:
                    self._release_held()
                    if any(each.rewound for each in partitions):
                        break
                if partition.queue:
                    heapreplace(heads, (partition.queue[0].stamp, at))
                elif partition.fetched < partition.end:
                    break
                else:
                    heappop(heads)
        for partition in partitions:
            partition.scanned = max(partition.scanned, partition.position)

    def _release_run(self, partition: Partition, first: Entry, before: float) -> None:
        """Release the successors of a released record that have its causes, up to a timestamp."""
        queue, stream, sequence, causes = (
            partition.queue,
            first.stream,
            first.sequence,
            first.causes,
        )
        size = self._size
        for entry in islice(queue, max(0, self._count - len(self._out))):
            if (
                entry.sequence != sequence + 1
                or entry.stream != stream
                or (entry.causes and entry.causes != causes)
                or entry.stamp >= before
                or size <= 0
            ):
                break
            sequence += 1
            size -= entry.size
        run = list(starmap(queue.popleft, repeat((), sequence - first.sequence)))
        partition.size -= self._size - size
        self._logged[stream] = max(sequence, self._logged[stream])
        if stream in self._live or stream in self._waived:
            for entry in run:
                self._release(entry)
        elif run:
            self.delivered[stream], self._offsets[stream] = sequence, run[-1].offset
            self._out += run
            self._size = size

    def _examine(self, partition: Partition, entry: Entry) -> bool:
        """Release, hold or skip a record; return whether other records may have become ready."""
        stream, sequence = entry.stream, entry.sequence
        last = self.delivered.get(stream)
        if last is None:
            if entry.stamp < self._since and (
                self.replays
                or entry.offset < partition.history
                or (stream > 0 and entry.stamp > self._since - APPEND_DELAY_NS)
            ):
                return False
            last = 0
        if stream not in self._logged and stream > 0:
            partition.streams.append(stream)
            self._begin(entry)
        if sequence > self._logged.get(stream, 0):
            self._logged[stream] = sequence
        if sequence <= last:
            return False
        if (held := self._held.get(stream)) is not None:
            if held.skipped is None and sequence > held.entries[-1].sequence:
                self._hold(held, entry)
            return False
        if self._is_due(partition, entry):
            self._release(entry)
        else:
            self._held[stream] = _Held(partition, deque())
            self._hold(self._held[stream], entry)
        return True

    def _begin(self, entry: Entry) -> None:
        """Place a stream after the logged records of its writer's previous incarnation."""
        self.topics[entry.stream] = entry.topic
        former = self._incarnations.get((entry.source, entry.topic), 0)
        self._incarnations[entry.source, entry.topic] = entry.stream
        if former in self._logged:
            cause = Cause(former, self._logged[former], entry.topic, entry.stamp)
            self._predecessors[entry.stream] = cause
            self._replaced[former] = entry.stamp

    def _hold(self, held: _Held, entry: Entry) -> None:
        limits = self._limits
        if held.entries and (
            held.size >= limits.stream_bytes or self._held_size >= limits.held_bytes
        ):
            held.skipped = entry.offset
        else:
            held.entries.append(entry)
            held.size += entry.size
            self._held_size += entry.size

    def _is_due(self, partition: Partition, entry: Entry) -> bool:
        # A stream is logged in order, so earlier records that are absent will not appear.
        if entry.stream > 0 and self.delivered.get(entry.stream, 0) < entry.sequence - 1:
            self._count_gap(partition, entry)
        self.delivered[entry.stream] = entry.sequence - 1
        causes = entry.causes
        if entry.stream in self._predecessors:
            causes += (self._predecessors[entry.stream],)
        if causes and not self._ready(causes, entry.offset < partition.overdue):
            return False
        return entry.sequence > 1 or not self._overtakes(entry)

    def _count_gap(self, partition: Partition, entry: Entry) -> None:
        """Count the absent predecessors of a record, unless deletion or the start explains them."""
        stream = entry.stream
        last = self.delivered.get(stream, 0)
        if stream in self._offsets or (self._since == -inf and (last or not partition.start)):
            gap = max(0, entry.sequence - 1 - max(last, self._waived.get(stream, 0)))
            explained = min(gap, partition.absent)
            partition.absent -= explained
            self.lost += gap - explained

    def _overtakes(self, first: Entry) -> bool:
        """Whether an older record of this source waits, perhaps of its previous incarnation."""
        return first.stream not in self._skewed and any(
            held.entries[0].source == first.source and held.entries[0].stamp < first.stamp
            for held in self._held.values()
        )

    def _ready(self, causes: Iterable[Cause], overdue: bool) -> bool:
        for cause in causes:
            last = self.delivered.get(cause.stream, 0)
            if last >= cause.sequence or not self._reads(cause):
                continue
            stream, sequence, topic, stamp = cause
            logged = self._logged.get(stream, 0)
            if logged > last:
                return False
            waived = self._waived.get(stream, 0)
            if stamp < self._since and not logged:
                self.resume(stream, sequence, topic)
            elif sequence > waived:
                if not overdue and not self._is_gone(cause):
                    return False
                self._waived[stream] = sequence
                # Of an unknown stream, retention may have deleted the rest before reading began.
                if not self._precedes_start(cause):
                    self.lost += sequence - max(last, waived) if last else 1
        return True

    def _precedes_start(self, cause: Cause) -> bool:
        """Whether an absent cause was deleted or consumed before this reader began."""
        home = self.homes.get(cause.topic)
        if home is None or not home.partial or cause.stream in self.delivered:
            return False
        return (
            cause.stamp < self._old if home.first_stamp is None else cause.stamp <= home.first_stamp
        )

    def _is_gone(self, cause: Cause) -> bool:
        """Whether the history explains the absence of a cause, which then needs no timeout.

        Age alone is not enough: after an outage, its writer may be about to append it.
        """
        home = self.homes.get(cause.topic)
        if home is None or home.scanned < home.history or cause.stamp >= self._old:
            return False
        replaced = self._replaced.get(cause.stream, cause.stamp)
        return cause.stamp < replaced or self._precedes_start(cause)

    def _release(self, entry: Entry) -> None:
        stream, sequence = entry.stream, entry.sequence
        self.delivered[stream], self._offsets[stream] = sequence, entry.offset
        if self._predecessors:
            self._predecessors.pop(stream, None)
        if self._waived and sequence <= self._waived.get(stream, 0):
            self.out_of_order += 1
        waiting = self._live.get(stream)
        while waiting and waiting[0].sequence <= sequence:
            live = waiting.popleft()
            self._live_size -= live.size
            if live.sequence == sequence:
                entry.sample = live.sample
        self._out.append(entry)
        self._size -= entry.size

    def _release_held(self) -> None:
        progress = True
        while progress and self._held:
            progress = False
            for held in list(self._held.values()):
                entries = held.entries
                while entries and self._has_room() and self._is_due(held.partition, entries[0]):
                    causes, progress = entries[0].causes, True
                    self._release_first(held)
                    while (
                        entries
                        and entries[0].causes is causes
                        and entries[0].sequence == self.delivered[entries[0].stream] + 1
                        and self._has_room()
                    ):
                        self._release_first(held)

    def _release_first(self, held: _Held) -> None:
        entry = held.entries.popleft()
        held.size -= entry.size
        self._held_size -= entry.size
        self._release(entry)
        if not held.entries:
            if held.skipped is not None:
                self._rewind(held.partition)
            del self._held[entry.stream]

    def _rewind(self, partition: Partition) -> None:
        for held in self._held.values():
            if held.partition is partition and held.skipped is not None:
                partition.end = max(partition.end, partition.fetched)
                partition.fetched = min(partition.fetched, held.skipped)
                held.skipped = None
        partition.queue.clear()
        partition.size = 0
        partition.rewound = True

    def _is_deadlocked(self) -> bool:
        """Detect causes that form a cycle, or that were deleted before they were fetched again."""
        if not self._held or not self._has_room():
            return False
        return all(p.position >= p.end and not p.queue for p in self.partitions) and all(
            held.entries[0].offset < held.partition.overdue for held in self._held.values()
        )

    def _release_live(self) -> None:
        released = -1
        while self._live and released < len(self._out):
            released = len(self._out)
            for stream, waiting in list(self._live.items()):
                while waiting and waiting[0].sequence <= self.delivered.get(stream, 0):
                    self._live_size -= waiting.popleft().size
                while waiting and self._has_room() and self._is_next(waiting[0]):
                    self.topics[stream] = waiting[0].topic
                    self._release(waiting[0])
                if not waiting:
                    del self._live[stream]
            self._release_held()

    def _is_next(self, entry: Entry) -> bool:
        stream = entry.stream
        last = self.delivered.get(stream, 0)
        if (
            entry.sequence != last + 1
            or max(self._logged.get(stream, 0), self._waived.get(stream, 0)) > last
        ):
            return False
        # Only the log shows where the previous incarnation of a restarted writer ended.
        if (
            not last
            and self._incarnations.setdefault((entry.source, entry.topic), stream) != stream
        ):
            return False
        return self._ready(entry.causes, False) and (last > 0 or not self._overtakes(entry))
