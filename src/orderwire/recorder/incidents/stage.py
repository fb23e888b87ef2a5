"""Keeps the records of a window on disk, and returns them in replay order."""

import heapq
import sqlite3
from collections.abc import Iterable, Iterator
from itertools import count

import msgspec

from orderwire.base import Instant
from orderwire.messaging.samples import Sample
from orderwire.pipeline.log.offsets import TopicPartition
from orderwire.recorder.incidents.presence import LatchHolder
from orderwire.records.bags.transforms import child_frames
from orderwire.records.bridged import number_of
from orderwire.records.entries import Entry, MergeLimits, ReadState
from orderwire.records.merge import Merge
from orderwire.records.records import PARTITION, Cause
from orderwire.records.schemas import Schema

QUEUED_ENTRIES = 16_384
"""The partitions share this many entries in memory. Payloads are loaded one at a time."""
_BATCH_MIN = 16
_TABLES = """
PRAGMA journal_mode = OFF;
CREATE TABLE samples (data BLOB);
CREATE TABLE entries (part INT, position INT, data BLOB, PRIMARY KEY (part, position))
WITHOUT ROWID;
CREATE TABLE timed (time INT, stream INT, sequence INT, data BLOB, UNIQUE (time, stream, sequence));
CREATE TABLE latched (
    topic TEXT, writer TEXT, slot BLOB, time INT, sequence INT, data BLOB,
    UNIQUE (topic, writer, slot)
);
CREATE INDEX histories ON latched (topic, writer, time, sequence);
"""
_KEEP_LAST = """
INSERT INTO latched VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (topic, writer, slot)
DO UPDATE SET time = excluded.time, sequence = excluded.sequence, data = excluded.data
WHERE (excluded.time, excluded.sequence) > (time, sequence)
"""
_TRIM_HISTORY = """
DELETE FROM latched WHERE rowid IN (
    SELECT rowid FROM latched WHERE topic = ? AND writer = ?
    ORDER BY time DESC, sequence DESC LIMIT -1 OFFSET ?
)
"""
_NEWEST_FIRST = """
SELECT rowid, topic, writer, slot FROM latched WHERE data IS NOT NULL
ORDER BY time DESC, sequence DESC, rowid DESC
"""


class _Stored(msgspec.Struct, array_like=True, gc=False):
    topic: str
    data: bytes
    stamp: int
    key: bytes | None
    headers: dict[str, bytes]
    schema: int
    source: str
    number: int


_encode = msgspec.msgpack.Encoder().encode
_decode_entry = msgspec.msgpack.Decoder(Entry).decode
_decode_stored = msgspec.msgpack.Decoder(_Stored).decode


class Stage:
    """A temporary database, which disappears with the process. Methods raise `sqlite3.Error`."""

    def __init__(self, partitions: Iterable[TopicPartition]) -> None:
        self._numbers = {where: number for number, where in enumerate(sorted(partitions))}
        """The number of each partition in the database."""
        self._schema_numbers: dict[Schema | None, int] = {}
        self._schemas: dict[int, Schema | None] = {}
        self._firsts: dict[int, tuple[int, str]] = {}
        """Stream → its lowest sequence number here, and its topic."""
        self._lasts: dict[int, int] = {}
        """Stream → its highest sequence number here."""
        self._database = sqlite3.connect("")
        self._database.executescript(_TABLES)

    def close(self) -> None:
        """Delete the database."""
        self._database.close()

    def add(self, where: TopicPartition, entry: Entry) -> None:
        """Store a record. One without a sample only affects the order of the others."""
        row = None
        size = entry.size
        if (sample := entry.sample) is not None:
            data = self._pack(entry, sample)
            row = self._database.execute("INSERT INTO samples VALUES (?)", (data,)).lastrowid
            size -= len(sample.data)
        data = _encode(msgspec.structs.replace(entry, sample=row, size=size))
        self._database.execute(
            "INSERT INTO entries VALUES (?, ?, ?)", (self._numbers[where], entry.offset, data)
        )
        if (stream := entry.stream) > 0:
            first = entry.sequence, entry.topic
            self._firsts[stream] = min(first, self._firsts.get(stream, first))
            self._lasts[stream] = max(entry.sequence, self._lasts.get(stream, 0))

    def add_by_time(self, entry: Entry) -> None:
        """Store a record whose position in the log says nothing about its order."""
        if (sample := entry.sample) is not None:
            row = sample.stamp, entry.stream, entry.sequence, self._pack(entry, sample)
            self._database.execute("INSERT OR IGNORE INTO timed VALUES (?, ?, ?, ?)", row)

    def add_latched(self, entry: Entry, holder: LatchHolder) -> None:
        """Store a sample from before the window, unless later ones of its holder displace it.

        Transforms displace those with the same child frames, whatever the holder's depth is.
        """
        sample = entry.sample
        assert sample is not None
        frames = child_frames(sample.schema, sample.data)
        number = number_of(sample.headers) if holder.depth > 1 else None
        slot = _encode(number if frames is None else frames)  # a writer may send its history again
        data = self._pack(entry, sample) if sample.data else None  # which clears a retained value
        owner = sample.topic, holder.writer
        self._database.execute(_KEEP_LAST, (*owner, slot, sample.stamp, entry.sequence, data))
        if frames is None:
            self._database.execute(_TRIM_HISTORY, (*owner, holder.depth))

    def latched(self, start_ns: int) -> Iterator[Sample]:
        """Yield the stored samples from before the window, oldest first.

        They count as delivered in the nanoseconds before the window.
        """
        rows = list(self._latched_rows())
        for time_ns, row in enumerate(reversed(rows), start_ns - len(rows)):
            found = self._database.execute("SELECT data FROM latched WHERE rowid = ?", (row,))
            sample = self._unpack(found.fetchone()[0])
            yield msgspec.structs.replace(sample, delivered=Instant(time_ns))

    def _latched_rows(self) -> Iterator[int]:
        """Yield them newest first, except transforms whose writer has replaced all their frames."""
        replaced: dict[tuple[str, str], set[str]] = {}
        for row, topic, writer, slot in self._database.execute(_NEWEST_FIRST):
            if isinstance(frames := msgspec.msgpack.decode(slot), list):
                if (topic, writer) in replaced and replaced[topic, writer].issuperset(frames):
                    continue
                replaced.setdefault((topic, writer), set()).update(frames)
            yield row

    def samples(self) -> Iterator[Sample]:
        """Yield each sample once, with its record time and its number in its stream."""
        rows = self._database.execute("SELECT data FROM timed ORDER BY time, stream, sequence")
        timed = (self._unpack(data) for (data,) in rows)
        return heapq.merge(self._replayed_samples(), timed, key=lambda each: each.stamp)

    def _replayed_samples(self) -> Iterator[Sample]:
        query = "SELECT data FROM samples WHERE rowid = ?"
        for entry in self._replay():
            if entry.sample is not None:
                yield self._unpack(self._database.execute(query, (entry.sample,)).fetchone()[0])

    def _pack(self, entry: Entry, sample: Sample) -> bytes:
        schema = self._schema_numbers.setdefault(sample.schema, len(self._schema_numbers))
        self._schemas[schema] = sample.schema
        stored = _Stored(
            topic=sample.topic,
            data=sample.data,
            stamp=sample.stamp,
            key=sample.key,
            headers=dict(sample.headers),
            schema=schema,
            source=entry.source,
            number=entry.sequence if entry.stream > 0 else entry.offset,
        )
        return _encode(stored)

    def _unpack(self, data: bytes) -> Sample:
        stored = _decode_stored(data)
        stamp = Instant(stored.stamp)
        return Sample(
            topic=stored.topic,
            data=stored.data,
            source=stored.source,
            number=stored.number,
            stamp=stamp,
            arrived=stamp,
            delivered=stamp,
            key=stored.key,
            headers=stored.headers,
            replayed=True,
            schema=self._schemas[stored.schema],
        )

    def _replay(self) -> Iterator[Entry]:
        """Run a reader's merge. No record can arrive any more, so its timeouts pass at once."""
        limits = MergeLimits()
        merge = self._new_merge(limits)
        ends = {partition: partition.end for partition in merge.partitions}
        clock = count(0, limits.cause_timeout_ns)
        while True:
            for number, partition in enumerate(merge.partitions):
                partition.rewound = False
                if not partition.queue and partition.fetched < partition.end:
                    self._fill(number, partition)
            released = merge.take(QUEUED_ENTRIES, limits.held_bytes)
            yield from released
            if not released and all(each.position >= each.end for each in merge.partitions):
                if not merge.blocked:
                    return
                merge.probed(next(clock), ends)

    def _new_merge(self, limits: MergeLimits) -> Merge:
        merge = Merge(lambda cause: True, limits)
        query = "SELECT part, max(position) + 1 FROM entries GROUP BY part"
        ends = dict(self._database.execute(query))
        homes: dict[str, ReadState] = {}
        for where, number in self._numbers.items():
            home = homes.get(where.topic)
            partition = merge.add_partition(offset=0, end=ends.get(number, 0), home=home)
            if where.partition == PARTITION:
                homes[where.topic] = partition
        for stream, (first, topic) in self._firsts.items():
            merge.resume(stream, first - 1, topic)
        merge.attached = True
        return merge

    def _fill(self, number: int, partition: ReadState) -> None:
        rows = self._database.execute(
            "SELECT data FROM entries WHERE part = ? AND position >= ? ORDER BY position LIMIT ?",
            (number, partition.fetched, max(_BATCH_MIN, QUEUED_ENTRIES // len(self._numbers))),
        )
        entries = [_decode_entry(data) for (data,) in rows]
        for entry in entries:
            if entry.stream < 0:
                entry.stream = partition.plain
            if entry.causes:
                entry.causes = self._staged(entry.causes)
        partition.extend(entries, entries[-1].offset + 1)

    def _staged(self, causes: Iterable[Cause]) -> tuple[Cause, ...]:
        """Limit causes to the stored records, so that no record waits for any other."""
        return tuple(
            cause._replace(sequence=min(cause.sequence, self._lasts[cause.stream]))
            for cause in causes
            if cause.stream in self._lasts
        )
