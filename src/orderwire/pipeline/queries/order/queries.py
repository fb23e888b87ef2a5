"""Queries about the order of rows from persistent topics.

`replay_order` computes positions from the ordering metadata alone, and joins them to the rows. It
divides a large input among tasks, as `slices` describes. `causal_past` and `causal_future` follow
causes in up to `ROUNDS_MAX` parallel scans. That is usually enough, because writers pass on the
causes of what they read; `reach` follows longer paths.

An input that cannot be divided goes to one task, with the same result. The driver holds a few
numbers per stream, partition and slice, but no rows. Intermediate results are local checkpoints on
the executors, so a query fails if an executor is lost.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial, reduce
from math import ceil
from typing import TypeAlias

import pyarrow as pa
from pyspark.sql import Column, DataFrame, Row
from pyspark.sql import functions as F

from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.queries.order.blocks import Log, TooWideError, prepare, read_block
from orderwire.pipeline.queries.order.reach import (
    Frontier,
    as_frontier,
    follow_in_slices,
    raise_frontier,
    read_edges,
)
from orderwire.pipeline.queries.order.records import RECORD, combined, records_of, with_record
from orderwire.pipeline.queries.order.slices import replay_in_slices, slice_keys
from orderwire.pipeline.queries.order.spark_parts import SparkParts
from orderwire.pipeline.queries.order.survey import MetadataSize, survey
from orderwire.pipeline.queries.order.tasks import (
    RECORD_KEY,
    fetch_rows,
    follow_edges,
    replay_positions,
)
from orderwire.pipeline.spark.shipping import prepare_executors

ROUNDS_MAX = 4
"""Passes of a causal query that follow one edge each. Longer paths are followed within tasks."""
_PAST = 1
"""The `sign` of a query that follows edges from records to their causes."""
_FUTURE = -1
"""The `sign` of a query that follows them in reverse."""
_ONE_TASK_ROWS = 300_000
"""Up to here, one task is faster than the additional stages of slices."""
_SLICES = 40
"""With skewed clocks, a task reads the rows of about three slices: still less than an eighth."""
_SLICE_ROWS_MIN = 40_000
_SLICE_ROWS_MAX = 400_000
_CAUSES_PER_ROW = 5
"""Rows with more causes than this count as several."""
_STATES_MAX = 1_000_000
"""Lanes times slices. The driver holds a few numbers for each."""
_LOCATION = ("topic", "partition", "offset")
_MERGED = ("stream_topic", "source", "stamp", "causes")
_POSITIONS = "offset long, partition int, topic string, stream long, sequence long, position long"

Rows: TypeAlias = DataFrame | Sequence[DataFrame]
Selection: TypeAlias = Column | str | Row | DataFrame


def replay_order(rows: Rows, *more: DataFrame, column: str = "_position") -> DataFrame:
    """Sort rows as a reader with `start="earliest"` delivers their records.

    That is causal order for `DeltaCausal` and the agreed order for `SelectiveTotal`, whatever the
    writers' clocks show. Like a reader, it drops a record that was appended twice. It does not wait
    for causes that are not among the rows.

    It reads the rows when it is called, and logs a warning if no cause connects their topics or
    writers, as between ordering domains. For many rows, it then also computes the order.

    Args:
        rows: Rows with their metadata columns, from typed tables, `raw_messages`, or a Spark source
            with `includeOrder` or `includeHeaders`. Several DataFrames are combined by column name.
        more: Further DataFrames.
        column: The column to add or replace. It numbers the records from 0.

    Raises:
        OptionError: A DataFrame lacks metadata columns or is a stream.
    """
    frame = _combined(rows, more)
    key = _record_key()
    records = frame.select(*key, *(f"{RECORD}.order.{name}" for name in _MERGED))
    size = survey(records)
    count = _slices(size)
    positions = _positions(records, size, count)

    key_names = [f"{RECORD}_{name}" for name in RECORD_KEY]
    position = f"{RECORD}_position"
    key_columns = dict(zip(key_names, key, strict=True))
    keyed_rows = frame.withColumns(key_columns).drop(RECORD)
    positions = positions.toDF(*key_names, position)
    if count > 1:
        keyed_rows = keyed_rows.repartition(count, *key_names)
        positions = positions.repartition(count, *key_names)

    # Spark cannot estimate the tasks' output, and might broadcast it through the driver.
    joined = keyed_rows.join(positions.hint("merge"), key_names)
    if count > 1:  # the session may have too few shuffle partitions
        joined = joined.repartitionByRange(count, position)
    ordered = joined.orderBy(position).withColumn(column, F.col(position))
    return ordered.drop(*key_names, position)


def _record_key() -> list[Column]:
    """Return `RECORD_KEY`. Plain records of a recreated topic differ only in their timestamps."""
    offset = F.col(f"{RECORD}.offset").cast("long")
    partition = F.col(f"{RECORD}.partition").cast("int")
    topic = F.col(f"{RECORD}.topic")
    stream = F.col(f"{RECORD}.order.stream").cast("long")
    sequence = F.col(f"{RECORD}.order.sequence").cast("long")
    stamp = F.col(f"{RECORD}.order.stamp").cast("long")
    version = F.when(stream == 0, stamp).otherwise(sequence)
    key = (offset, partition, topic, stream, version)
    return [each.alias(name) for each, name in zip(key, RECORD_KEY, strict=True)]


def _slices(size: MetadataSize) -> int:
    rows = max(size.rows, size.causes // _CAUSES_PER_ROW)
    if rows <= _ONE_TASK_ROWS:
        return 1
    preferred = min(_SLICES, rows // _SLICE_ROWS_MIN)
    required = ceil(rows / _SLICE_ROWS_MAX)
    return max(preferred, required)


def _positions(records: DataFrame, size: MetadataSize, count: int) -> DataFrame:
    """Return what `replay_positions` returns for all records."""

    def read(changed: set[Log]) -> SparkParts:
        offset = F.col("offset")
        if changed:  # each of these partitions must be in one block
            names = [f"{topic}/{partition}" for topic, partition in changed]
            is_changed = F.concat_ws("/", "topic", "partition").isin(names)
            offset = F.when(~is_changed, offset)
        blocks = records.repartitionByRange(count, "topic", "partition", offset)
        return SparkParts.of(blocks, partial(read_block, changed))

    lanes_max = _STATES_MAX // count
    can_split = count > 1 and size.streams <= lanes_max
    with suppress(TooWideError):
        prepared = prepare(read, count, lanes_max) if can_split else None
        if prepared is not None:
            layout, blocks = prepared
            outputs = replay_in_slices(layout, blocks, count, fetch_rows(layout))
            frames = (
                output.rows(list(firsts), partial(slice_keys, layout, firsts), _POSITIONS)
                for output, firsts in outputs.items()
            )
            return reduce(lambda one, other: one.union(other), frames)
    return records.repartition(1).mapInArrow(replay_positions, _POSITIONS)


def causal_past(rows: Rows, of: Selection) -> DataFrame:
    """Return the rows that happened before a selected row: what led to it.

    These are the earlier records of its stream, its causes, and their past. With `SelectiveTotal`,
    they are all rows before it in the agreed order. Plain Kafka records have no past or future.
    Causes exist only within an ordering domain; it warns like `replay_order`.

    Args:
        rows: One or several DataFrames, as for `replay_order`.
        of: A condition on the rows, as a Column or in SQL; a Row; or a DataFrame of rows. If it
            selects several, the result is the union of their pasts.

    Raises:
        OptionError: Metadata columns are missing, or a DataFrame is a stream.
    """
    return _reachable(_combined(rows), of, _PAST)


def causal_future(rows: Rows, of: Selection) -> DataFrame:
    """Return the rows that have a selected row in their `causal_past`: its possible effects."""
    return _reachable(_combined(rows), of, _FUTURE)


def _combined(rows: Rows, more: Sequence[DataFrame] = ()) -> DataFrame:
    frames = [*rows, *more] if isinstance(rows, list | tuple) else [rows, *more]
    if frames and isinstance(frames[0], DataFrame):
        prepare_executors(frames[0].sparkSession)
    return combined(frames)  # type: ignore[arg-type]


def _selected(frame: DataFrame, of: Selection) -> DataFrame:
    if isinstance(of, DataFrame):
        return with_record(of)
    if isinstance(of, Row):
        return _matching_row(frame, of)
    if not isinstance(of, Column | str):
        raise OptionError(f"expected a condition, a Row or a DataFrame, not {type(of).__name__}")
    return frame.where(of)


def _matching_row(frame: DataFrame, row: Row) -> DataFrame:
    """Return the rows of a frame that hold the same record as a collected row."""
    values = row.asDict()
    prefix = "" if values.get("_offset") is None else "_"
    missing = [name for name in _LOCATION if values.get(prefix + name) is None]
    if missing:
        raise OptionError(f"the row lacks its {', '.join(missing)}; keep its metadata columns")
    for name in _LOCATION:
        frame = frame.where(F.col(f"{RECORD}.{name}") == values[prefix + name])
    for name in ("_stream", "_sequence", f"{prefix}timestamp_ms"):  # offsets can repeat
        if values.get(name) is not None and name in frame.columns:
            frame = frame.where(F.col(name).isNull() | (F.col(name) == values[name]))
    return frame


def _edge(origin: str, target: str) -> str:
    """Return SQL for an edge. Each end is SQL for a stream and a number."""
    fields = "stream: long, sequence: long, to: long, reached: long"
    return f"cast(struct({origin}, {target}) as struct<{fields}>)"


def _edges(records: DataFrame, sign: int) -> DataFrame:
    """Return an edge from each record to each of its causes; the reverse for a negative sign.

    A series counts as a stream whose numbers are record times. A record has an edge to the moment
    before it in that stream, and one from its own moment.
    """
    listed = records.select("stream", "sequence", "stamp", F.explode("causes").alias("cause"))
    own = "stream, sequence"
    series = "cause.stream"
    ordinary = _edge(own, "cause.stream, cause.sequence")
    to_series = _edge(own, f"{series}, stamp - 1")
    from_series = _edge(f"{series}, stamp", own)
    chosen = f"if({series} < 0, array({to_series}, {from_series}), array({ordinary}))"
    pairs = listed.selectExpr("stamp", f"inline({chosen})")
    record = F.col("stream"), sign * F.col("sequence")
    cause = F.col("to"), sign * F.col("reached")
    origin = record if sign > 0 else cause
    target = cause if sign > 0 else record
    edges = pairs.select(*origin, *target, "stamp")
    return edges.toDF("stream", "sequence", "to", "reached", "stamp")


def _with_frontier(frame: DataFrame, stream: str, frontier: Frontier, name: str) -> DataFrame:
    """Keep the rows whose stream is in the frontier, and add its value as a column."""
    key = f"{name}_stream"
    streams = pa.array(list(frontier), pa.int64())
    numbers = pa.array(list(frontier.values()), pa.int64())
    known = frame.sparkSession.createDataFrame(pa.table([streams, numbers], [key, name]))
    return frame.join(F.broadcast(known), F.col(stream) == F.col(key)).drop(key)


def _highest(edges: DataFrame) -> Frontier:
    return as_frontier(edges.groupBy("to").max("reached").toArrow())


def _follow_paths(edges: DataFrame, count: int, frontier: Frontier, result: Frontier) -> None:
    """Raise `result` by every path that leads on from the frontier."""
    if count > 1:
        parts = edges.repartitionByRange(count, "stamp", "sequence", "stream").drop("stamp")
        if follow_in_slices(SparkParts.of(parts, read_edges), count, frontier, result):
            return
    distinct = edges.groupBy("stream", "to", "reached").agg(F.min("sequence").alias("sequence"))
    remaining = distinct.select("stream", "sequence", "to", "reached").repartition(1)
    follow = partial(follow_edges, frontier)
    reached = remaining.mapInArrow(follow, "to long, reached long")
    raise_frontier(result, _highest(reached))


def _reachable(frame: DataFrame, of: Selection, sign: int) -> DataFrame:
    """Return the rows that a path leads to. They are a prefix or a suffix of each stream.

    A round follows the edges of all rows within the frontier, so one round covers any number of
    exchanges between the streams that it has reached.
    """
    selected = records_of(_selected(frame, of)).where("stream > 0")
    frontier = _highest(selected.selectExpr("stream as to", f"{sign} * sequence as reached"))
    result = {stream: value - 1 for stream, value in frontier.items()}
    size = survey(records_of(frame))
    edges = _edges(records_of(frame), sign)
    for _ in range(ROUNDS_MAX):
        within = _with_frontier(edges, "stream", frontier, "known").where("sequence <= known")
        found = _highest(within)
        raise_frontier(result, found)
        if not raise_frontier(frontier, found):
            break
    else:
        _follow_paths(edges, _slices(size), frontier, result)
    limit = f"{RECORD}_limit"
    rows = _with_frontier(frame, f"{RECORD}.order.stream", result, limit)
    return rows.where(f"{sign} * {RECORD}.order.sequence <= {limit}").drop(RECORD, limit)
