"""Simulates persistent topics: the real `Past` and `Merge`, with model writers and a model log."""

from collections import Counter, deque
from collections.abc import Callable
from copy import copy
from functools import partial

import msgspec

from orderwire.base import NS_PER_MS, stream
from orderwire.records.entries import Entry, MergeLimits, ReadState
from orderwire.records.marks import Needed
from orderwire.records.merge import Merge
from orderwire.records.past import STREAMS_MAX, Past
from orderwire.records.routing import Router
from orderwire.records.sightings import Sightings
from orderwire_lab.oracles.durability import violations
from orderwire_lab.sim.engine.world import ARRIVAL, COMMAND, World

TOPICS = ("a", "b", "c")
WRITING_MS = 600
RUN_MS = 6_000
BUFFER_MAX = 25
QUEUE_MAX = 8
LIMITS = MergeLimits(cause_timeout_ns=200 * NS_PER_MS, live_bytes=20, stream_bytes=4, held_bytes=12)
"""Small enough to be reached. Every entry has size 1."""


class DurabilityFaults(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What happens besides skewed clocks, uneven appends, and lost or reordered live samples."""

    writer_crashes: bool = False
    reader_crashes: bool = False
    outage: bool = False
    retention: bool = False
    partitions: int = 1
    """Topics grow from one partition to this many, which writers append to independently."""
    compaction: bool = False
    crowded: bool = False
    """A position has space only for the marks that it needs, as with many more writers."""


class _Writer:
    def __init__(self, skew_ns: int, past: Past) -> None:
        self.skew_ns = skew_ns
        self.past = past
        self.last: dict[str, Entry] = {}
        self.buffer: list[tuple[int, Entry]] = []
        """Entries not yet appended to the log, with their partitions."""
        self.lagged = False
        self.routers = {topic: Router(lambda key, _: key[0], 0) for topic in TOPICS}
        self.received: Counter[str] = Counter()
        self.known = 0
        """The true causal past, as a bit mask for the oracle."""


class _Reader:
    def __init__(self, topics: tuple[str, ...]) -> None:
        self.topics = topics
        self.merge: Merge | None = None
        self.queue: deque[Entry] = deque()
        self.consumed: list[int] = []
        self.deleted: set[int] = set()
        self.committed: dict[tuple[str, int], tuple[int, int, dict[int, int]]] = {}
        self.partitions: dict[tuple[str, int], ReadState] = {}
        self.bounds: dict[int, int] | None = None
        self.committed_count = 0
        self.sightings = Sightings()
        self.needed: dict[str, Needed] = {}


class DurabilityRun:
    """One seeded run with three writers, and three readers that join at different times."""

    def __init__(self, seed: int, faults: DurabilityFaults, merge: type[Merge] = Merge) -> None:
        self.seen: Counter[str] = Counter()
        """How often each hard case occurred."""
        self._random = stream(seed, "durability")
        self._faults = faults
        self._merge = merge
        self._world = World()
        self._log: dict[tuple[str, int], list[Entry]] = {(topic, 0): [] for topic in TOPICS}
        self._counts = dict.fromkeys(TOPICS, 1)
        self._compacted: set[int] = set()
        self._logged = 0
        self._low: Counter[tuple[str, int]] = Counter()
        self._predecessors: list[int] = []
        self._sent: dict[str, list[Entry]] = {name: [] for name in "xyz"}
        self._writers = {name: self._new_writer() for name in self._sent}
        self._readers = [_Reader(TOPICS), _Reader(TOPICS[:2]), _Reader(TOPICS)]

    def run(self) -> list[str]:
        """Run to the end and return the oracle's findings."""
        for name in self._writers:
            self._repeat(partial(self._write, name), 0, WRITING_MS, 8)
            self._repeat(partial(self._append, name), 0, RUN_MS, 80)
        for reader, start_ms in zip(self._readers, (0, 150, 550), strict=True):
            self._repeat(partial(self._read, reader), start_ms, RUN_MS, 8)
        self._world.run(RUN_MS * NS_PER_MS)
        found: list[str] = []
        for reader in self._readers:
            logged = {entry.sample for key in reader.partitions for entry in self._log[key]}
            retained = logged - reader.deleted - self._compacted
            found += violations(reader.consumed, retained, self._predecessors)
            self.seen["delivered but never logged"] += len(set(reader.consumed) - logged)
        return found

    def _repeat(self, act: Callable[[], None], start_ms: int, end_ms: int, gap_ms: int) -> None:
        while start_ms < end_ms:
            self._world.at(start_ms * NS_PER_MS, COMMAND, lambda *_: act())
            start_ms += self._random.randint(1, gap_ms)

    def _strikes(self, enabled: bool, probability: float) -> bool:
        early = self._world.now_ns < 2 * WRITING_MS * NS_PER_MS
        return enabled and early and self._random.random() < probability

    @property
    def _down(self) -> bool:
        return self._faults.outage and 200 <= self._world.now_ns // NS_PER_MS < 500

    def _new_writer(self) -> _Writer:
        # After deleted records, the order is guaranteed only for causes that are repeated.
        past = Past(STREAMS_MAX if self._faults.retention or self._faults.compaction else 0)
        return _Writer(self._random.randrange(500 * NS_PER_MS), past)

    def _write(self, name: str) -> None:
        rng = self._random
        if self._strikes(self._faults.writer_crashes, 0.01):
            self._writers[name] = self._new_writer()
        writer, peer = self._writers[name], rng.choice(list(self._sent))
        for entry in self._sent[peer][writer.received[peer] :]:
            writer.past.extend([entry])
            writer.known |= self._predecessors[entry.sample] | 1 << entry.sample
            writer.received[peer] += 1
        if len(writer.buffer) >= BUFFER_MAX:
            self.seen["backpressure"] += 1
            return
        topic, message = rng.choice(TOPICS), len(self._predecessors)
        last, stamp = writer.last.get(topic), self._world.now_ns + writer.skew_ns
        own, sequence = (last.stream, last.sequence + 1) if last else (message + 1, 1)
        entry = Entry(own, sequence, topic, name, stamp, writer.past.causes(own), 1, 0, message)
        writer.past.add(own, sequence, topic, stamp)
        writer.last[topic] = entry
        logged = copy(entry)
        writer.buffer.append((self._choose_partition(writer, logged), logged))
        self._sent[name].append(entry)
        self._predecessors.append(writer.known)
        writer.known |= 1 << message
        for reader in self._readers:
            if topic in reader.topics and rng.random() < 0.95:
                arrival = self._world.now_ns + rng.randrange(5 * NS_PER_MS)
                self._world.at(arrival, ARRIVAL, self._arrive, reader, copy(entry))

    def _choose_partition(self, writer: _Writer, entry: Entry) -> int:
        """Choose a partition. One writer avoids partition 1, as with few keys."""
        count = self._counts[entry.topic]
        if count < self._faults.partitions and self._random.random() < 0.05:
            self._log[entry.topic, count] = []
            count = self._counts[entry.topic] = count + 1
        numbers = [each for each in range(count) if each != 1 or entry.source != "z"]
        number = self._random.choice(numbers) if count > 1 else 0
        pending = (each.sequence for _, each in writer.buffer if each.stream == entry.stream)
        acknowledged = min(pending, default=entry.sequence) - 1
        router = writer.routers[entry.topic]
        router.partitions = count
        route = router.route(bytes([number]), 1, entry.stamp, entry.causes, acknowledged)
        entry.causes, entry.spread = route.causes, route.spread
        return number

    def _append(self, name: str) -> None:
        writer, rng = self._writers[name], self._random
        lagging = -1
        if self._faults.partitions > 1 and not writer.lagged:
            lagging = rng.randrange(self._faults.partitions)
        writer.lagged = lagging >= 0
        for number, entry in [] if self._down else list(writer.buffer):
            if number == lagging:
                continue
            writer.buffer.remove((number, entry))
            log = self._log[entry.topic, number]
            entry.offset = len(log)
            log.append(entry)
            self.seen["effect before cause"] += self._predecessors[entry.sample] & ~self._logged > 0
            self.seen["partitions"] += number > 0
            self._logged |= 1 << entry.sample
            if self._strikes(self._faults.retention, 0.01):
                self._low[entry.topic, number] = len(log)
            if self._strikes(self._faults.compaction, 0.5):
                self._compacted.add(rng.choice(log).sample)

    def _arrive(self, reader: _Reader, entry: Entry) -> None:
        if (merge := reader.merge) is not None:
            entry.offset = merge.low_water(reader.partitions[entry.topic, 0])
            entry.bounds = reader.bounds
            reader.sightings.live.add(entry.stream)
            if len(reader.queue) < QUEUE_MAX and merge.advance(
                entry.stream, entry.sequence, entry.causes, entry.offset
            ):
                reader.queue.append(entry)
                self.seen["live"] += 1
            else:
                merge.defer(entry, 0)

    def _attach(self, reader: _Reader, merge: Merge) -> None:
        for topic in reader.topics:
            marks = {}
            for key in ((topic, number) for number in range(self._counts[topic])):
                if key not in reader.partitions:
                    offset, _, found = reader.committed.get(key, (0, 0, {}))
                    home = reader.partitions.get((topic, 0))
                    reader.partitions[key] = merge.add_partition(offset, len(self._log[key]), home)
                    marks[reader.partitions[key]] = found
                    needed = reader.needed.get(topic, Needed())
                    reader.sightings.restore(reader.partitions[key], needed)
            merge.restore(marks, topic)
        merge.attached = True

    def _read(self, reader: _Reader) -> None:
        if self._strikes(self._faults.reader_crashes, 0.02):
            self.seen["resumed"] += bool(reader.committed_count)
            del reader.consumed[reader.committed_count :]
            reader.queue.clear()
            reader.merge, reader.partitions, reader.bounds = None, {}, None
            reader.sightings = Sightings()
        merge = reader.merge or self._merge(lambda cause: cause.topic in reader.topics, LIMITS)
        if reader.merge is None or merge.blocked or self._world.now_ns // NS_PER_MS % 10 == 0:
            self._attach(reader, merge)
        reader.merge = merge
        for key, partition in reader.partitions.items():
            self.seen["rewound"] += partition.rewound
            partition.rewound = False
            log, first = self._log[key], max(partition.fetched, self._low[key])
            if first > partition.fetched:
                self.seen["retention"] += 1
                reader.deleted.update(entry.sample for entry in log[partition.fetched : first])
                merge.truncate(partition, first)
            if first < len(log) and not self._down and merge.hungry:
                fetched = log[first : first + self._random.randrange(30)]
                kept = [copy(each) for each in fetched if each.sample not in self._compacted]
                self.seen["compaction"] += len(kept) < len(fetched)
                reader.sightings.add(partition, kept, first + len(fetched))
                partition.extend(kept, first + len(fetched))
        if merge.blocked:
            ends = {each: len(self._log[key]) for key, each in reader.partitions.items()}
            merge.probed(self._world.now_ns, None if self._down else ends)
        reader.bounds = merge.bounds()
        for entry in merge.take(QUEUE_MAX - len(reader.queue), QUEUE_MAX):
            entry.bounds = reader.bounds
            reader.queue.append(entry)
        for _ in range(min(len(reader.queue), self._random.randrange(2 * QUEUE_MAX))):
            reader.consumed.append(reader.queue.popleft().sample)
        if self._strikes(self._faults.reader_crashes and not self._down, 0.2):
            checkpoint = merge.checkpoint(reader.queue)
            reader.committed = {
                key: checkpoint.of(p, key[:1]) for key, p in reader.partitions.items()
            }
            reader.committed_count = len(reader.consumed)
            for topic in reader.topics if self._faults.crowded else ():
                self._keep_needed_marks(reader, topic)

    def _keep_needed_marks(self, reader: _Reader, topic: str) -> None:
        committed = {key: it for key, it in reader.committed.items() if key[0] == topic}
        offsets = {reader.partitions[key]: offset for key, (offset, _, _) in committed.items()}
        needed = reader.needed[topic] = reader.sightings.needed(committed[topic, 0][2], offsets)
        for _, _, marks in committed.values():
            for each in marks.keys() - {*needed.unlogged, *needed.ahead}:
                self.seen["forgotten"] += 1
                del marks[each]
