"""The audit of another system's log on Spark.

A large log gets the split audit of `audit.split`. Otherwise tasks decode the files in parallel,
and one task runs the checks. The driver receives only the results.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from itertools import accumulate, groupby
from operator import itemgetter
from pathlib import Path
from typing import Any, TypeVar, cast

import pyarrow as pa
import pyarrow.parquet as pq
from pyspark import StorageLevel
from pyspark.sql import SparkSession

from orderwire.audit.external.audit import ExternalReport, audit_events, named_violations
from orderwire.audit.external.evidence import audit_with_evidence
from orderwire.audit.external.log import EventLog, LogFormat
from orderwire.audit.external.reader import EventFile, FilePart, pieces_of, read_part
from orderwire.audit.split.log import audit_split_log, sorted_violations
from orderwire.audit.split.log_rows import FilePiece, position_rows
from orderwire.audit.split.tasks import VIOLATIONS_TABLE, UnsplittableError
from orderwire.base.tabular.locations import open_input
from orderwire.pipeline.analysis.audit.spread import AuditEngine, SparkSpread
from orderwire.pipeline.log.arrays import pack, unpack
from orderwire.pipeline.spark.shipping import prepare_executors

PIECE_ROWS = 250_000
"""Rows per piece of a Parquet file, per shuffled block, and per block that the driver holds."""
PIECE_BYTES = 8 * 2**20
"""Bytes of a text file per task."""
SPLIT_BYTES_MIN = 2 * 2**20
_PIECES_MIN = 3
"""A log with fewer bytes, or fewer pieces' worth of rows, is audited sooner in one task."""
_OPEN_FILES = 8
_TASKS_PER_CORE = 2
_Result = TypeVar("_Result")
_log = logging.getLogger(__name__)


def audit_on_spark(
    spark: SparkSession,
    files: Sequence[EventFile],
    layout: LogFormat,
    check: Callable[[EventLog], tuple[_Result, pa.Table]],
    violations_file: Path | None = None,
) -> _Result:
    """Run `check` on the executors and return its result.

    `audit_events` and `audit_with_evidence` without evidence are split among tasks, also with
    keywords bound by `partial`. Any other function gets the whole log in one task. Its violations
    are written to the driver's `violations_file`, with the log's own names.
    """
    prepare_executors(spark, "scipy")
    result: _Result
    function, options = check, dict[str, Any]()
    if isinstance(check, partial) and not check.args:
        function, options = check.func, dict(check.keywords)
    splittable = function in (audit_events, audit_with_evidence) and not options.pop("shown", None)
    if splittable and (report := _audit_split(spark, files, layout, violations_file, **options)):
        return cast("_Result", report if function is audit_events else (report, None))
    context = spark.sparkContext
    tasks = min(len(files), _TASKS_PER_CORE * context.defaultParallelism)
    pieces = context.parallelize(list(enumerate(files)), tasks).flatMap(partial(_read, layout))
    done = pieces.repartition(1).mapPartitions(
        partial(_check, layout, check, bool(violations_file))
    )
    if violations_file is None:
        ((_, (result, _)),) = done.collect()
        return result
    done.persist(StorageLevel.DISK_ONLY)
    try:
        ((_, (result, count)),) = done.filter(lambda item: item[0] < 0).collect()
        blocks = done.filter(lambda item: item[0] >= 0).partitionBy(count, int).toLocalIterator()
        _write(violations_file, (block for _, block in blocks))
    finally:
        done.unpersist()
    return result


def _audit_split(
    spark: SparkSession,
    files: Sequence[EventFile],
    layout: LogFormat,
    violations_file: Path | None,
    orders: Sequence[str] = ("causal",),
    allow_duplicates: bool = False,
) -> ExternalReport | None:
    """Return None if the log is small, or must be audited in one piece."""
    if not any(size >= SPLIT_BYTES_MIN for size in accumulate(map(_size, files))):
        return None
    with ThreadPoolExecutor(_OPEN_FILES) as pool:
        spans = pool.map(partial(pieces_of, rows=PIECE_ROWS, text_bytes=PIECE_BYTES), files)
        pieces = [FilePiece(at, files[at], it) for at, own in enumerate(spans) for it in own]
    with AuditEngine(spark) as engine:
        size = partial(engine.task_size, most=2 * PIECE_ROWS)
        try:
            numbered = engine.read([()] * len(pieces), dict)
            log = position_rows(numbered, pieces, layout, _PIECES_MIN * PIECE_ROWS, size)
            found = audit_split_log(
                log, orders, allow_duplicates=allow_duplicates, target=size(log.starts[-1])
            )
        except UnsplittableError as error:
            if str(error):
                _log.warning("the log is audited in one task, because %s", error)
            return None
        if violations_file is not None:
            ordered = cast("SparkSpread", sorted_violations(found, PIECE_ROWS))
            _write(violations_file, ordered.packed(VIOLATIONS_TABLE).toLocalIterator())
    return found.report


def _size(file: EventFile) -> int:
    with open_input(file.location) as opened:
        return int(opened.size())


def _write(file: Path, blocks: Iterable[bytes]) -> None:
    tables = map(unpack, blocks)
    with pq.ParquetWriter(file, (first := next(tables)).schema) as writer:
        writer.write_table(first)
        for table in tables:
            writer.write_table(table)


def _pieces(table: pa.Table) -> list[pa.Table]:
    return [table.slice(start, PIECE_ROWS) for start in range(0, len(table) or 1, PIECE_ROWS)]


def _read(
    layout: LogFormat, item: tuple[int, EventFile]
) -> Iterator[tuple[int, int, FilePart, bytes]]:
    part = read_part(item[1], layout.columns)
    for number, piece in enumerate(_pieces(part.rows)):
        yield item[0], number, replace(part, rows=None), pack(piece.combine_chunks(), "zstd")


def _parts(pieces: Iterable[tuple[int, int, FilePart, bytes]]) -> Iterator[FilePart]:
    for _, group in groupby(sorted(pieces, key=itemgetter(0, 1)), itemgetter(0)):
        _, _, parts, blocks = zip(*group, strict=True)
        yield replace(parts[0], rows=pa.concat_tables(map(unpack, blocks)))


def _check(
    layout: LogFormat,
    check: Callable[[EventLog], tuple[Any, pa.Table]],
    with_violations: bool,
    pieces: Iterable[tuple[int, int, FilePart, bytes]],
) -> Iterator[tuple[int, Any]]:
    log = EventLog(_parts(pieces), layout)
    result, violations = check(log)
    blocks = _pieces(violations) if with_violations else []
    yield -1, (result, len(blocks))
    for number, block in enumerate(blocks):
        yield number, pack(named_violations(log, block).combine_chunks(), "zstd")
