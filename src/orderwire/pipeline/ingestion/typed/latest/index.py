"""The task that compares a batch's candidates with the index of all keys."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.tabular.arrays import integers
from orderwire.base.tabular.locations import Location
from orderwire.pipeline.journal.key_order import INDEX, RANK
from orderwire.pipeline.storage.parts import UPSERT_FILE_ROWS, PartWriter, dataset, searched

FILE_ROWS = UPSERT_FILE_ROWS // 4
"""Smaller files of the index are merged."""


@dataclass
class Compared:
    """The task's report."""

    marks: Any
    """Three packed rows of a bit per candidate: the index has a later record of its key, the same
    record, or an earlier one."""
    removed: list[str] = field(default_factory=list)
    added: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class ComparisonTask:
    """Drops the entries that candidates replace. The candidates' files then join the index."""

    folder: Location
    candidates: Sequence[str]

    def __call__(self, files: Sequence[tuple[str, int]]) -> Compared:
        """Take files of the index with their numbers of rows."""
        candidates = dataset(self.candidates, INDEX).to_table().combine_chunks()
        marks = later, same, earlier = np.zeros((3, len(candidates)), bool)
        writer, removed = PartWriter(self.folder, UPSERT_FILE_ROWS), []
        merges = sum(count < FILE_ROWS for _, count in files) > 1

        def find(entries: pa.Table) -> Any:
            return pc.coalesce(
                *(
                    pc.index_in(entries[name], candidates[name], skip_nulls=True)
                    for name in ("identity", "key")
                )
            )

        tables = (dataset([file], INDEX).to_table() for file, _ in files)
        for (file, count), (entries, found) in zip(files, searched(tables, find), strict=True):
            hits, which = np.flatnonzero(found.is_valid()), found.drop_null().to_numpy()
            is_same, is_earlier = _compared(entries.take(hits), candidates.take(which))
            later[which[~is_same & ~is_earlier]] = same[which[is_same]] = True
            earlier[which[is_earlier]] = True
            keep = np.ones(len(entries), bool)
            keep[hits[is_same | is_earlier]] = False
            if not keep.all() or (merges and count < FILE_ROWS):
                removed.append(file)
                writer.write(entries.filter(keep))
        return Compared(np.packbits(marks, axis=1), removed, writer.close())


def _compared(entries: pa.Table, candidates: pa.Table) -> tuple[Any, Any]:
    """Return whether each entry is its candidate's record, and whether it precedes that."""

    def equal(*names: str) -> Any:
        return np.all([integers(entries, n) == integers(candidates, n) for n in names], axis=0)

    def precedes(*names: str) -> Any:
        result = np.zeros(len(entries), bool)
        for name in reversed(names):
            result = (integers(entries, name) < integers(candidates, name)) | equal(name) & result
        return result

    same = equal("generation", "partition", "offset", "stamp")
    is_plain = integers(candidates, "stream") == 0
    # A dead letter may be from before the topic was recreated, when offsets meant other records.
    by_offset = is_plain & equal("partition") & (integers(candidates, "generation") == 0)
    without_rank = np.select(
        [~is_plain & equal("stream"), by_offset],
        [precedes("sequence"), precedes("offset")],
        precedes("stamp", "partition", "offset"),
    )
    # Two open records were merged together, and the candidate came last.
    ranked = entries["open"].to_numpy() | precedes(*RANK)
    return same, ~same & np.where(candidates["late"].to_numpy(), without_rank, ranked)
