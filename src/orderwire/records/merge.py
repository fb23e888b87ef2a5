"""Merges log records and live samples into one sequence without gaps or duplicates.

A sample is released when it is the next of its stream and its causes have been released. The log
has every sample, so anything that does not fit in memory is discarded and fetched again.
A record of a series (see `series_of`) also waits for the earlier ones of that series.

A stream that is spread over partitions also waits at gaps: see `spread`. Later records of its
topic then wait too and follow by timestamp, so that a key's older value does not arrive last.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from heapq import heapify, heappop, heappush, heapreplace
from itertools import islice, repeat, starmap
from math import inf

from orderwire.base import NS_PER_S
from orderwire.base.caches import trim
from orderwire.records.enrolled import covering_alias
from orderwire.records.entries import (
    Entry,
    HeldRecords,
    MergeLimits,
    ReaderCheckpoint,
    ReadState,
    waits_in_series,
)
from orderwire.records.marks import LOST_CAUSE, LOST_CAUSES_MAX
from orderwire.records.partition_scan import (
    has_scanned_history,
    is_ahead,
    scan_key,
    without_corrupt,
)
from orderwire.records.probes import Probes
from orderwire.records.records import Cause, in_record_time, series_of
from orderwire.records.spread import SpreadStream
from orderwire.records.tokens import ReaderToken

ENTRY_BYTES = 512
"""Approximate memory of an entry without its payload."""
BEHIND_RECORDS = 16_384
"""With more history than this left, live samples would be in the log before they are due."""
ORPHANS_MAX = 1_024
"""Lost causes whose first effect is remembered."""
APPEND_DELAY_NS = NS_PER_S
"""A reader that starts at the end skips new records up to this much older than itself.

Still older ones may come from a slow clock, and are delivered.
"""
OVERTAKEN_NS = NS_PER_S
"""In a total order, a sample is late if it is this much older than one that it does not follow.

The margin allows for causes that compaction has removed.
"""
_NOT_OVERDUE = False


class Merge:
    """The ordering state of one persistent reader.

    A reader is in one of two phases:

    - *Replaying:* only records of the log are released. It begins here if it `replays`, or after
      `restore_token`. It is `behind` while more than `BEHIND_RECORDS` of the replay remain.
    - *Live:* live samples are released too. This begins once it is `attached`, and has released
      each partition's records up to `ReadState.history`.
    """

    def __init__(
        self,
        reads: Callable[[Cause], bool],
        limits: MergeLimits,
        *,
        since: int | None = None,
        replays: bool = True,
        now: int = 0,
        correction_ns: int = 0,
    ) -> None:
        """Start at the timestamp `since`. Unless it `replays`, live samples need no log.

        `since` and `now` are record times, which are `correction_ns` ahead of live timestamps.
        """
        self.delivered: dict[int, int] = {}
        """Stream → last sequence number released."""
        self.topics: dict[int, str] = {}
        """Stream → its topic."""
        self.partitions: list[ReadState] = []
        self.homes: dict[str, ReadState] = {}
        """Topic → partition 0 of its Kafka topic. Filled by the runtime."""
        self.attached = False
        """Set by the runtime once it has added all existing partitions."""
        self.replaying = replays
        self.behind = False
        """Whether the runtime should ignore live samples, which would only slow the replay."""
        self.agreed = False
        """Set by the runtime if the causes express a total order."""
        self.lost = 0
        """Causes and samples that the log lacks, and offsets that were deleted or corrupt."""
        self.missing = 0
        """Samples that a `TotalMerge` has reported as holes instead."""
        self.out_of_order = 0
        """Samples that were released although their order was unknown or contradictory."""
        self._latest = 0, 0, 0, 0
        """In a total order: the last release's stream, sequence number, time and correction."""
        self._reads = reads
        self._limits = limits
        self._since = -inf if since is None else since
        self._correction_ns = correction_ns
        self.replays = replays
        self._offsets: dict[int, int] = {}
        """Stream → offset of its last released entry."""
        self.logged: dict[int, int] = {}
        """Stream → highest sequence number seen in the log."""
        self.lost_causes_from: dict[tuple[int, int], dict[int, int]] = {}
        """(Stream, sequence number) → `lost_causes` that every token has from that sample on."""
        self._appended: dict[int | str, tuple[ReadState, int]] = {}
        """Stream → its last new record while others waited; the same by topic for a backlog."""
        self._waived: dict[int, int] = {}
        """Stream → highest sequence number that effects no longer wait for."""
        self._orphans: dict[tuple[int, int], tuple[int, int]] = {}
        """Stream and sequence number of a lost cause → those of its first effect released."""
        self._presumed: dict[int, int] = {}
        """Stream → the last sample that is skipped only because of the timestamp of a cause."""
        self._has_slow_clock = False
        """Whether a new effect was older than the start, so that its causes may be new too."""
        self._incarnations: dict[tuple[str, str], int] = {}
        """Source and topic → newest stream."""
        self._predecessors: dict[int, Cause] = {}
        """Stream → a sample of its writer's previous incarnation, which must be released first."""
        self._replaced: dict[int, int] = {}
        """Stream → first timestamp of its writer's next incarnation."""
        self._skewed: set[int] = set()
        """Streams whose timestamps may contradict their causes."""
        self._old = now - limits.cause_timeout_ns
        """The time one cause timeout before the reader's start."""
        self._held: dict[int | tuple[int, int], HeldRecords] = {}
        """By stream; for the streams in `_spread`, by stream and `ReadState.plain`."""
        self._spread: dict[int, SpreadStream] = {}
        """Also the other streams of a topic, once they have waited together with these."""
        self._waiting: dict[str, dict[int, SpreadStream]] = {}
        """Topic → those of them that have held records."""
        self._at_gap = False
        """Whether the last pass over the held records has stopped at a gap in a spread stream."""
        self._successors: dict[int, int] = {}
        """Stream → its writer's next incarnation, while that waits for it in other partitions."""
        self._probes = Probes(limits.cause_timeout_ns)
        self._live: dict[int, deque[Entry]] = {}
        """Stream → its live samples that wait to be released. `_live_size` has their bytes."""
        self._held_size = self._live_size = 0
        self._out: list[Entry] = []
        """The result of the running `take`."""
        self._count = 0
        """The limit for the length of `_out`."""
        self._size = 0
        """The bytes that may still be added to `_out`."""

    @property
    def blocked(self) -> bool:
        """Whether a record waits for a cause. The runtime then calls `probed` periodically."""
        return bool(self._held)

    @property
    def hungry(self) -> bool:
        """Whether nothing more can be examined without fetching."""
        empty = [each for each in self.partitions if not each.queue]
        return len(empty) == len(self.partitions) or any(each.fetched < each.end for each in empty)

    def add_partition(self, offset: int, end: int, home: ReadState | None = None) -> ReadState:
        """Read another partition from this offset: the next one of the Kafka topic of `home`."""
        self.partitions.append(partition := ReadState(-1 - len(self.partitions), offset, end))
        if home is not None:
            partition.siblings = home.siblings
            home.siblings.append(partition)
        return partition

    def restore(self, marks: Mapping[ReadState, Mapping[int, int]], topic: str) -> None:
        """Continue from the marks that `ReaderCheckpoint.of` returned for a topic's partitions."""
        by_stream: dict[int, dict[ReadState, int]] = {}
        for partition, some in marks.items():
            for stream, sequence in some.items():
                if stream < LOST_CAUSE:
                    by_stream.setdefault(stream, {})[partition] = sequence
                elif sequence > self._waived.get(stream - LOST_CAUSE, 0):
                    self._waived[stream - LOST_CAUSE] = sequence
                    self._orphans[stream - LOST_CAUSE, sequence] = 0, 0
        for stream, found in by_stream.items():
            self.resume(stream, last := max(found.values()), topic)
            if (low := min(found.values())) < last and stream not in self._spread:
                state = self._spread[stream] = SpreadStream(next(iter(found)).siblings)
                state.seen.update({each: found.get(each, last) for each in marks})
                state.skip(low + 1, last, abandons=True)

    def restore_token(self, token: ReaderToken) -> None:
        """Continue after a sample. Live samples wait until the log has been replayed."""
        self.replaying = True
        self._waived.update(token.lost_causes)
        for stream, mark in token.marks.items():
            self.delivered[stream] = mark.sequence
            self._offsets[stream] = 0

    def lost_causes(self) -> dict[int, int]:
        """Return the newest causes that effects no longer wait for, by stream."""
        return dict(islice(reversed(self._waived.items()), LOST_CAUSES_MAX))

    def has_examined(self, stream: int, sequence: int) -> bool:
        """Return whether the scan has passed all records of a stream up to this one."""
        state = self._spread.get(stream)
        return state.is_complete(sequence) if state else sequence <= self.logged.get(stream, 0)

    def resume(self, stream: int, sequence: int, topic: str) -> None:
        """Skip the samples of a stream up to this one."""
        self.delivered[stream] = max(sequence, self.delivered.get(stream, 0))
        self.topics[stream] = topic

    def truncate(self, partition: ReadState, low: int) -> None:
        """Continue at `low`, because retention has deleted the records before it."""
        self.lost += low - partition.fetched
        partition.absent += low - partition.fetched
        if partition.fetched < partition.scanned:  # records that were to be fetched again
            self._forget_scan(partition)
        partition.fetched = low
        partition.rewound = True

    def diverge(self, partition: ReadState, offset: int) -> None:
        """Read again from this offset, because the log has lost or replaced the later records.

        The partition's queue must be empty. Records that wait for a cause are kept.
        """
        assert not partition.queue
        partition.epochs.cut(offset)
        partition.losses = [each for each in partition.losses if each.start < offset]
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

    def _forget_scan(self, partition: ReadState) -> None:
        for stream in partition.streams:
            held = self._held.get(stream)
            self.logged[stream] = held.entries[-1].sequence if held else 0
        for stream, state in self._spread.items():
            if state.partitions is partition.siblings and stream in self.logged:
                self.logged[stream] = state.forget(partition)
        partition.scanned = partition.position
        self._probes.cancel_settling()
        self._appended.clear()
        self._restart_timeout()

    def _restart_timeout(self) -> None:
        self._probes.stop_timeout()
        for each in self.partitions:
            each.overdue = 0

    def checkpoint(self, unread: Iterable[Entry]) -> ReaderCheckpoint:
        """Return where a successor continues, if these released entries were not consumed."""
        marks = dict(sorted(self.delivered.items(), key=lambda m: self._offsets.get(m[0], -1)))
        firsts = {}
        for entry in reversed(list(unread)):
            marks[entry.stream] = min(entry.sequence - 1, marks.get(entry.stream, entry.sequence))
            firsts[entry.stream] = entry
        epochs = {partition: partition.epochs.known() for partition in self.partitions}
        uneven = {stream: some for stream, it in self._spread.items() if (some := it.marks())}
        copies = list(map(copy, firsts.values()))
        lost: dict[int, int] = {}
        for (stream, sequence), (effect_stream, effect) in self._orphans.items():
            if effect <= marks.get(effect_stream, 0) and sequence > marks.get(stream, 0):
                lost[stream] = max(sequence, lost.pop(stream, 0))
        topics = dict(self.topics)
        return ReaderCheckpoint(marks, topics, copies, self.low_waters(), epochs, uneven, lost)

    def bounds(self) -> dict[int, int] | None:
        """Return `low_water` by `ReadState.plain`, if any topic has several partitions."""
        if all(len(each.siblings) == 1 for each in self.partitions):
            return None
        return {partition.plain: offset for partition, offset in self.low_waters().items()}

    def low_waters(self) -> dict[ReadState, int]:
        """Return `low_water` of every partition."""
        offsets = {partition: partition.position for partition in self.partitions}
        for held in self._held.values():
            offsets[held.partition] = min(offsets[held.partition], held.entries[0].offset)
        return offsets

    def waiting(self) -> list[Entry]:
        """Return the first live sample of each stream that has not been released."""
        return [waiting[0] for waiting in self._live.values() if waiting]

    def low_water(self, partition: ReadState) -> int:
        """Return an offset below which every record has been released or skipped."""
        if not self._held:
            return partition.position
        held = [h.entries[0].offset for h in self._held.values() if h.partition is partition]
        return min([partition.position, *held])

    def skips_through(self, stream: int, spread: bool = False) -> float:
        """Return the sequence number up to which records were released or will be fetched again.

        One entry with the last sequence number can represent consecutive records of that range.
        """
        if (state := self._spread.get(stream)) is not None and state.has_holes():
            return 0
        if stream in self._presumed:
            return 0
        held = None if spread else self._held.get(stream)
        return self.delivered.get(stream, 0) if held is None or held.skipped is None else inf

    def advance(
        self,
        stream: int,
        sequence: int,
        causes: tuple[Cause, ...],
        offset: int,
        count: int = 1,
        stamp: int = 0,
    ) -> bool:
        """Release consecutive live samples at once if possible. Otherwise pass them to `defer`."""
        if (
            self.delivered.get(stream) != sequence - 1
            or self.replaying
            or self._held
            or stream in self._waived
            or (causes and not self._ready(self._live_causes(causes, stamp), _NOT_OVERDUE))
        ):
            return False
        self.delivered[stream] = sequence + count - 1
        self._offsets[stream] = offset
        if self.agreed:
            self._latest = stream, sequence, stamp, 0
        return True

    def defer(self, entry: Entry, previous_stamp: int) -> None:
        """Keep a live sample until `take` can release it."""
        stream = entry.stream
        sequence = entry.sequence
        last = self.delivered.get(stream)
        if stream in self._spread:
            self._spread[stream].seen_live_at = self._probes.latest_at
        if last is None:
            since = self._since - self._correction_ns
            if self.replays and entry.stamp < since:
                return
            last = sequence - 1 if previous_stamp < since else 0
            if last:
                self.resume(stream, last, entry.topic)
        if sequence > last:
            if self._live_size > self._limits.live_bytes:
                self._live.clear()
                self._live_size = 0
            self._live.setdefault(stream, deque()).append(entry)
            self._live_size += entry.size

    def probed(self, now: int, ends: Mapping[ReadState, int] | None) -> None:
        """Accept end offsets requested at `now`. `None`, for an outage, restarts the timeout."""
        self._probes.add(now, ends if self._held else None, self._spread.values())

    def take(self, count: int, size: int) -> list[Entry]:
        """Release samples in order, until `count` samples or `size` bytes are reached."""
        out: list[Entry] = []
        self._out = out
        self._count = count
        self._size = size
        self._release_held()
        rescans = bool(self._held) and any(each.rescans for each in self.partitions)
        self._scan()
        self._probes.settle_streams()
        if self._waiting or rescans:
            self._release_held()
        if self._probes.mark_overdue():
            self._release_held()
        while self._is_deadlocked():
            streams = {held.entries[0].stream for held in self._held.values()}
            deleted = {
                stream: last
                for stream, logged in self.logged.items()
                if stream not in streams and logged > (last := self.delivered.get(stream, 0))
            }
            self.logged |= deleted  # before they were fetched again
            if self._skewed >= streams and not deleted:
                first = min(self._held.values(), key=lambda held: held.entries[0].stamp)
                spread = self._spread.get(first.entries[0].stream)
                first = spread.first if spread else first
                self._report_disorder(first.entries[0])
                self._release_first(first, spread)
            self._skewed |= streams
            for stream in streams & self._spread.keys():  # partitions may hide their true order
                self._predecessors.pop(stream, None)
            self._release_held()
        if not self._held:
            self._probes.stop_timeout()
        if self.replaying and self.attached:
            left = sum(max(0, p.history - offset) for p, offset in self.low_waters().items())
            self.replaying = left > 0
            self.behind = left > BEHIND_RECORDS
        if not self.replaying:
            self._release_live()
        return out

    def _has_capacity(self) -> bool:
        return len(self._out) < self._count and self._size > 0

    def _scan(self) -> None:
        """Examine fetched records. Timestamps only choose among the heads of the partitions."""
        partitions = self.partitions
        heads = [scan_key(p.queue[0], at) for at, p in enumerate(partitions) if p.queue]
        if not self.hungry:
            heapify(heads)
            while heads and self._has_capacity():
                at = heads[0][2]
                partition = partitions[at]
                if partition.losses_ahead:
                    self._count_losses(partition)
                entry = partition.queue.popleft()
                partition.size -= entry.size
                changed = self._examine(partition, entry)
                continues = partition.queue and partition.queue[0].stream == entry.stream
                if changed and continues and self._is_plain_run(partition, entry):
                    self._release_run(partition, entry, min(heads[1:3])[0] if heads[1:] else inf)
                if continues and partition.queue and partition.queue[0].preceding:
                    self._release_joined(partition, is_alone=len(heads) == 1)
                if changed and self._held:
                    self._release_held()
                    if any(each.rewound for each in partitions):
                        break
                if partition.queue:
                    heapreplace(heads, scan_key(partition.queue[0], at))
                elif partition.fetched < partition.end:
                    break
                else:
                    heappop(heads)
        for partition in partitions:
            partition.scanned = max(partition.scanned, partition.position)
            if partition.losses_ahead and not partition.queue:
                self._count_losses(partition)

    def _count_losses(self, partition: ReadState) -> None:
        """Count the corrupt offsets that the scan has passed."""
        ahead = partition.losses_ahead
        while ahead and ahead[0][0] < partition.position:
            _, size = ahead.popleft()
            self.lost += size
            partition.corrupt += size

    def _is_plain_run(self, partition: ReadState, first: Entry) -> bool:
        stream = first.stream
        return not (partition.losses_ahead or stream in self._held or stream in self._spread)

    def _release_run(self, partition: ReadState, first: Entry, before: float) -> None:
        """Release the successors of a released record that have its causes, up to a timestamp."""
        queue = partition.queue
        stream = first.stream
        sequence = first.sequence
        causes = first.causes
        size = self._size
        for entry in islice(queue, max(0, self._count - len(self._out))):
            if (
                entry.sequence != sequence + 1
                or entry.stream != stream
                or (entry.causes and entry.causes != causes)
                or entry.stamp >= before
                or entry.spread is not None
                or size <= 0
            ):
                break
            sequence += 1
            size -= entry.size
        run = list(starmap(queue.popleft, repeat((), sequence - first.sequence)))
        partition.size -= self._size - size
        self.logged[stream] = max(sequence, self.logged[stream])
        if stream in self._live or stream in self._waived:
            for entry in run:
                self._release(entry)
        elif run:
            self.delivered[stream] = sequence
            self._offsets[stream] = run[-1].offset
            self._out += run
            self._size = size

    def _release_joined(self, partition: ReadState, *, is_alone: bool) -> None:
        """Release an entry of several samples after its predecessor, or else split it."""
        joined = partition.queue.popleft()
        stream = joined.stream
        more = len(joined.preceding)
        last = self._out[-1] if self._out else None
        if (
            is_alone
            and last is not None
            and (last.stream, last.offset) == (stream, joined.offset - more - 1)
            and self._is_plain_run(partition, last)
            and stream not in self._live
            and stream not in self._waived
            and len(self._out) + more < self._count
            and joined.size <= self._size
        ):
            self.delivered[stream] = joined.sequence
            self._offsets[stream] = joined.offset
            self.logged[stream] = max(joined.sequence, self.logged[stream])
            self._out.append(joined)
            self._count -= more
            self._size -= joined.size
            partition.size -= joined.size
        else:
            partition.queue.extendleft(reversed(joined.split()))

    def _examine(self, partition: ReadState, entry: Entry) -> bool:
        """Release, hold or skip a record; return whether other records may have become ready."""
        stream = entry.stream
        sequence = entry.sequence
        if stream in self._presumed and (
            entry.stamp >= self._since
            or (self._has_slow_clock and not self._is_earlier(partition, entry))
        ):
            self._revise_start(entry)
        last = self.delivered.get(stream)
        if last is None:
            if entry.stamp < self._since and self._is_earlier(partition, entry):
                return False
            last = 0
            if entry.spread and entry.stamp - entry.spread.pause_ns < self._since <= entry.stamp:
                self.resume(stream, last := sequence - 1, entry.topic)
        if stream not in self.logged and stream > 0:
            partition.streams.append(stream)
            self._begin(partition, entry)
        if self._successors and stream in self._successors:
            self._precede(partition, entry)
        state = self._spread.get(stream)
        if state is None and (entry.spread or entry.topic in self._waiting):
            state = self._add_spread(partition, entry)
        if sequence > self.logged.get(stream, 0):
            self.logged[stream] = sequence
            if self._held:
                self._appended[stream] = partition, entry.offset
        if state is not None:
            return self._examine_spread(state, partition, entry, last)
        if sequence <= last:
            return False
        if (held := self._held.get(stream)) is not None:
            return self._add_to_held(held, entry)
        if self._is_due(partition, entry):
            self._release(entry)
        else:
            self._held[stream] = HeldRecords(partition, deque())
            self._hold(self._held[stream], entry)
        return True

    def _is_earlier(self, partition: ReadState, entry: Entry) -> bool:
        """Whether a record with a time before the start is skipped; see `APPEND_DELAY_NS`."""
        if self.replays or entry.offset < min(partition.history, partition.first_end):
            return True
        return entry.stream > 0 and entry.stamp > self._since - APPEND_DELAY_NS

    def _revise_start(self, first: Entry) -> None:
        """Deliver skipped records that prove recent: the group time jumped, or a clock is slow."""
        stream = first.stream
        skipped = self._presumed.pop(stream)
        if (first.correction_ns or first.stamp < self._since) and first.sequence <= skipped:
            if stream in self._offsets:  # later samples were delivered live
                self.lost += skipped - first.sequence + 1
            else:
                self.delivered[stream] = first.sequence - 1
                self._waived[stream] = skipped

    def _add_spread(self, partition: ReadState, entry: Entry) -> SpreadStream:
        """Begin to merge a stream, whose records so far were all in one partition."""
        stream = entry.stream
        state = self._spread[stream] = SpreadStream(partition.siblings)
        state.see(partition.siblings[0] if stream > 0 else partition, self.logged.get(stream, 0))
        if (held := self._held.pop(stream, None)) is not None:
            self._add_held(state, held)
        return state

    def _add_held(self, state: SpreadStream, held: HeldRecords) -> None:
        first = held.entries[0]
        self._held[first.stream, held.partition.plain] = held
        self._waiting.setdefault(first.topic, {})[first.stream] = state
        state.add(held)

    def _examine_spread(
        self, state: SpreadStream, partition: ReadState, entry: Entry, last: int
    ) -> bool:
        sequence = entry.sequence
        is_new = state.see(partition, sequence, entry)
        if sequence <= last:
            if is_new and state.was_skipped(sequence):
                self._report_disorder(entry)
                self._out.append(entry)
                self._size -= entry.size
            return False
        if (held := state.held.get(partition)) is not None:
            return self._add_to_held(held, entry)
        if (
            sequence == last + 1
            and entry.topic not in self._waiting
            and not state.awaits_former
            and self._is_due(partition, entry)
        ):
            self._release(entry)
            self._offsets[entry.stream] = state.partitions[0].position
        else:
            self._hold(held := HeldRecords(partition, deque()), entry)
            self._add_held(state, held)
        return True

    def _begin(self, partition: ReadState, entry: Entry) -> None:
        """Place a stream after the logged records of its writer's previous incarnation."""
        stream = entry.stream
        self.topics[stream] = entry.topic
        former = self._incarnations.get((entry.source, entry.topic), 0)
        held = None if former in self._spread else self._held.get(former)
        if held is not None and any(each.stream == stream for each in held.entries[0].causes):
            return  # this is the earlier one, which another member has appended late
        self._incarnations[entry.source, entry.topic] = stream
        if former in self.logged and self._follows_former(entry):
            cause = Cause(former, self.logged[former], entry.topic, entry.stamp)
            self._predecessors[stream] = cause
            self._replaced[former] = entry.stamp
            if (entry.spread or former in self._spread) and stream not in self.delivered:
                state = self._spread.get(stream) or self._add_spread(partition, entry)
                state.awaits_former = True
                self._successors[former] = stream

    def _follows_former(self, first: Entry) -> bool:
        return True

    def _precede(self, partition: ReadState, entry: Entry) -> None:
        """Make the next incarnation also wait for this record, unless that refutes their order."""
        stream = entry.stream
        successor = self._successors[stream]
        state = self._spread[successor]
        cause = self._predecessors.get(successor)
        if cause is None or not state.awaits_former:
            del self._successors[stream]
        elif entry.offset < partition.scanned:
            return
        elif partition in state.seen or any(each.stream == successor for each in entry.causes):
            del self._successors[stream], self._predecessors[successor], self._replaced[stream]
            self._incarnations[entry.source, entry.topic] = stream
            state.awaits_former = False
        elif entry.sequence > cause.sequence:
            self._predecessors[successor] = cause._replace(sequence=entry.sequence)

    def _add_to_held(self, held: HeldRecords, entry: Entry) -> bool:
        """Keep a further record of a waiting stream; return whether it is now the first."""
        if held.skipped is None and entry.sequence > held.entries[-1].sequence:
            self._hold(held, entry)
        return False

    def _hold(self, held: HeldRecords, entry: Entry) -> None:
        limits = self._limits
        if held.entries and (
            held.size >= limits.stream_bytes or self._held_size >= limits.held_bytes
        ):
            held.skipped = entry.offset
        else:
            held.entries.append(entry)
            held.size += entry.size
            self._held_size += entry.size

    def _is_due(self, partition: ReadState, entry: Entry) -> bool:
        # A stream is logged in order, so earlier records that are absent will not appear.
        if entry.stream > 0 and self.delivered.get(entry.stream, 0) < entry.sequence - 1:
            self._count_gap(partition, entry)
        self.delivered[entry.stream] = entry.sequence - 1
        if self._held and waits_in_series(entry, partition, self._held.values()):
            return False
        causes = entry.causes
        if causes and entry.stamp < self._since and not self.agreed:
            self._has_slow_clock = True
        if causes and entry.correction_ns:
            causes = in_record_time(causes, entry.stamp, entry.correction_ns)
        if entry.stream in self._predecessors:
            causes += (self._predecessors[entry.stream],)
        if causes and not self._ready(causes, entry.offset < partition.overdue):
            return False
        return entry.sequence > 1 or not self._overtakes(entry)

    def _count_gap(self, partition: ReadState, entry: Entry) -> None:
        """Count the absent predecessors of a record, unless deletion or the start explains them."""
        stream = entry.stream
        last = self.delivered.get(stream, 0)
        partitions = partition.siblings if entry.spread else [partition]
        if entry.spread and self._is_trimmed(partitions, entry.stamp - entry.spread.pause_ns):
            return
        if stream in self._offsets or (
            self._since == -inf and (last or not any(each.start for each in partitions))
        ):
            gap = max(0, entry.sequence - 1 - max(last, self._waived.get(stream, 0)))
            gap = without_corrupt(gap, partitions)
            for each in partitions:
                explained = min(gap, each.absent)
                each.absent -= explained
                gap -= explained
            self.lost += gap

    def _overtakes(self, first: Entry) -> bool:
        """Whether an older record waits that may be of this source's previous incarnation.

        In a total order, a record without causes begins an incarnation of the whole group.
        """
        begins_group = self.agreed and not first.causes
        return first.stream not in self._skewed and any(
            older.source == first.source
            or (begins_group and all(each.stream != first.stream for each in older.causes))
            for held in self._held.values()
            if (older := held.entries[0]).stamp < first.stamp
        )

    def _live_causes(self, causes: tuple[Cause, ...], stamp: int) -> tuple[Cause, ...]:
        by_ns = self._correction_ns
        return in_record_time(causes, stamp + by_ns, by_ns) if by_ns else causes

    def _ready(self, causes: Sequence[Cause], overdue: bool) -> bool:
        for cause in causes:
            last = self.delivered.get(cause.stream, 0)
            if last >= cause.sequence or not self._reads(cause):
                continue
            stream, sequence, topic, stamp = cause
            logged = self.logged.get(stream, 0)
            if logged > last:
                return False
            waived = self._waived.get(stream, 0)
            if stamp < self._since and not logged:
                self._presume(cause)
            elif sequence > waived:
                if not overdue and not self._is_gone(cause):
                    return False
                if overdue and self._is_being_uploaded(cause):
                    self._at_gap = True
                    return False
                self._waived[stream] = sequence
                # Of an unknown stream, retention may have deleted the rest before reading began.
                if not self._precedes_start(cause):
                    home = self.homes.get(covering_alias(topic))
                    missing = sequence - max(last, waived) if last else 1
                    self.lost += without_corrupt(missing, home.siblings if home else [])
        return True

    def _presume(self, cause: Cause) -> None:
        self.resume(cause.stream, cause.sequence, cause.topic)
        self._presumed[cause.stream] = cause.sequence

    def _is_being_uploaded(self, cause: Cause) -> bool:
        """Whether the samples before a cause were still arriving during its timeout.

        That includes the streams which its writer's spool uploads first on the same topic.
        """
        for key in cause.stream, cause.topic:
            if (last := self._appended.get(key)) is not None and last[1] >= last[0].overdue:
                self._appended[cause.topic] = last
                return True
        return False

    def _precedes_start(self, cause: Cause) -> bool:
        """Whether an absent cause was deleted or consumed before this reader began."""
        home = self.homes.get(covering_alias(cause.topic))
        if home is None or cause.stream in self.delivered:
            return False
        return self._is_trimmed(home.siblings, cause.stamp)

    def _is_trimmed(self, partitions: Iterable[ReadState], stamp: int) -> bool:
        return any(
            stamp < self._old if each.first_stamp is None else stamp <= each.first_stamp
            for each in partitions
            if each.partial
        )

    def _is_gone(self, cause: Cause) -> bool:
        """Whether the history explains the absence of a cause, which then needs no timeout.

        Age alone is not enough: after an outage, its writer may be about to append it.
        """
        home = self.homes.get(covering_alias(cause.topic))
        if home is None or cause.stamp >= self._old or not has_scanned_history(home):
            return False
        replaced = self._replaced.get(cause.stream, cause.stamp)
        return cause.stamp < replaced or self._precedes_start(cause)

    def _release(self, entry: Entry) -> None:
        stream = entry.stream
        sequence = entry.sequence
        self.delivered[stream] = sequence
        self._offsets[stream] = entry.offset
        entry.lost_so_far = self.lost
        if self._waived and entry.causes:
            self._record_orphan(entry)
        if self._predecessors:
            self._predecessors.pop(stream, None)
        overtaken = self.agreed and stream > 0 and self._follow_latest(entry)
        if overtaken or (self._waived and sequence <= self._waived.get(stream, 0)):
            self._report_disorder(entry)
        waiting = self._live.get(stream)
        while waiting and waiting[0].sequence <= sequence:
            live = waiting.popleft()
            self._live_size -= live.size
            if live.sequence == sequence:
                entry.sample = live.sample
        self._out.append(entry)
        self._size -= entry.size

    def _report_disorder(self, entry: Entry) -> None:
        """Account for an entry that is about to be released, perhaps in the wrong place."""
        self.out_of_order += 1

    def _record_orphan(self, effect: Entry) -> None:
        for stream, sequence, _, _ in effect.causes:
            if self.delivered.get(stream, 0) < sequence <= self._waived.get(stream, 0):
                self._orphans.setdefault((stream, sequence), (effect.stream, effect.sequence))
                trim(self._orphans, ORPHANS_MAX)

    def _follow_latest(self, entry: Entry) -> bool:
        """Make an entry the last one released; return whether it belongs before the previous one.

        No sample waits for those of a group that has since started afresh, or for a cause that
        timed out before the reader's position.
        """
        stream, sequence, stamp, correction_ns = self._latest
        self._latest = entry.stream, entry.sequence, entry.stamp, entry.correction_ns
        return (
            entry.stamp < stamp - OVERTAKEN_NS
            and entry.stamp - entry.correction_ns < stamp - correction_ns - OVERTAKEN_NS
            and entry.stream != stream
            and all(each.stream != stream or each.sequence < sequence for each in entry.causes)
        )

    def _release_held(self) -> None:
        progress = True
        while progress and self._held:
            progress = self._at_gap = False
            for topic, streams in list(self._waiting.items()):
                progress |= self._release_by_time(streams)
                if not streams:
                    del self._waiting[topic]
            for held in [each for key, each in self._held.items() if isinstance(key, int)]:
                entries = held.entries
                while entries and self._has_capacity() and self._is_due(held.partition, entries[0]):
                    causes = entries[0].causes
                    progress = True
                    self._release_first(held)
                    while (
                        entries
                        and entries[0].causes is causes
                        and series_of(entries[0].stream, causes) is None
                        and entries[0].sequence == self.delivered[entries[0].stream] + 1
                        and self._has_capacity()
                    ):
                        self._release_first(held)

    def _release_by_time(self, streams: dict[int, SpreadStream]) -> bool:
        """Release a topic's held records up to the oldest gap; return whether any advanced."""
        heads = [(it.first.entries[0].stamp, stream) for stream, it in streams.items() if it.held]
        heapify(heads)
        blocked = []
        progress = False
        homes = dict.fromkeys(it.partitions[0] for it in streams.values())
        rescanning = [each for home in homes for each in home.siblings if each.rescans]
        while heads and self._has_capacity():
            state = streams[stream := heads[0][1]]
            entry = (held := state.first).entries[0]
            partition = held.partition
            last = self.delivered.get(stream, 0)
            if entry.sequence <= last:  # delivered live meanwhile
                self._pop(held, state)
            elif is_ahead(entry, partition, rescanning) or not self._passes_gap(state, last):
                self._at_gap = True
                break
            elif self._is_due(partition, entry):
                self._release_first(held, state)
            elif self.delivered.get(stream, 0) == last:  # no gap has closed that others wait for
                blocked.append(heappop(heads))
                continue
            progress = True
            if state.held:
                heapreplace(heads, (state.first.entries[0].stamp, stream))
            else:
                heappop(heads)
            if not held.entries and partition.rescans and partition not in rescanning:
                rescanning.append(partition)
            while blocked:
                heappush(heads, blocked.pop())
        for stream in [each for each, state in streams.items() if not state.held]:
            del streams[stream]
        return progress

    def _passes_gap(self, state: SpreadStream, last: int) -> bool:
        """Whether nothing that belongs before a stream's first held record is worth waiting for."""
        partition = state.first.partition
        entry = state.first.entries[0]
        overdue = entry.offset < partition.overdue
        if state.awaits_former:
            in_history = entry.offset < partition.history and has_scanned_history(partition)
            if not (state.is_everywhere or in_history or overdue):
                return False
            state.awaits_former = False
        if entry.sequence == last + 1:
            return True
        if state.refetches(last):
            return False
        if not state.lacks_predecessors(entry):
            abandons = entry.sequence - 1 > state.settled
            timeout_began = self._probes.latest_at - self._limits.cause_timeout_ns
            if abandons and not (
                (overdue and state.seen_live_at <= timeout_began)
                or (
                    entry.stream in self._replaced
                    and entry.stamp < min(self._old, self._replaced[entry.stream])
                    and has_scanned_history(partition)
                )
            ):
                return False
            state.skip(last + 1, entry.sequence - 1, abandons=abandons)
        return True

    def _release_first(self, held: HeldRecords, state: SpreadStream | None = None) -> None:
        self._release(entry := self._pop(held, state))
        if state is not None and entry.stream > 0:  # comparable with those of other streams
            self._offsets[entry.stream] = state.partitions[0].position

    def _pop(self, held: HeldRecords, state: SpreadStream | None) -> Entry:
        entry = held.entries.popleft()
        held.size -= entry.size
        self._held_size -= entry.size
        if not held.entries:
            if held.skipped is not None:
                self._rewind(held.partition)
            del self._held[(entry.stream, held.partition.plain) if state else entry.stream]
        if state is not None:
            state.popped()
        return entry

    def _rewind(self, partition: ReadState) -> None:
        partition.scanned = max(partition.scanned, partition.position)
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
        if not self._held or self._at_gap or not self._has_capacity():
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
                while waiting and self._has_capacity() and self._is_next(waiting[0]):
                    self.topics[stream] = waiting[0].topic
                    self._release(waiting[0])
                if not waiting:
                    del self._live[stream]
            self._release_held()

    def _fills_gap(self, live: Entry) -> bool:
        """Whether a live sample may precede logged ones, as when a partition is slow."""
        return live.stream in self._spread and live.stream not in self._predecessors

    def _is_next(self, entry: Entry) -> bool:
        stream = entry.stream
        last = self.delivered.get(stream, 0)
        logged = 0 if self._fills_gap(entry) else self.logged.get(stream, 0)
        if entry.sequence != last + 1 or max(logged, self._waived.get(stream, 0)) > last:
            return False
        # Only the log shows where the previous incarnation of a restarted writer ended.
        if (
            not last
            and self._incarnations.setdefault((entry.source, entry.topic), stream) != stream
            and self._follows_former(entry)
        ):
            return False
        causes = self._live_causes(entry.causes, entry.stamp)
        return self._ready(causes, _NOT_OVERDUE) and (last > 0 or not self._overtakes(entry))
