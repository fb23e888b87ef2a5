"""The functions that Spark's workers run for an audit, on Arrow tables.

A task covers a time slice of a run or, for discovery, a share of its participants.

All results have a bounded size: the kernels' small tables, packed, and the violations up to a limit
per slice.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache

import msgspec
import numpy as np
import pyarrow as pa

from orderwire.audit.batch.audit import AuditOptions, audit, extra_checks
from orderwire.audit.batch.discovery_audit import read_share
from orderwire.audit.batch.source import ParquetSource, RowGroup, TraceSource
from orderwire.audit.batch.total_audit import audit_part, read_part
from orderwire.audit.kernels.columns import NEEDED
from orderwire.audit.kernels.discovery_columns import DISCOVERY_NEEDED
from orderwire.audit.kernels.discovery_cuts import TOLD_KINDS
from orderwire.audit.kernels.discovery_facts import Facts
from orderwire.audit.kernels.discovery_share import ProcessShare, audit_share, pairs_of_share
from orderwire.audit.kernels.lives import NO_LIVES, Lives, lined_up
from orderwire.audit.kernels.slices import Slice, audit_slice
from orderwire.audit.kernels.survey import SURVEYED, Survey, survey
from orderwire.audit.report import AuditReport, examples_of
from orderwire.pipeline.log.arrays import pack, unpack
from orderwire.trace.events import RunSettings

FOUND = pa.schema(
    [("run_id", pa.string()), ("low", pa.int64()), ("part", pa.string()), ("payload", pa.binary())]
)
VIOLATIONS_PART = "violations"
EXAMPLES_PART = "examples"
"""The first violations of each check in the slice, and how many there are."""
EXTRA_COUNTS_PART = "extra_counts"
DEPARTED_PART = "departed"


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """One slice of one run to audit."""

    piece: Slice
    settings: RunSettings
    extra: AuditOptions | None = None
    """If set, run the checks that need the whole run instead."""
    group: str | None = None
    """If set, run this part of the total-order audit instead. It needs the whole run."""
    share: ProcessShare | None = None
    """If set, check these participants' discovery against `facts` instead."""
    facts: Facts | None = None
    lives: Lives = NO_LIVES
    """The processes' incarnations, by which positions and message numbers are offset."""
    splittable: bool = False
    """The run is large, and is split by shuffles if its slices of time do not suffice."""


@dataclass(frozen=True, slots=True)
class Files:
    """The trace of an audit, as its workers open it."""

    names: tuple[str, ...]
    versioned: bool
    audit: int
    """The audit's number, as a cache key: workers outlive an audit, and files may be rewritten."""


@dataclass(frozen=True, slots=True)
class SliceResult:
    """A worker's findings for one slice: the kernels' packed tables, by name."""

    run_id: str
    low: int
    parts: Mapping[str, bytes]


def audit_opened(
    open_trace: Callable[[], TraceSource], options: AuditOptions
) -> tuple[AuditReport, bytes]:
    """Like `audit_whole`, for a trace that is not in Parquet files."""
    report, violations = audit(open_trace(), options)
    return report, pack(violations)


def survey_groups(
    parts: Iterable[list[RowGroup]], files: Files
) -> Iterator[tuple[list[Survey], bytes, bytes]]:
    """Survey the runs in these row groups for everything that a plan needs.

    Also yield the START events and the discovery participants' own state events, both packed.
    """
    for groups in parts:
        source = opened(files).part(groups)
        found = survey(source.batches(SURVEYED, None))
        kinds = TOLD_KINDS if any(part.discovery for part in found.values()) else ()
        truth = source.of_kinds(kinds, DISCOVERY_NEEDED)
        yield list(found.values()), pack(source.starts()), pack(truth)


def audit_from_files(tasks: Iterable[Task], files: Files, keep_bytes: int) -> Iterator[SliceResult]:
    """Audit these slices, reading each one's time range from Parquet files.

    Violations that exceed `keep_bytes` are omitted; a caller that needs them audits the slice
    again. If the unmatched sends and outcomes of a `splittable` task exceed `keep_bytes`, it
    returns no tables, and its run gets the split audit.
    """
    for task in tasks:
        parts = {name: pack(table) for name, table in _audited(task, files).items()}
        if len(parts.get(VIOLATIONS_PART, b"")) > keep_bytes:
            del parts[VIOLATIONS_PART]
        if task.splittable and len(parts["missing"]) + len(parts["stray"]) > keep_bytes:
            parts = {}
        yield SliceResult(task.piece.run_id, task.piece.low, parts)


def violations_from_files(tasks: Iterable[Task], files: Files) -> Iterator[tuple[bytes]]:
    """Audit these slices, and return their violations only, packed."""
    for task in tasks:
        yield (pack(_audited(task, files)[VIOLATIONS_PART]),)


def audit_from_rows(
    batches: Iterable[pa.RecordBatch], tasks: Mapping[int, Task]
) -> Iterator[pa.RecordBatch]:
    """Audit the slices in these batches. The column `slice` has each event's task."""
    for task, events in _by_task(batches, tasks):
        for part, table in _parts(_audit_task_rows(events, task)).items():
            columns = [[task.piece.run_id], [task.piece.low], [part], [pack(table)]]
            yield pa.record_batch(columns, schema=FOUND)


def _by_task(
    batches: Iterable[pa.RecordBatch], tasks: Mapping[int, Task]
) -> Iterator[tuple[Task, pa.Table]]:
    """Divide shuffled events by their column `slice`, which numbers the tasks."""
    if held := [batch for batch in batches if batch.num_rows]:
        table = pa.Table.from_batches(held)
        numbers = table.column("slice").to_numpy()
        for number in np.unique(numbers).tolist():
            yield tasks[number], table.filter(pa.array(numbers == number))


def pairs_from_files(tasks: Iterable[Task], files: Files) -> Iterator[tuple[bytes]]:
    """Yield packed tables of when the participants of these shares first listed each peer."""
    for task in tasks:
        assert task.share is not None
        assert task.facts is not None
        table = read_share(opened(files), task.share, task.settings, task.lives)
        yield (pack(pairs_of_share(table, task.facts)),)


def pairs_from_rows(
    batches: Iterable[pa.RecordBatch], tasks: Mapping[int, Task]
) -> Iterator[pa.RecordBatch]:
    """Like `pairs_from_files`, from shuffled events. The column `slice` has each event's task."""
    for task, events in _by_task(batches, tasks):
        assert task.facts is not None
        yield from pairs_of_share(lined_up(events, task.lives), task.facts).to_batches()


def rows_of(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Unpack payloads into rows."""
    for batch in batches:
        for payload in batch.column("payload"):
            yield from unpack(payload.as_buffer()).to_batches()


def _audited(task: Task, files: Files) -> dict[str, pa.Table]:
    source, run_id = opened(files), task.piece.run_id
    if task.extra is not None:
        rows, counts = extra_checks(source, run_id, task.settings, task.extra, task.lives)
        return _parts({"violations": rows, EXTRA_COUNTS_PART: counts_table(counts)})
    if task.share is not None:
        table = read_share(source, task.share, task.settings, NO_LIVES)
    elif task.group is not None:
        table = read_part(source, task.group, run_id)
    else:
        table = source.read(run_id, task.piece.view_low, task.piece.view_high)
    return _parts(_audit_task_rows(table, task))


def _audit_task_rows(table: pa.Table, task: Task) -> dict[str, pa.Table]:
    if task.group is not None:
        found = audit_part(task.piece.run_id, task.group, table, task.settings, task.lives)
        departed = pa.array(found.departed, pa.int64())
        return {
            "violations": found.violations,
            EXTRA_COUNTS_PART: counts_table(found.checked),
            DEPARTED_PART: pa.table({"process": departed}),
        }
    table = lined_up(table, task.lives)
    if task.share is not None:
        assert task.facts is not None
        return audit_share(table, task.share, task.facts, task.settings)
    return audit_slice(table.select(list(NEEDED)), task.piece, task.settings).parts()


def _parts(found: dict[str, pa.Table]) -> dict[str, pa.Table]:
    violations = found["violations"]
    parts = {name: table for name, table in found.items() if name != "violations"}
    if violations.num_rows:
        parts[VIOLATIONS_PART] = violations
        parts[EXAMPLES_PART] = examples_of(violations)
    return parts


def counts_table(counts: Mapping[str, int]) -> pa.Table:
    """Return the number of items that each check examined, as the part `EXTRA_COUNTS_PART`."""
    return pa.table(
        {
            "check": pa.array(list(counts), pa.string()),
            "count": pa.array(list(counts.values()), pa.int64()),
        }
    )


@lru_cache(maxsize=4)
def opened(files: Files) -> ParquetSource:
    """Open the files, caching their footers: a worker audits many slices of the same files."""
    return ParquetSource(files.names, versioned=files.versioned)
