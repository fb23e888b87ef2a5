"""The replay order as a reader's `Merge` gives it in one task: the reference of `queries.order`.

It expects logs that were neither recreated nor truncated.
"""

from collections.abc import Iterable, Iterator
from itertools import pairwise, repeat

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.kernels.columns import I64, integers, whole
from orderwire.records.entries import Entry, MergeLimits, ReadState
from orderwire.records.merge import Merge
from orderwire.records.records import Cause, StreamSpread

RECORD_KEY = ("offset", "partition", "topic", "stream", "sequence")
"""Identifies a record, also after its topic was recreated. A plain record's stream is 0."""
_FETCH_ROWS_MAX = 8_192
_QUEUED_ROWS = 500_000
"""Divided among the partitions."""
_UNLIMITED = 2**62


def _ranks(column: pa.ChunkedArray) -> I64:
    """Number the distinct values of a column in ascending order."""
    ranks: I64 = pc.index_in(column, pc.unique(column).sort()).to_numpy().astype(np.int64)
    return ranks


def _run_starts(values: I64) -> I64:
    return np.flatnonzero(np.append(True, values[1:] != values[:-1]))


class _Numbers:
    """Adjusts sequence numbers so that a `Merge` never waits for a row that is absent."""

    def __init__(self, stream: I64, sequence: I64, partition: I64) -> None:
        self._streams, which = np.unique(stream, return_inverse=True)
        self._last = np.zeros(len(self._streams), np.int64)
        np.maximum.at(self._last, which, sequence)
        self._spread = np.zeros(len(self._streams), np.bool_)
        self._spread[which[(partition != 0) & (stream != 0)]] = True
        self.is_spread = self._spread[which]
        """Whether each row's stream spans partitions. It is then renumbered without gaps."""
        self._used = np.unique(sequence[self.is_spread])
        self._keys = np.unique(self._key(which[self.is_spread], sequence[self.is_spread]))

    def _key(self, which: I64, sequence: I64) -> I64:
        keys: I64 = which * (len(self._used) + 1) + np.searchsorted(self._used, sequence, "right")
        return keys

    def of(self, stream: I64, sequence: I64) -> I64:
        """Return the numbers to use for rows or causes; 0 for a stream without rows."""
        which = np.searchsorted(self._streams, stream) % len(self._streams)
        known = self._streams[which] == stream
        numbers: I64 = np.minimum(sequence, self._last[which] * known)
        spread = np.flatnonzero(known & self._spread[which])
        low, high = (self._key(which[spread], each[spread]) for each in (0 * sequence, sequence))
        numbers[spread] = np.searchsorted(self._keys, high, "right") - np.searchsorted(
            self._keys, low, "right"
        )
        return numbers


class _Replay:
    """Feeds the rows to a reader's `Merge`, partition by partition."""

    def __init__(self, table: pa.Table) -> None:
        self._topic, self._source = _ranks(table["stream_topic"]), _ranks(table["source"])
        self._stream, self._sequence = integers(table, "stream"), integers(table, "sequence")
        self._offset, self._stamp = integers(table, "offset"), integers(table, "stamp")
        self._causes, partition = whole(table, "causes"), integers(table, "partition")
        self._numbers = _Numbers(self._stream, self._sequence, partition)
        limits = MergeLimits(stream_bytes=_UNLIMITED, held_bytes=_UNLIMITED)
        self._merge = Merge(lambda _: True, limits)
        log = _ranks(table["topic"])
        order = np.lexsort((self._offset, key := log << 32 | partition))
        homes: dict[int, ReadState] = {}
        self._rows: dict[ReadState, I64] = {}
        for rows in np.split(order, _run_starts(key[order])[1:]):
            added = self._merge.add_partition(0, len(rows), homes.get(log[rows[0]]))
            homes.setdefault(log[rows[0]], added)
            self._rows[added] = rows

    def positions(self) -> I64:
        """Return each row's position, or -1 for a duplicate."""
        merge, positions, released = self._merge, np.full(len(self._stream), -1), 0
        count = min(_FETCH_ROWS_MAX, _QUEUED_ROWS // len(self._rows) + 1)
        finished = False
        while not finished:
            finished = all(each.position == each.end for each in self._rows)
            for each in self._rows:
                if finished:
                    each.overdue = each.end  # releases the records whose causes form a cycle
                elif not each.queue and each.fetched < each.end:
                    each.extend(self._entries(each, count), min(each.end, each.fetched + count))
            rows = [entry.sample for entry in merge.take(_UNLIMITED, _UNLIMITED)]
            positions[rows] = np.arange(released, released + len(rows))
            released += len(rows)
        assert not merge.blocked
        return positions

    def _entries(self, partition: ReadState, count: int) -> list[Entry]:
        start = partition.fetched
        rows = self._rows[partition][start : start + count]
        lists = self._causes.take(rows)
        stream, sequence = (each.to_numpy() for each in lists.flatten().flatten())
        fields = zip(
            stream.tolist(), self._numbers.of(stream, sequence).tolist(), repeat(""), repeat(0)
        )
        causes = tuple(map(tuple.__new__, repeat(Cause), fields))
        plain = (stream := self._stream[rows]) == 0
        columns = (
            np.where(plain, partition.plain, stream),
            np.where(plain, self._offset[rows] + 1, self._numbers.of(stream, self._sequence[rows])),
            *(self._topic[rows], self._source[rows], self._stamp[rows]),
        )
        spread = None, StreamSpread(0, 0, len(partition.siblings), 0)
        return list(
            map(
                Entry,
                *(column.tolist() for column in columns),
                [causes[low:high] for low, high in pairwise(lists.offsets.to_pylist())],
                repeat(1),
                range(start, start + len(rows)),
                rows.tolist(),
                map(spread.__getitem__, self._numbers.is_spread[rows].tolist()),
            )
        )


def replay_positions(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Return `RECORD_KEY` and `position` of the records that a replaying reader delivers."""
    if not (received := [batch for batch in batches if len(batch)]):
        return
    table = pa.Table.from_batches(received)
    positions = _Replay(table).positions()
    keys = table.select(RECORD_KEY).append_column("position", pa.array(positions))
    for batch in keys.to_batches():
        yield batch.filter(pc.field("position") >= 0)
