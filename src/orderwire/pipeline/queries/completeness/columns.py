"""The metadata that the check takes from a table's rows, and from the log's records."""

from pyspark.sql import DataFrame

from orderwire.base import NS_PER_MS
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.sequences.spans import NO_TIME

_INTEGER = "bigint", "int", "smallint", "tinyint"
_SIMPLE = *_INTEGER, "string", "boolean", "float", "double", "decimal", "date", "timestamp"
_REQUIRED = {
    "_topic": ("string",),
    "_partition": _INTEGER,
    "_offset": _INTEGER,
    "_timestamp_ms": _INTEGER,
    "_source": ("string",),
    "_stream_topic": ("string",),
    "_stream": _INTEGER,
    "_sequence": _INTEGER,
}
_ROW_NUMBERS = {"_row_index", "_row_count"}
_TAGS = {"topic", "tag", "number"}
_SPARKPLUG = {"edge_node_id", "message_type", "name", "datatype"}
_TIME_MS_MAX = 2**63 // NS_PER_MS - 1
PLAIN = 0
"""The `stream` of a plain Kafka record."""


def check_frame(table: DataFrame) -> None:
    """Raise OptionError if a DataFrame cannot be checked."""
    if table.isStreaming:
        raise OptionError(
            "cannot check a streaming DataFrame; pass the table that the stream writes, as "
            "spark.table(NAME)"
        )
    types = {name.lower(): kind for name, kind in table.dtypes}
    if missing := [name for name in _REQUIRED if name not in types]:
        raise OptionError(
            f"the DataFrame lacks the metadata columns {', '.join(missing)}; read the source with "
            "the option decode, give its fields in the option schema instead of .schema(), and "
            "keep these columns in the table"
        )
    for name, allowed in _REQUIRED.items():
        if types[name] not in allowed:
            raise OptionError(
                f"the metadata column {name} has the type {types[name]}; store it as {allowed[0]}"
            )


def names_of(table: DataFrame) -> set[str]:
    """Return the names of the columns, whose case Spark ignores."""
    return {name.lower() for name in table.columns}


def metadata_of(table: DataFrame) -> DataFrame:
    """Return the same columns for any table, and only the rows that came from a log.

    `number` is the sequence number, or the offset of a plain record. `name` is the topic in the
    key, which has a meaning only in a shared Kafka topic. As in a lake's account, `source` is a
    bridge's prefix, or else the participant's name.
    """
    names = names_of(table)
    is_plain = "_stream is null or _sequence is null"
    if "_causes" in names:  # a copy in another Kafka topic keeps the original's numbers
        is_plain += " or _causes is null"
    time_ms = "_timestamp_ms"
    if "_stamp_ns" in names:
        time_ms = f"if({is_plain}, _timestamp_ms, _stamp_ns div {NS_PER_MS})"
    key = "try_validate_utf8(substring_index(string(_key), ' ', 1))"
    name = key if "_key" in names else "''"
    source = "coalesce(string(_robot), _source)" if "_robot" in names else "_source"
    error = "_error" if "_error" in names else "null"
    row_id, row_count = _row_numbers(table)
    logged = table.where("_topic is not null and _partition is not null and _offset is not null")
    return logged.selectExpr(
        "_topic as topic",
        "int(_partition) as partition",
        "bigint(_offset) as offset",
        f"greatest(bigint(_timestamp_ms), {NO_TIME}) as timestamp_ms",
        f"least(greatest({time_ms}, {NO_TIME}), {_TIME_MS_MAX}) as time_ms",
        f"bigint(if({is_plain}, {PLAIN}, _stream)) as stream",
        f"bigint(if({is_plain}, _offset, _sequence)) as number",
        f"{source} as source",
        "_stream_topic as stream_topic",
        f"{name} as name",
        f"string({error}) as error",
        f"{row_id} as row_id",
        f"{row_count} as row_count",
    )


def _row_numbers(table: DataFrame) -> tuple[str, str]:
    """Return expressions for a row's identity within its record, and for the record's rows.

    Without the source's row numbers, the simple values identify a row. The count is then null for
    the formats in which a record usually has several rows.
    """
    names = names_of(table)
    if _ROW_NUMBERS.issubset(names):
        return "_row_index", "_row_count"
    has_several = _TAGS.issubset(names) or _SPARKPLUG.issubset(names)
    return _fingerprint(table), "int(null)" if has_several else "1"


def _fingerprint(table: DataFrame) -> str:
    values = [
        f"`{name.replace('`', '``')}`"
        for name, kind in table.dtypes
        if kind.startswith(_SIMPLE) and (name == "_time" or not name.startswith("_"))
    ]
    return f"xxhash64({', '.join(values)})" if values else "0"
