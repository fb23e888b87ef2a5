"""Compares the robot's journal with a lake in Spark, without any of Orderwire's code.

A message and its row are paired by topic, DDS writer and sequence number. They are equal if all
their fields give the same JSON.
"""

import json
from collections import Counter
from functools import reduce
from typing import NamedTuple

import pyarrow.parquet as pq
from deltalake import DeltaTable
from pyspark.sql import DataFrame
from pyspark.sql.types import StructType
from robot_harness.layout import CALIBRATION, E_STOP

KEPT = "/camera/"
BEFORE_NS = 10 * 10**9
AFTER_NS = 5 * 10**9
DELAY_NS = 2 * 10**9
"""A frame that is published this close to the window's end may reach the bridge after it."""
CLOCKS_MS = 20
"""The tolerance between the clocks of a node and of the bridge."""
PARAMETER_EVENTS = "/parameter_events"
FAULTS = ("missing", "repeated", "wrong", "unexpected")

_COUNT = """
WITH messages AS (
    SELECT topic, publisher, number,
        count_if(NOT is_row) AS published,
        count_if(is_row) AS rows,
        min(digest) != max(digest) AS differs,
        max(if(is_row, NULL, time_ns)) AS published_ns,
        max(if(is_row, time_ns, NULL)) AS received_ns,
        startswith(topic, {kept}) AND topic != {calibration} AS is_kept
    FROM {both} GROUP BY topic, publisher, number
), writers AS (
    SELECT topic, sum(published) AS published, sum(rows) AS rows,
        count_if(rows = 0) AS absent,
        count_if(rows = 0 AND is_kept AND published_ns NOT BETWEEN {due_from} AND {due_to}) AS kept,
        if(is_kept, 0, coalesce(min(if(rows > 0, number, NULL)) - 1, 0)) AS startup,
        if(topic = {parameters} AND sum(rows) = 0, sum(published), 0) AS unseen,
        count_if(rows > 1) AS repeated,
        count_if(differs) AS wrong,
        count_if(published = 0 OR is_kept AND rows > 0
            AND (received_ns < {start} OR published_ns > {end})) AS unexpected
    FROM messages GROUP BY topic, publisher, is_kept
)
SELECT *, absent - kept - startup - unseen AS missing FROM writers
"""


class Comparison(NamedTuple):
    """Each field counts messages by topic."""

    published: Counter
    rows: Counter
    kept: Counter
    """Camera messages outside the e-stop's window, which stay on the robot."""
    startup: Counter
    """Messages before their writer's first row."""
    unseen: Counter
    """Parameter events of nodes that published no further one after discovering the bridge."""
    missing: Counter
    """All other messages without a row."""
    repeated: Counter
    wrong: Counter
    unexpected: Counter
    """Rows without a message, and camera rows outside the window."""

    def faults(self):
        return {name: dict(getattr(self, name)) for name in FAULTS if getattr(self, name)}


def publishers(journal):
    """Return the `node`, `topic`, `type`, `guid` and `count` of each publisher."""
    return [each for path in journal.glob("*.publishers") for each in json.loads(path.read_text())]


def table_name(topic):
    return topic.removeprefix("/").replace("/", ".")


def other_tables(journal, lake):
    """Return the tables that belong to no topic, such as those of dead letters."""
    tables = {path.parent.name for path in lake.glob("[!_]*/_delta_log")}
    return tables - {table_name(each["topic"]) for each in publishers(journal)}


def read_table(lake, topic):
    return pq.read_table(DeltaTable(lake / table_name(topic)).file_uris())


def window(lake):
    """Return the times that certainly belong to the e-stop's window, in nanoseconds."""
    earliest_ns, latest_ns = _trigger_times(lake)
    return latest_ns - BEFORE_NS, earliest_ns + AFTER_NS


def _trigger_times(lake):
    """The first `true` triggers after its publication, and is logged once the window is stored."""
    rows = read_table(lake, E_STOP).select(["data", "_time", "_stamp_ns"]).sort_by("_stamp_ns")
    pressed = next(row for row in rows.to_pylist() if row["data"])
    earliest_ms = round(pressed["_time"].timestamp() * 1000) - CLOCKS_MS
    latest_ms = pressed["_stamp_ns"] // 10**6 + CLOCKS_MS
    return earliest_ms * 10**6, latest_ms * 10**6


def unlisted_startups(comparison, account):
    """Return the missed and listed counts of each topic that `lake gaps --json` gets wrong.

    Only a later message shows the bridge how many it has missed, so a topic with unseen messages
    needs an entry without an exact count.
    """
    listed = Counter()
    uncounted = set()
    for gap in account["gaps"]:
        if gap["reason"] == "startup":
            topic = gap["topic"].removeprefix(gap["source"])
            listed[topic] += gap["count"] or 0
            if gap["count"] is None or gap["is_lower_bound"]:
                uncounted.add(topic)
    missed = comparison.startup + comparison.unseen
    return {
        topic: (missed[topic], listed[topic])
        for topic in missed | listed
        if listed[topic] != comparison.startup[topic]
        or (comparison.unseen[topic] and topic not in uncounted)
    }


def compare(spark, journal, lake, only_type=None):
    """Compare all topics, or those of one type. The folder `lake` must have that name."""
    spark = spark.newSession()
    spark.conf.set("spark.sql.sources.parallelPartitionDiscovery.threshold", 10**6)
    spark.conf.set("spark.sql.files.openCostInBytes", 2**16)
    spark.conf.set("spark.sql.codegen.wholeStage", False)
    selected = [each for each in publishers(journal) if only_type in (None, each["type"])]
    frames = []
    for kind in sorted({each["type"] for each in selected}):
        columns = {}
        for path in (journal / kind).glob("*.columns"):  # the versions of a type share a table
            columns |= json.loads(path.read_text())
        topics = {each["topic"] for each in selected if each["type"] == kind}
        frames.append(_messages(spark, journal / kind, columns))
        if files := [file for topic in topics for file in _files(lake, topic, columns)]:
            frames.append(_rows(spark, files, columns))
    earliest_ns, latest_ns = _trigger_times(lake)
    writers = spark.sql(
        _COUNT,
        both=reduce(DataFrame.union, frames),
        kept=KEPT,
        calibration=CALIBRATION,
        parameters=PARAMETER_EVENTS,
        start=earliest_ns - BEFORE_NS,
        end=latest_ns + AFTER_NS,
        due_from=min(latest_ns, earliest_ns + DELAY_NS) - BEFORE_NS,
        due_to=earliest_ns + AFTER_NS - DELAY_NS,
    )
    counts = {name: Counter() for name in Comparison._fields}
    for writer in writers.collect():
        for name, counter in counts.items():
            if writer[name]:
                counter[writer.topic] += writer[name]
    assert counts["published"].total() == sum(each["count"] for each in selected)
    return Comparison(**counts)


def _files(lake, topic, columns):
    path = lake / table_name(topic)
    if not (path / "_delta_log").exists():
        return []
    table = DeltaTable(path)
    schema = StructType.fromJson(json.loads(table.schema().to_json()))
    found = {each.name: each.dataType.simpleString() for each in schema if each.name[0] != "_"}
    assert found == columns, f"{path.name} has the columns {found} instead of {columns}"
    return table.file_uris()


def _messages(spark, folder, columns):
    members = ",".join(
        f"{name}:{'string' if kind == 'binary' else kind}" for name, kind in columns.items()
    )
    schema = f"topic string, publisher string, number long, time_ns long, message struct<{members}>"
    lines = spark.read.json(str(folder), schema, mode="FAILFAST", pathGlobFilter="*.jsonl")
    digest = "xxhash64(to_json(message)) AS digest"
    return lines.selectExpr("topic", "publisher", "number", "time_ns", digest, "false AS is_row")


def _rows(spark, files, columns):
    metadata = {"_publisher": "string", "_publisher_sequence": "long", "_stamp_ns": "long"}
    schema = ",".join(f"{name} {kind}" for name, kind in (columns | metadata).items())
    values = ",".join(
        f"sha1({name}) AS {name}" if kind == "binary" else name for name, kind in columns.items()
    )
    topic = "replace(regexp_extract(_metadata.file_path, '.*/lake(/[^/]+)/'), '.', '/')"
    rows = spark.read.schema(schema).parquet(*files)
    return rows.selectExpr(topic, *metadata, f"xxhash64(to_json(struct({values})))", "true")
