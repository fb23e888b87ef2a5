"""The driver's part: plan a batch in replay order, and choose the records that the table takes.

A table of upserts holds, for each key, the record that a reader would deliver last. That need not
be the last one in the log, because an effect can be logged before its cause. One task ranks the
batch's records, and further tasks compare each key's last record with the index of all keys. If a
record of an earlier batch now comes last, the caller reads it again and repeats the choice.

The new files of the index take effect only with the commit that names them, so a crash or a restore
changes the table and its index together. A missing file raises LakeError.
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.ingestion.typed.latest.index import ComparisonTask
from orderwire.pipeline.ingestion.typed.latest.ranking import CANDIDATES, Ranking
from orderwire.pipeline.ingestion.typed.target import TargetTable
from orderwire.pipeline.ingestion.typed.upsert_tasks import Reread
from orderwire.pipeline.journal.key_order import KEYS, VERSION, KeyOrder
from orderwire.pipeline.journal.records import APPLICATION
from orderwire.pipeline.journal.state import IngestCommit
from orderwire.pipeline.log import offsets
from orderwire.pipeline.log.offsets import OffsetRange, Offsets, Watermarks
from orderwire.pipeline.storage.lake_files import reported_files
from orderwire.pipeline.storage.parts import dataset

_LOG = logging.getLogger(__name__)
OPEN_ROWS = 100_000
"""A cause may be logged this many records after its effect."""
CONTEXT_ROWS = 10_000
_TIME_MAX_MS = 1 << 44


def admit_by_time(
    start: Offsets, end: Offsets, rows_max: int, first_from: Callable[[Offsets], Offsets]
) -> Offsets:
    """Like `offsets.admit`, but end all partitions at one time, as a reader scans them.

    `first_from` returns each partition's first offset at or after a time, or -1.
    """
    lagging = [name for name in end if end[name] > start[name]]
    low, high, before = 0, _TIME_MAX_MS, sum(start.values())
    if len(lagging) == 1 or sum(end.values()) - before <= rows_max:
        return offsets.admit(start, end, rows_max)
    while high - low > 1:
        found = first_from(dict.fromkeys(lagging, middle := (low + high) // 2))
        cut = {
            name: end[name] if found.get(name, -1) < 0 else min(max(found[name], at), end[name])
            for name, at in start.items()
        }
        if (count := sum(cut.values()) - before) > rows_max:
            high, end = middle, cut
        elif count > rows_max * 0.9:
            return cut
        else:
            low, start = middle, cut
    return offsets.admit(start, end, rows_max - (sum(start.values()) - before))


class Chosen(NamedTuple):
    """The outcome for one batch."""

    state: KeyOrder
    rows: np.ndarray
    """The staged rows that replace their keys' rows, counted through the files."""
    missing: set[tuple[int, int]]
    """Partitions and offsets of earlier batches that now come last. Stage them and choose again."""


@dataclass(frozen=True)
class Chooser:
    """Chooses for the next batch of a topic."""

    target: TargetTable
    last: IngestCommit
    """The topic's state before the batch."""
    batch: int

    def state(self) -> KeyOrder:
        """Return the state after the last batch. Raises LakeError."""
        name, typed, topic_id = self.target.name, self.last.typed, self.last.topic_id
        ends = {number: at.end for number, at in self.last.partitions.items()}
        if not typed or not (state := typed.keys):
            has_rows = any(at.end > at.first for at in self.last.partitions.values())
            return KeyOrder(topic_id=topic_id, ends=ends, complete=not has_rows)
        if state.version != VERSION:
            raise LakeError(
                f"the key index of table {name} has format version {state.version}, but this "
                f"release reads version {VERSION}; upgrade Orderwire"
            )
        if (state.topic_id and topic_id and state.topic_id != topic_id) or any(
            ends.get(number, 0) < end for number, end in state.ends.items()
        ):
            generation, index, complete = state.generation + 1, state.index, state.complete
            state = KeyOrder(generation=generation, index=index, complete=complete)
        return replace(state, topic_id=topic_id, ends=ends)

    def choose(
        self,
        schema: pa.Schema,
        staged: Sequence[Location],
        dead: Sequence[Location],
        ends: Mapping[int, int],
        gone: Collection[tuple[int, int]] = (),
    ) -> Chosen:
        """Rank the decoded records and dead letters up to `ends`, and write the new state.

        Without `ends`, the records are dead letters that were decoded again.
        """
        target, state = self.target, self.state()
        after = replace(state, ends=state.ends | dict(ends))
        if not staged and not dead:
            return Chosen(after, np.arange(0), set())
        home = f"{KEYS}/{APPLICATION}/{self.batch}"
        root = target.lake.path(target.name)
        folder = root / home
        if lost := [file for file in state.files if not (root / file).exists()]:
            raise LakeError(
                f"table {target.name} lacks the file {lost[0]}, which orders its keys. Restore it "
                "from a backup, or ingest into a new table"
            )
        window = [str(root / file) for file in state.window]
        files = [*map(str, staged)], [*map(str, dead)]
        limits = OPEN_ROWS, CONTEXT_ROWS
        task = Ranking(folder, state, window, schema, *files, not ends, gone, *limits)
        (ranked,) = target.run(task, [None])
        candidates = [str(file) for file in reported_files(folder, ranked.candidates)]
        stored = [(str(root / file), rows) for file, rows in state.index.items()]
        reports = target.run(ComparisonTask(folder, candidates), stored) if candidates else []
        added = {name: rows for each in reports for name, rows in each.added.items()}
        reported_files(folder, ranked.window | added)
        removed = {file for each in reports for file in each.removed}
        index = {file: n for file, n in state.index.items() if str(root / file) not in removed}
        index |= {f"{home}/{name}": rows for name, rows in (added | ranked.candidates).items()}
        if ranked.late:
            _LOG.warning(
                "%d records of %s were logged over %d records after one that follows them, so "
                "table %s orders them by their writers' timestamps",
                *(ranked.late, self.last.topic, OPEN_ROWS, target.name),
            )
        after = replace(
            after,
            scan_stamps=ranked.scan_stamps,
            awaited=ranked.awaited,
            window=tuple(f"{home}/{name}" for name in ranked.window),
            index=index,
        )
        rows = dataset(candidates, CANDIDATES).to_table(["row", "partition", "offset"])
        marks = np.zeros((3, len(rows)), bool)
        for report in reports:
            marks |= np.unpackbits(report.marks, axis=1, count=len(rows)).astype(bool)
        later, same, earlier = marks
        rows = rows.filter(~later & (earlier | ~same))
        unstaged = rows.filter(pc.field("row") < 0).to_pylist()
        missing = {(each["partition"], each["offset"]) for each in unstaged}
        return Chosen(after, rows["row"].to_numpy(), missing)

    def rereads(
        self,
        client: tuple[tuple[str, str], ...],
        positions: Collection[tuple[int, int]],
        bounds: Mapping[int, Watermarks],
    ) -> list[Reread]:
        """Return the parts that read these records again, unless retention has deleted them."""
        topic, wanted = self.last.topic, defaultdict(set)
        for partition, offset in positions:
            if offset >= bounds[partition].low:
                wanted[partition].add(offset)
        return [
            Reread(client, OffsetRange(topic, number, min(some), max(some) + 1), frozenset(some))
            for number, some in wanted.items()
        ]
