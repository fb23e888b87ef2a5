"""The rows of any typed tables as messages with common columns, read only around some times."""

import json
import operator
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from datetime import datetime
from functools import cached_property, reduce
from typing import Any, NamedTuple, TypeAlias

from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import ArrayType, BinaryType

from orderwire.base import NS_PER_S, NS_PER_US
from orderwire.pipeline.decoding.kinds import source_names
from orderwire.pipeline.log.order_columns import ORDER
from orderwire.pipeline.log.trimmed_headers import ABSENT, PUBLISHER_PATTERN
from orderwire.pipeline.queries.names import table_names
from orderwire.pipeline.queries.results import json_object
from orderwire.pipeline.storage.delta_log import logged_field
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.snapshot import Snapshot
from orderwire.pipeline.storage.statistics import TRUNCATED_TIME, is_within
from orderwire.records.bridged import SYSTEMS, VIA, number_headers, time_headers
from orderwire.records.node_graph import GRAPH_HEADER, REPEAT_NS
from orderwire.records.records import HEADER, PREFIX_HEADER

DELAY_NS = 10 * NS_PER_S
"""A row is found if its record time or its `_time` is this close to the window."""
VALUE_LENGTH_MAX = 65_536
"""A longer array or binary column, such as an image's pixels, is null in `row`."""
GRAPHED = "graphed"
"""The kind of a message from a bridged system with a node graph, whose causes are inferred."""
REQUIRED = ("_topic", "_partition", "_offset", "_timestamp_ms", "_headers", *ORDER.names)
_TIME_MAX_NS = 2**63 - 1
_TOPIC_COLUMNS = ("_topic_name", "_stream_topic")
_BOUNDED_COLUMNS = (*_TOPIC_COLUMNS, "_stream", "_stamp_ns", "_time")
_STATISTICS = {"min": "minValues", "max": "maxValues", "null_count": "nullCount"}

Interval: TypeAlias = tuple[int, int]


class CausalRow(NamedTuple):
    """The columns of `as_messages` that the driver needs. Later messages are greater."""

    time_ns: int
    """The time of publication, or else the record time."""
    sequence: int
    stream: int
    record_ns: int
    id: str
    table: str
    topic: str
    kind: str
    """`orderwire`, `plain`, `GRAPHED`, or the name of a bridged system without a node graph."""
    writer: str
    """The id of a bridged publisher, or else the participant's name."""
    domain: str
    """Identifies a DDS domain: the bridge's prefix, or else the bridge's name for the domain."""
    type_name: str
    is_latched: bool
    """Whether it is latched by its publisher, whose id then ends the record's key."""


def _header(name: str) -> Column:
    return F.expr(f"get(filter(_headers, h -> h.key = '{name}'), 0).value")


def _header_text(name: str) -> Column:
    return F.make_valid_utf8(_header(name).cast("string"))


def _published_ns(headers: Iterable[str]) -> Column:
    return F.coalesce(*(_header_text(name).try_cast("long") for name in headers))


def _publisher(rows: DataFrame) -> Column:
    """Return the id of a bridged publisher. A trimmed row has it only in `_publisher`."""
    names = number_headers()
    ids = [F.substring_index(_header_text(name), ":", 1) for name in names]
    if ("_publisher", "string") in rows.dtypes:
        is_trimmed = F.isnotnull("_causes") & _header(HEADER).isNull()
        is_absent = F.expr(f"exists(_headers, h -> h.key = '{ABSENT}' and h.value = '{names[0]}')")
        is_left_out = is_trimmed & ~is_absent & F.col("_publisher").rlike(PUBLISHER_PATTERN)
        ids.insert(1, F.when(is_left_out, F.col("_publisher")))
    return F.coalesce(*ids)


def _kind() -> Column:
    """A message that has passed through any system without a node graph counts as that one's."""
    via = _header_text(VIA)
    without_graph = [
        F.when(via.contains(system.scheme), system.name)
        for system in SYSTEMS
        if not system.has_node_graph
    ]
    graphed_ns = _published_ns(system.time_header for system in SYSTEMS if system.has_node_graph)
    return F.coalesce(
        *without_graph,
        F.when(graphed_ns.isNotNull(), GRAPHED),
        F.when(F.col("_causes").isNotNull(), "orderwire"),
        F.lit("plain"),
    )


def as_messages(rows: DataFrame, table: str) -> DataFrame:
    """Return the fields of `CausalRow`, `graph`, `row`, and those that `causal_past` needs."""

    def optional(name: str) -> Column:
        return F.col(name) if name in rows.columns else F.lit(None)

    published_ns = _published_ns(time_headers())
    record_ns = F.expr("coalesce(_stamp_ns, try_multiply(_timestamp_ms, 1000000), 0)")
    guid = _publisher(rows)
    origin = F.substring_index(_header_text(VIA), " ", 1)
    kind = _kind()
    columns = {
        "time_ns": F.coalesce(published_ns, record_ns),
        "sequence": F.coalesce("_sequence", F.lit(0)),
        "stream": F.coalesce("_stream", F.lit(0)),
        "record_ns": record_ns,
        "id": F.concat_ws("/", "_topic", "_partition", "_offset"),
        "table": F.lit(table),
        "topic": F.coalesce(optional("_topic_name"), "_stream_topic", "_topic"),
        "kind": kind,
        "writer": F.coalesce(guid, "_source", F.lit("")),
        "domain": F.coalesce(optional("_robot"), _header_text(PREFIX_HEADER), origin, F.lit("")),
        "type_name": F.coalesce(optional("_type_name").cast("string"), F.lit("")),
        "is_latched": F.coalesce(optional("_key").cast("string").endswith(guid), F.lit(False)),
        "graph": _header(GRAPH_HEADER),
        "row": _row_json(rows),
        # A bridge records the order in which it forwarded messages, not what their writers read.
        "_causes": F.when(kind == "orderwire", F.col("_causes")).otherwise(F.array()),
    }
    unchanged = [name for name in REQUIRED if name not in ("_causes", "_headers")]
    return rows.select(*(value.alias(name) for name, value in columns.items()), *unchanged)


def _row_json(rows: DataFrame) -> Column:
    values = []
    for field in rows.drop("_headers").schema:
        value = F.col("`" + field.name.replace("`", "``") + "`")
        if isinstance(field.dataType, BinaryType):
            value = F.when(F.length(value) <= VALUE_LENGTH_MAX, value)
        elif isinstance(field.dataType, ArrayType):
            value = F.when(F.size(value) <= VALUE_LENGTH_MAX, value)
        values.append((field.name, value, field.dataType))
    return json_object(values)


class TimeWindows:
    """Reads the time before some messages. Statistics rule out the other tables and files."""

    def __init__(
        self, spark: SparkSession, lake: Lake, effects: Collection[CausalRow], within_ns: int
    ) -> None:
        self.spark = spark
        self.within_ns = within_ns
        self._lake = lake
        self._any_table = next(iter(effects)).table
        self._frames: dict[str, DataFrame] = {}
        ends_ns = {at for each in effects for at in (each.time_ns, each.record_ns)}
        before_ns = within_ns + REPEAT_NS + DELAY_NS
        self._intervals = [(end_ns - before_ns, end_ns + DELAY_NS) for end_ns in ends_ns]
        self._included: dict[str, set[Interval]] = defaultdict(set)
        self._topic_files: dict[str, list[tuple[str, Mapping[str, Any]]]] = {}

    def start_ns(self, effect: CausalRow) -> int:
        """Return the time of the earliest message that counts as a cause."""
        return max(0, effect.time_ns - self.within_ns)

    def include(self, message: CausalRow) -> None:
        """Also read this message from now on, although it is before the windows."""
        self._included[message.table].add((message.record_ns, message.record_ns))
        self._frames.pop(message.table, None)

    def row_count(self, topic: str, start_ns: int, end_ns: int) -> int:
        """Return the rows of the files that may have a topic's messages between two times."""
        files = [file for _, file in self._files_of(topic) if _may_overlap(file, start_ns, end_ns)]
        return sum(file.get("num_records") or 1 for file in files)

    def during(self, wanted: Iterable[tuple[str, Interval]], writers: Collection[str]) -> DataFrame:
        """Return `as_messages` of the tables of some topics, at other times than the windows.

        With `writers`, the rows of other DDS writers need not be read.
        """
        intervals = defaultdict(list)
        for topic, interval in set(wanted):
            for table in {table for table, _ in self._files_of(topic)}:
                intervals[table].append(interval)
        frames = [self._read(table, intervals[table], writers) for table in sorted(intervals)]
        return reduce(lambda one, other: one.union(other), frames)

    def of_topics(self, topics: Collection[str]) -> DataFrame:
        """Return `as_messages` of these topics."""
        tables = self._tables_with(_TOPIC_COLUMNS, topics)
        return self.of_tables(tables).where(F.col("topic").isin(*topics))

    def of_streams(self, streams: Collection[int]) -> DataFrame:
        """Return `as_messages` of these streams."""
        tables = self._tables_with(("_stream",), streams)
        return self.of_tables(tables).where(F.col("_stream").isin(*streams))

    def of_tables(self, tables: Collection[str]) -> DataFrame:
        """Return `as_messages` of these tables."""
        if not tables:
            return self._frame(self._any_table).limit(0)
        return reduce(lambda one, other: one.union(other), map(self._frame, sorted(tables)))

    def _frame(self, table: str) -> DataFrame:
        if table not in self._frames:
            self._frames[table] = self._read(table, [*self._intervals, *self._included[table]])
        return self._frames[table]

    def _read(
        self, table: str, intervals: Iterable[Interval], writers: Collection[str] = ()
    ) -> DataFrame:
        version, _ = self._tables[table]
        names = source_names(self._lake.schema(table, version))
        time_columns = [name for name in names if name.endswith("_time")]
        conditions = []
        for interval in _merged(intervals):
            conditions.append(F.col("_stamp_ns").between(*interval))
            start, end = (F.timestamp_micros(F.lit(at // NS_PER_US)) for at in interval)
            conditions += [F.col(name).between(start, end) for name in time_columns]
        rows = self._lake.read(self.spark, table, version=version)
        if writers and "_publisher" in names:
            rows = rows.where(F.col("_publisher").isin(*set(writers)) | F.isnull("_publisher"))
        return as_messages(rows.where(reduce(operator.or_, conditions)), table)

    def _files_of(self, topic: str) -> list[tuple[str, Mapping[str, Any]]]:
        if topic not in self._topic_files:
            self._topic_files[topic] = [
                (table, file)
                for table, (_, files) in self._tables.items()
                for file in files
                if _may_hold(file, _TOPIC_COLUMNS, [topic])
            ]
        return self._topic_files[topic]

    @cached_property
    def _tables(self) -> dict[str, tuple[int, list[Mapping[str, Any]]]]:
        """The version of each typed table, and the statistics of its files."""
        tables = {}
        for name in table_names(self._lake):
            snapshot = self._lake.existing(name)
            if set(REQUIRED).issubset(snapshot.columns.names):
                tables[name] = snapshot.version(), _statistics(snapshot)
        return tables

    def _tables_with(self, columns: Collection[str], values: Collection[Any]) -> list[str]:
        return [
            name
            for name, (_, files) in self._tables.items()
            if any(_may_hold(file, columns, values) for file in files)
        ]


def _statistics(table: Snapshot) -> list[Mapping[str, Any]]:
    """Read the statistics of each data file from the Delta log.

    `Snapshot.files` lacks the columns after a struct.
    """
    paths = (file["path"] for file in table.files.values())
    files: list[Mapping[str, Any]] = []
    for text in logged_field(table.root, table.version(), paths, "stats").values():
        logged = json.loads(text or "{}")
        file = {"num_records": logged.get("numRecords")}
        for prefix, key in _STATISTICS.items():
            values = logged.get(key) or {}
            file |= {f"{prefix}.{column}": values.get(column) for column in _BOUNDED_COLUMNS}
        files.append(file)
    return files


def _merged(intervals: Iterable[Interval]) -> list[Interval]:
    merged: list[Interval] = []
    for start_ns, end_ns in sorted(intervals):
        if merged and start_ns <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], end_ns)
        else:
            merged.append((start_ns, end_ns))
    return [(max(0, start_ns), min(end_ns, _TIME_MAX_NS)) for start_ns, end_ns in merged]


def _may_overlap(file: Mapping[str, Any], start_ns: int, end_ns: int) -> bool:
    low_ns = file.get("min._stamp_ns")
    high_ns = file.get("max._stamp_ns")
    if low_ns is None or high_ns is None or (low_ns <= end_ns and start_ns <= high_ns):
        return True
    try:
        low_s = datetime.fromisoformat(file["min._time"]).timestamp()
        high_s = datetime.fromisoformat(file["max._time"]).timestamp()
    except (TypeError, ValueError):  # the column is absent, or a field of the records
        return False
    high_s += TRUNCATED_TIME.total_seconds()
    return low_s <= end_ns / NS_PER_S and start_ns / NS_PER_S <= high_s


def _may_hold(file: Mapping[str, Any], columns: Iterable[str], values: Iterable[Any]) -> bool:
    """Return whether the first of the columns that is not null may have one of the values."""
    for column in columns:
        low = file.get(f"min.{column}")
        high = file.get(f"max.{column}")
        if low is None or high is None:
            continue
        if "*" in str(low) + str(high):  # a pattern, whose topics are in an earlier column
            return True
        is_in_bounds = any(is_within(value, low, high) for value in values)
        return file.get(f"null_count.{column}") != 0 or is_in_bounds
    return True
