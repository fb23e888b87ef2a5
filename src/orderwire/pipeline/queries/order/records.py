"""Finds the ordering metadata in the rows of typed tables, `raw_messages` and Spark sources."""

from collections.abc import Collection, Sequence
from functools import reduce

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import AtomicType, DataType, NumericType

from orderwire.base import NS_PER_MS
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.log.order_columns import ORDER
from orderwire.records.records import HEADER, PARTITION

RECORD = "__orderwire_record"
"""The struct column that `with_record` adds."""
_HEADER = "__orderwire_header"
_MILLISECONDS_MAX = 2**63 // NS_PER_MS - 1
_NO_CAUSES = "cast(array() as array<struct<stream: long, sequence: long>>)"


def _quoted(name: str) -> Column:
    """Return a column whose name may contain dots."""
    return F.col("`" + name.replace("`", "``") + "`")


def with_record(rows: DataFrame) -> DataFrame:
    """Add `RECORD`: where the row's record is in the log, and what a reader knows about it.

    Raises OptionError if the columns for that are missing.
    """
    if not isinstance(rows, DataFrame):
        raise OptionError(f"expected a DataFrame, not {type(rows).__name__}")
    if rows.isStreaming:
        raise OptionError("the order of a stream is not final; use spark.read, or foreachBatch")
    types = dict(rows.dtypes)
    prefix = "_" if "_offset" in types else ""
    topic, partition, offset, headers = (
        prefix + name for name in ("topic", "partition", "offset", "headers")
    )
    has_names = all(name in types for name in ORDER.names)
    has_columns = has_names and types["_causes"].startswith("array<struct<stream:")
    missing = [name for name in (topic, partition, offset) if name not in types]
    if not has_columns and headers not in types:
        missing += [name for name in ORDER.names if name not in types] or ["_causes"]
    if missing:
        raise OptionError(
            f"the rows lack the columns {', '.join(missing)}; keep a table's metadata columns, or "
            "read a topic with the option includeOrder or includeHeaders"
        )

    cases = []
    if has_columns:
        fields = "c.stream", "c.sequence", "c.topic", "c.stamp_ns"
        if "stamp_ns:" not in types["_causes"]:
            fields = "c.stream", "c.sequence", "''", "0L"
        causes = f"transform(_causes, c -> {_cause(topic, '_stream', fields)})"
        own = _order_struct("_stream", "_sequence", "_stream_topic", "_source", "_stamp_ns", causes)
        cases.append(f"when _causes is not null then {own}")
    if headers in types:
        first = f"get({headers}, 0)"
        wanted = f"{first}.key = '{HEADER}'"
        if has_columns:
            wanted += " and _causes is null"
        items = f"from_json(string({first}.value), 'array<string>')"
        rows = rows.withColumn(_HEADER, F.expr(f"if({wanted}, {items}, null)"))
        cases.append(_from_header(topic, partition))
    else:
        problem = f"a row has a _stream but no _causes; keep the column {headers}"
        cases.append(
            f"when _stream is not null and _stream_topic is null then raise_error('{problem}')"
        )

    plain = _order_struct("0L", "0L", "''", "''", _plain_stamp(types, prefix), _NO_CAUSES)
    record = F.struct(
        F.col(topic).alias("topic"),
        F.col(partition).alias("partition"),
        F.col(offset).alias("offset"),
        F.expr(f"case {' '.join(cases)} else {plain} end").alias("order"),
    )
    return rows.withColumn(RECORD, record).drop(_HEADER)


def _plain_stamp(columns: Collection[str], prefix: str) -> str:
    """Return SQL for a plain record's timestamp: the last nanosecond of its Kafka timestamp."""
    if f"{prefix}timestamp_ms" in columns:
        time_ms = f"{prefix}timestamp_ms"
    elif f"{prefix}timestampMs" in columns:
        time_ms = f"{prefix}timestampMs"
    elif f"{prefix}timestamp" in columns:
        time_ms = f"unix_millis({prefix}timestamp)"
    else:
        time_ms = "0"
    clamped_ms = f"bigint(least(greatest(coalesce({time_ms}, -1), -1), {_MILLISECONDS_MAX}))"
    return f"({clamped_ms} + 1) * {NS_PER_MS} - 1"


def _order_struct(*values: str) -> str:
    names = ("stream", "sequence", "stream_topic", "source", "stamp", "causes")
    fields = [f"{value} as {name}" for value, name in zip(values, names, strict=True)]
    return f"struct({', '.join(fields)})"


def _cause(log: str, own_stream: str, fields: Sequence[str]) -> str:
    """Return SQL for a cause with these fields. It follows `series_of`.

    A series becomes a stream that has a negative id and no rows.
    """
    stream, sequence, topic, stamp = fields
    is_marker = f"{stream} = {own_stream} and {sequence} = 1 and contains({topic}, '*')"
    pattern = f"substring_index({topic}, ' ', 1)"
    series = f"-1 - shiftrightunsigned(xxhash64({log}, {pattern}, {stamp}), 2)"
    return f"struct(if({is_marker}, {series}, {stream}) as stream, {sequence} as sequence)"


def _from_header(topic: str, partition: str) -> str:
    """Return the SQL case of a valid header. It follows `RecordHeader.belongs`."""
    version, stream, sequence, name, log, source, stamp, causes = (
        f"get({_HEADER}, {at})" for at in range(8)
    )
    stream, sequence, stamp = (f"try_cast({each} as long)" for each in (stream, sequence, stamp))
    cited, number, cited_stamp = (f"try_cast(get(c, {at}) as long)" for at in (0, 1, 3))
    cause = _cause(topic, stream, (cited, number, "get(c, 2)", cited_stamp))
    parsed = f"from_json({causes}, 'array<array<string>>')"
    valid = f"filter({parsed}, c -> {cited} > 0 and {number} > 0)"
    typed = f"transform({valid}, c -> {cause})"
    fields = _order_struct(
        stream, sequence, name, source, stamp, f"coalesce({typed}, {_NO_CAUSES})"
    )
    return (
        f"when ({version} = '2' or {version} = '1' and {partition} = {PARTITION}) "
        f"and {log} = {topic} and {stream} > 0 and {sequence} > 0 and {stamp} is not null "
        f"and {name} is not null and {source} is not null then {fields}"
    )


def combined(frames: Sequence[DataFrame]) -> DataFrame:
    """Return the union by name of `with_record` of each frame.

    A column whose types conflict becomes text, where Spark would fail or parse text as numbers.
    """
    if not frames:
        raise OptionError("pass at least one DataFrame")
    frames = [with_record(frame) for frame in frames]
    conflicting = _conflicting_columns(frames)
    aligned = (_as_text(frame, conflicting) for frame in frames)
    return reduce(lambda union, frame: union.unionByName(frame, allowMissingColumns=True), aligned)


def _conflicting_columns(frames: Sequence[DataFrame]) -> set[str]:
    """Return the lower-case names of the columns with several types that are not all numeric."""
    types: dict[str, dict[str, DataType]] = {}
    for frame in frames:
        for field in frame.schema:
            used = types.setdefault(field.name.lower(), {})
            used[field.dataType.simpleString()] = field.dataType

    conflicting = set()
    for name, used in types.items():
        all_numeric = all(isinstance(data_type, NumericType) for data_type in used.values())
        if len(used) > 1 and not all_numeric and name != RECORD:
            conflicting.add(name)
    return conflicting


def _as_text(frame: DataFrame, names: set[str]) -> DataFrame:
    """Convert the columns with these lower-case names to strings, or to JSON if they are nested."""
    texts = {}
    for field in frame.schema:
        if field.name.lower() not in names:
            continue
        column = _quoted(field.name)
        if isinstance(field.dataType, AtomicType):
            texts[field.name] = column.cast("string")
        else:
            texts[field.name] = F.to_json(column)
    return frame.withColumns(texts) if texts else frame


def records_of(rows: DataFrame) -> DataFrame:
    """Return only the fields of `RECORD`, as columns."""
    return rows.select(f"{RECORD}.*").select("topic", "partition", "offset", "order.*")
