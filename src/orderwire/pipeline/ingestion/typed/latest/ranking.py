"""The task that ranks a batch, and finds the last record of each key.

A plain record's rank follows from its partition alone. A persistent record can wait for a cause in
a later batch, so the most recent ones stay open and are merged again together with the next batch.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base import NS_PER_MS
from orderwire.base.tabular.arrays import I64, integers, whole
from orderwire.base.tabular.locations import Location
from orderwire.pipeline.decoding.encodings.keys import KEY_COLUMNS, identities
from orderwire.pipeline.decoding.kinds import RECORD_METADATA
from orderwire.pipeline.decoding.name_columns import header_arrays
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.decoding.source_columns import has_replay_mark
from orderwire.pipeline.ingestion.typed.latest.merging import delivery_order
from orderwire.pipeline.journal.key_order import INDEX, RANK, WINDOW, KeyOrder
from orderwire.pipeline.log.order_columns import order_columns
from orderwire.pipeline.log.trimmed_headers import REST
from orderwire.pipeline.storage.parts import UPSERT_FILE_ROWS, PartWriter, dataset, file_batches
from orderwire.records.bridged import SUPERSEDED
from orderwire.records.past import STREAMS_MAX
from orderwire.records.records import HEADER

CANDIDATES = INDEX.append(pa.field("row", pa.int64()))
"""`row` counts through the staged files. It is -1 for a record of an earlier batch."""
_ROWS = WINDOW.append(CANDIDATES.field("row"))
_POSITION = ("partition", "offset")
_MILLISECONDS_MAX = 2**63 // NS_PER_MS - 1


class Ranked(NamedTuple):
    """The report of a `Ranking` task."""

    candidates: dict[str, int]
    window: dict[str, int]
    scan_stamps: dict[int, int]
    awaited: dict[int, int]
    late: int


@dataclass(frozen=True)
class Ranking:
    """Writes the last record of each key among a batch and the open records, and the window."""

    folder: Location
    state: KeyOrder
    window: Sequence[str]
    schema: pa.Schema
    staged: Sequence[str]
    dead: Sequence[str]
    """Dead letters have no effect on their key, but other records may follow them."""
    retried: bool
    """The staged records were dead letters."""
    gone: Collection[tuple[int, int]]
    """Partitions and offsets that the log no longer has, unless they are staged."""
    open_rows: int
    context_rows: int
    """Final records that are kept, so that the first open ones merge as they did before."""

    def __call__(self, _: object) -> Ranked:
        """Rank the records."""
        state = self.state
        batch = self._batch()
        is_new = integers(batch, "offset") >= _looked_up(state.ends, batch["partition"], default=0)
        is_new &= not self.retried
        new = _scanned(batch.filter(is_new), state.scan_stamps, state.generation)
        window, retried = self._window(batch.filter(~is_new))
        new = _with(new, late=integers(new, "sequence") <= _looked_up(state.awaited, new["stream"]))
        stamps = state.scan_stamps | _highest(new["partition"], new["scan_stamp"])
        rows = pa.concat_tables([window, new])
        if not pc.any(pc.not_equal(rows["stream"], 0)).as_py():
            rows = _with(_sorted(rows, RANK), open=np.zeros(len(rows), bool))
            candidates = self._candidates(retried, rows)
            return Ranked(candidates, window={}, scan_stamps=stamps, awaited={}, late=0)
        rows = _replayed(rows, len(state.ends))
        final = max(0, len(rows) - self.open_rows)
        was_open = rows["open"].to_numpy()
        rows = _with(rows, open=was_open & (np.arange(len(rows)) >= final))
        late = rows.filter(pc.field("late") & (pc.field("row") >= 0))
        return Ranked(
            self._candidates(retried, rows.filter(was_open)),
            self._write(_trimmed(rows, final - self.context_rows, self.context_rows), WINDOW),
            stamps,
            _awaited(state.awaited, rows.slice(0, final), pc.unique(rows["stream_topic"])),
            len(late),
        )

    def _batch(self) -> pa.Table:
        """Return the staged records and dead letters, by partition and offset."""
        parts = [_ROWS.empty_table()]
        count = 0
        wanted = {*RECORD_METADATA.names, *KEY_COLUMNS} - {"_raw"}
        for file in self.staged:
            rows = dataset([file], self.schema).to_table([*wanted & {*self.schema.names}])
            parts.append(_records(rows, identities(rows), count + np.arange(len(rows))))
            count += len(rows)
        names = ("timestamp_ms", "headers", *_POSITION)
        for read in (batch for file in self.dead for batch in file_batches(file, RECORD)):
            order = order_columns(read["topic"], read["partition"], read["headers"])
            none = pa.nulls(len(read))
            rows = pa.table({f"_{name}": read[name] for name in names} | order | {"_key": none})
            parts.append(_records(rows, none, np.full(len(read), -1)))
        return _sorted(pa.concat_tables(parts), _POSITION)

    def _window(self, again: pa.Table) -> tuple[pa.Table, pa.Table]:
        """Put records that were decoded again into the window; also return the older ones."""
        rows = dataset(self.window, WINDOW).to_table()
        rows = rows.append_column("row", [np.full(len(rows), -1)])
        again = again.filter(pc.field("row") >= 0)
        if not len(again) and not self.gone:
            return rows, again
        found = dict(zip(_positions(again), range(len(again)), strict=True))
        sources: list[int | None] = list(range(len(rows)))
        for at, (position, is_open) in enumerate(
            zip(_positions(rows), rows["open"].to_pylist(), strict=True)
        ):
            if is_open and position in found:
                sources[at] = len(rows) + found.pop(position)
            elif position[:2] in self.gone:
                sources[at] = None
        taken = pa.concat_tables([rows, again]).take(pa.array(sources, pa.int64()))
        rows = _with(
            rows, key=taken["key"], identity=taken["identity"], row=taken["row"].fill_null(-1)
        )
        older = _scanned(
            again.take(pa.array(found.values(), pa.int64())), {}, self.state.generation
        )
        flags = np.ones(len(older), bool)
        return rows, _with(_sorted(older, RANK), late=flags, open=~flags)

    def _candidates(self, *ordered: pa.Table) -> dict[str, int]:
        rows = pa.concat_tables(ordered).select(CANDIDATES.names).filter(pc.field("key").is_valid())
        same = pa.table(
            [pc.coalesce(rows["identity"], rows["key"]), np.arange(len(rows))], ["k", "a"]
        )
        last = same.group_by("k", use_threads=False).aggregate([("a", "max")])["a_max"]
        return self._write(rows.take(last.sort()), CANDIDATES)

    def _write(self, rows: pa.Table, schema: pa.Schema) -> dict[str, int]:
        writer = PartWriter(self.folder, UPSERT_FILE_ROWS)
        writer.write(rows.select(schema.names))
        return writer.close()


def _records(rows: pa.Table, identity: pa.Array, numbers: I64) -> pa.Table:
    """Describe rows that have a table's metadata columns."""
    time_ms = rows["_timestamp_ms"].fill_null(-1).to_numpy().clip(-1, _MILLISECONDS_MAX)
    plain = {
        "stream": 0,
        "sequence": 0,
        "stamp": (time_ms + 1) * NS_PER_MS - 1,
        "stream_topic": "",
        "source": "",
    }
    persistent = rows["_causes"].is_valid()
    columns = {
        name: pc.if_else(persistent, rows["_stamp_ns" if name == "stamp" else f"_{name}"], value)
        for name, value in plain.items()
    }
    columns |= {name: rows[f"_{name}"] for name in ("key", "causes", *_POSITION)}
    records = pa.record_batch({"headers": whole(rows, "_headers")})
    # Like a dead letter, a superseded value has no effect on its key.
    columns["key"] = pc.if_else(has_replay_mark(records, [SUPERSEDED]), None, columns["key"])
    columns["spread"] = _is_spread(records) & persistent.to_numpy()
    columns |= {"identity": identity, "row": numbers, "open": np.ones(len(rows), bool)}
    return pa.table([columns.get(name, pa.nulls(len(rows))) for name in _ROWS.names], _ROWS)


def _is_spread(records: pa.RecordBatch) -> np.ndarray:
    """Return which records have a header of version 2, whether whole or trimmed."""
    is_spread = np.zeros(len(records), bool)
    for name in (REST, HEADER):
        at, headers = header_arrays(records, name)
        is_spread[at.to_numpy()] = pc.starts_with(headers, "[2").to_numpy(zero_copy_only=False)
    return is_spread


def _scanned(rows: pa.Table, stamps: dict[int, int], generation: int) -> pa.Table:
    """Rank records that are sorted by partition and offset, as if none of them waited."""
    partition = integers(rows, "partition")
    scan = np.maximum(integers(rows, "stamp"), _looked_up(stamps, rows["partition"]))
    for start, end in pairwise([*_starts(partition), len(rows)]):
        np.maximum.accumulate(scan[start:end], out=scan[start:end])
    rank = np.full(len(rows), generation), scan, partition, rows["offset"], np.zeros_like(scan)
    return _with(rows, scan_stamp=scan, **dict(zip(RANK, rank, strict=True)))


def _replayed(rows: pa.Table, partitions: int) -> pa.Table:
    """Sort records as a reader delivers them, without duplicates, and rank the open ones."""
    rows = _sorted(rows, _POSITION)
    rows = rows.take(delivery_order(rows, max(partitions, rows["partition"][-1].as_py() + 1)))
    is_open = rows["open"].to_numpy()
    own = ("generation", "scan_stamp", *_POSITION)
    scans = [*(integers(rows, name) for name in own), np.zeros(len(rows), np.int64)]
    ranks = np.where(is_open, scans, [integers(rows, name) for name in RANK])
    order = np.lexsort(ranks[::-1])
    base = order[np.maximum.accumulate(np.argsort(order))]
    ranks = ranks[:, base]
    ranks[-1] += np.arange(len(rows)) - base
    kept = [integers(rows, name) for name in RANK]
    return _with(rows, **dict(zip(RANK, np.where(is_open, ranks, kept), strict=True)))


def _trimmed(rows: pa.Table, count: int, streams_max: int) -> pa.Table:
    """Drop the first records. Keep each stream's last per partition, to reveal duplicates."""
    count = max(0, count)
    old = rows.slice(0, count)
    groups = old.select(["stream", "partition"]).append_column("at", [np.arange(count)])
    last = groups.group_by(["stream", "partition"], use_threads=False).aggregate([("at", "max")])
    kept = old.take(last["at_max"].sort()[-streams_max:])
    return pa.concat_tables([_with(kept, causes=pa.nulls(len(kept))), rows.slice(count)])


def _awaited(before: dict[int, int], final: pa.Table, topics: pa.Array) -> dict[int, int]:
    """Add the records that have a final rank, and their causes in these topics."""
    causes = pa.Table.from_struct_array(pc.list_flatten(final["causes"]))
    awaited = dict(before)
    for rows in causes.filter(pc.field("topic").isin(topics)), final:
        for stream, sequence in _highest(rows["stream"], rows["sequence"]).items():
            if sequence > awaited.get(stream, 0):
                awaited.pop(stream, None)
                awaited[stream] = sequence
    return dict(list(awaited.items())[-STREAMS_MAX:])


def _with(rows: pa.Table, **columns: object) -> pa.Table:
    return pa.table([columns.get(name, rows[name]) for name in rows.schema.names], rows.schema)


def _sorted(rows: pa.Table, names: Sequence[str]) -> pa.Table:
    return rows.sort_by([(name, "ascending") for name in names])


def _starts(values: I64) -> I64:
    return np.flatnonzero(np.diff(values, prepend=-1))


def _positions(rows: pa.Table) -> "zip[tuple[int, ...]]":
    """Return the partition, the offset and the timestamp that identify each record.

    The timestamp distinguishes the records of a topic that was recreated.
    """
    return zip(*(rows[name].to_pylist() for name in (*_POSITION, "stamp")), strict=True)


def _looked_up(values: dict[int, int], keys: pa.ChunkedArray, default: int = -(2**63)) -> I64:
    found = pc.index_in(keys, pa.array(values, pa.int64())).fill_null(len(values))
    result: I64 = np.array([*values.values(), default], np.int64)[found.to_numpy()]
    return result


def _highest(keys: pa.ChunkedArray, values: pa.ChunkedArray) -> dict[int, int]:
    found = (
        pa.table([keys, values], ["k", "v"])
        .group_by("k", use_threads=False)
        .aggregate([("v", "max")])
    )
    return dict(zip(found["k"].to_pylist(), found["v_max"].to_pylist(), strict=True))
