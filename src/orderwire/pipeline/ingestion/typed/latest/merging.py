"""Passes records through a reader's `Merge`.

`replay_order` treats all records of a stream alike. A reader treats those from before the stream
was spread differently, which can decide between concurrent writes of a key.
"""

from itertools import pairwise, repeat

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.tabular.arrays import I64, integers, whole
from orderwire.pipeline.log.generations import changes, running_max
from orderwire.records.entries import Entry, MergeLimits, ReadState
from orderwire.records.merge import Merge
from orderwire.records.records import Cause, StreamSpread

_QUEUED_ROWS = 100_000
"""Divided among the partitions."""
_UNLIMITED = 2**62


def delivery_order(rows: pa.Table, partitions: int) -> I64:
    """Return the indexes of a topic's records as a replay delivers them, without duplicates.

    The rows have the columns of `WINDOW`, and are sorted by partition and offset.
    """
    fresh = _without_duplicates(rows)
    entries = _Entries(rows := rows.take(fresh), partitions)
    merge = Merge(lambda _: True, MergeLimits(stream_bytes=_UNLIMITED, held_bytes=_UNLIMITED))
    for start, end in pairwise(np.searchsorted(rows["partition"], range(partitions + 1)).tolist()):
        merge.add_partition(start, end, next(iter(merge.partitions), None))
    order: list[int] = []
    finished = False
    while not finished:
        finished = all(each.position == each.end for each in merge.partitions)
        for each in merge.partitions:
            if finished:
                each.overdue = each.end  # releases the records whose causes form a cycle
            elif not each.queue and each.fetched < each.end:
                end = min(each.end, each.fetched + _QUEUED_ROWS // partitions + 1)
                each.extend(entries.of(each, end), end)
        order += [entry.offset for entry in merge.take(_UNLIMITED, _UNLIMITED)]
    assert len(order) == len(rows)
    return fresh[order]


def _without_duplicates(rows: pa.Table) -> I64:
    """Keep the records that come after all earlier ones of their stream in their partition."""
    order = np.argsort(integers(rows, "stream"), kind="stable")
    stream, partition, sequence = (
        integers(rows, name)[order] for name in ("stream", "partition", "sequence")
    )
    begins = changes(stream, partition)
    fresh = begins | (stream == 0) | changes(running_max(sequence, begins))
    return np.sort(order[fresh])


class _Entries:
    """Numbers each stream's records without gaps, so that none waits for one that is absent."""

    def __init__(self, rows: pa.Table, partitions: int) -> None:
        self._rows, self._spreads = rows, (None, StreamSpread(0, 0, partitions, 0))
        self._causes = whole(rows, "causes").fill_null([])
        stream, sequence = integers(rows, "stream"), integers(rows, "sequence")
        self._streams, self._used = np.unique(stream), np.unique(sequence)
        self._keys = np.unique(self._key(stream, sequence))
        self._topic = pc.max(rows["stream_topic"]).as_py()

    def _key(self, stream: I64, sequence: I64) -> I64:
        group = np.searchsorted(self._streams, stream) * (len(self._used) + 1)
        return np.asarray(group + np.searchsorted(self._used, sequence, "right"))

    def _numbers(self, stream: I64, sequence: I64) -> I64:
        low, high = (
            np.searchsorted(self._keys, self._key(stream, each), "right")
            for each in (0 * sequence, sequence)
        )
        return np.asarray((high - low) * np.isin(stream, self._streams))

    def of(self, partition: ReadState, end: int) -> list[Entry]:
        """Return the partition's next entries. Their offsets are their indexes."""
        at = np.arange(start := partition.fetched, end)
        rows, lists = self._rows[start:end], self._causes.take(at)
        cited, sequence = (each.to_numpy() for each in lists.flatten().flatten()[:2])
        fields = (
            cited.tolist(),
            self._numbers(cited, sequence).tolist(),
            repeat(""),
            sequence.tolist(),
        )
        causes = tuple(map(tuple.__new__, repeat(Cause), zip(*fields, strict=False)))
        plain = (stream := integers(rows, "stream")) == 0
        stamp = integers(rows, "stamp").copy()
        if start == partition.start:  # as if it followed the records that are not among the rows
            stamp[0] = rows["scan_stamp"][0].as_py()
        return list(
            map(
                Entry,
                np.where(plain, partition.plain, stream).tolist(),
                np.where(plain, at + 2, self._numbers(stream, integers(rows, "sequence"))).tolist(),
                pc.if_else(plain, self._topic, rows["stream_topic"]).to_pylist(),
                rows["source"].to_pylist(),
                stamp.tolist(),
                [causes[low:high] for low, high in pairwise(lists.offsets.to_pylist())],
                repeat(1),
                at.tolist(),
                repeat(None),
                map(self._spreads.__getitem__, rows["spread"].to_pylist()),
            )
        )
