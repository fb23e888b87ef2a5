"""The executors' tasks for a batch of upserts."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding.encodings.keys import (
    KEY_COLUMNS,
    identities,
    is_untyped,
    legacy_identities,
)
from orderwire.pipeline.decoding.kinds import METADATA
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.ingestion.typed.rewrites import Rewrite, Rewritten, StoredFile
from orderwire.pipeline.log.offsets import OffsetRange
from orderwire.pipeline.log.shares import Share
from orderwire.pipeline.storage.parts import (
    UPSERT_FILE_ROWS,
    PartitionWriter,
    dataset,
    searched,
)

_POSITION = ["_partition", "_offset", "_timestamp_ms", "_tombstone"]
_DECODED = pa.schema([*METADATA, *((name, pa.string()) for name in KEY_COLUMNS)])


@dataclass(frozen=True)
class Upsert(Rewrite):
    """Keeps the last record of each key in a batch, and drops the stored rows of these keys."""

    topic: str
    batch: tuple[str, ...]
    """The files of the batch."""
    later: tuple[StoredFile, ...] = ()
    """Stored files whose rows may be later than the batch's."""
    chosen: Any = None
    """The numbers of the batch's rows that count, at most one per key. By default, all."""
    others: tuple["Upsert", ...] = ()
    """The same for the batch's further topics."""

    def __call__(self, files: Iterable[StoredFile]) -> Rewritten:
        """Rewrite the given files that belong to the batch or hold one of its keys."""
        writer = PartitionWriter(self.folder, self.partition_by, UPSERT_FILE_ROWS)
        report = Rewritten()
        kept = {}
        replacing = {}
        for part in (self, *self.others):
            records = part._records()
            replacing[part.topic] = _keys(records.filter(pc.field("replaces")))
            for number, file in enumerate(part.batch):
                kept[file] = records.filter(pc.field("file") == number)["keep"]
        stored = []
        for file, values in files:
            if file in kept:
                report.upserted += pc.sum(kept[file]).as_py()
                self._copy((file, values), kept[file], writer)
            else:
                stored.append((file, values))
        for each, (_, replaced) in zip(stored, self._stored(stored, replacing), strict=True):
            if pc.any(replaced).as_py():
                report.removed.append(each[0])
                self._copy(each, pc.invert(replaced), writer)
        report.added = writer.close()
        return report

    def _copy(self, file: StoredFile, keep: Any, writer: PartitionWriter) -> None:
        at = 0
        for batch in self.batches(*file):
            writer.write(pa.table(batch).filter(keep.slice(at, len(batch))))
            at += len(batch)

    def _stored(
        self, files: Iterable[StoredFile], keys: Mapping[str, pa.Table], *more: str
    ) -> Iterator[tuple[pa.Table, Any]]:
        """Yield each file's key and `more` columns, with a mask of the rows that `keys` has.

        `keys` has the wanted keys of each topic.
        """
        decoded = [name for name in KEY_COLUMNS if name in self.schema.names]
        columns = [*decoded, "_key", *more, "_topic"]
        tables = (dataset([file[0]], self.schema, dict([file])).to_table(columns) for file in files)
        return searched(tables, lambda rows: self._has_topic_key(rows, keys))

    def _has_topic_key(self, rows: pa.Table, keys: Mapping[str, pa.Table]) -> Any:
        found = np.zeros(len(rows), bool)
        numbered = pa.table({"topic": rows["_topic"], "row": np.arange(len(rows))})
        groups = numbered.group_by("topic", use_threads=False).aggregate([("row", "list")])
        for topic, numbers in zip(groups["topic"].to_pylist(), groups["row_list"], strict=True):
            if topic in keys:
                own = rows if len(groups) == 1 else rows.take(numbers.values)
                found[numbers.values.to_numpy()] = self._has_key(own, keys[topic])
        return pa.array(found)

    def _has_key(self, rows: pa.Table, keys: pa.Table) -> Any:
        same = pc.is_in(rows["_key"], keys["bytes"], skip_nulls=True)
        if any(name in rows.schema.names for name in KEY_COLUMNS):
            same = pc.or_(same, pc.is_in(identities(rows), keys["identity"], skip_nulls=True))
            if (untyped := is_untyped(rows)).true_count:
                texts = pa.chunked_array(
                    [*keys["full"].chunks, *keys["short"].chunks], "large_binary"
                )
                same = pc.or_(same, pc.and_(untyped, pc.is_in(legacy_identities(rows), texts)))
        return same

    def _records(self) -> pa.Table:
        """Return the keys, `file`, `keep` and `replaces` of the batch's rows."""
        names = [*KEY_COLUMNS, "_key", *_POSITION]
        parts = [dataset([file], _DECODED).to_table(names) for file in self.batch]
        batch = pa.concat_tables(parts)
        last = np.arange(len(batch)) if self.chosen is None else self.chosen
        if self.chosen is None or self.later:
            last = last[self._last(batch.take(last))]
        replaces = np.zeros(len(batch), bool)
        replaces[last] = True
        return (
            batch.append_column("replaces", [replaces])
            .append_column("keep", [replaces & ~batch["_tombstone"].to_numpy()])
            .append_column("file", [np.arange(len(parts)).repeat(list(map(len, parts)))])
        )

    def _last(self, batch: pa.Table) -> Any:
        """Return the records that no other one follows, by offset and then by timestamp."""
        keys = _keys(batch)
        stored = self._stored(self.later, {self.topic: keys}, *_POSITION)
        rows = pa.concat_tables(
            [batch, *(found.filter(same) for found, same in stored)], promote_options="default"
        )
        typed = keys["identity"].take(pc.index_in(legacy_identities(rows), keys["full"]))
        identity = pc.if_else(is_untyped(rows), typed, identities(rows))
        key = pc.coalesce(identity, rows["_key"].cast(pa.large_binary()))
        latest = rows = rows.append_column("key", key).append_column("row", [np.arange(len(rows))])
        for order, groups in (("_offset", ["key", "_partition"]), ("_timestamp_ms", ["key"])):
            grouped = latest.sort_by(order).group_by(groups, use_threads=False)
            latest = rows.take(grouped.aggregate([("row", "last")])["row_last"])
        return latest.filter(pc.field("row") < len(batch))["row"].to_numpy()


def _keys(rows: pa.Table) -> pa.Table:
    """Return the forms in which a stored row may have the keys of these records."""
    return pa.table(
        {
            "bytes": rows["_key"].cast(pa.large_binary()),
            "identity": identities(rows),
            "full": legacy_identities(rows),
            "short": legacy_identities(rows, defaults=False),
        }
    )


@dataclass(frozen=True)
class Reread:
    """Some records of a range that an earlier batch has read."""

    client: tuple[tuple[str, str], ...]
    span: OffsetRange
    offsets: frozenset[int]

    def records(self) -> Iterator[pa.RecordBatch]:
        """Yield the wanted records that the log still has."""
        for batch in Share(self.client, [self.span]).read(RECORD):
            yield batch.filter(pc.field("offset").isin(self.offsets))
