"""Compares the robot's journal with a lake in Spark, without any of Orderwire's code.

A message and its row are paired by topic, DDS writer and sequence number. They are equal if all
their fields give the same JSON.
"""

import json
from collections import Counter, defaultdict
from functools import reduce
from typing import NamedTuple

import pyarrow.compute as pc
import pyarrow.parquet as pq
from deltalake import DeltaTable
from pyspark.sql import DataFrame
from pyspark.sql.types import StructType
from robot_harness import layout

KEPT = "/camera/"
BEFORE_NS = 10 * 10**9
AFTER_NS = 5 * 10**9
DELAY_NS = 2 * 10**9
"""A frame that is published this close to the window's end may reach the bridge after it."""
LATE_NS = DELAY_NS + 3 * 10**9
"""No message is stamped later than this, even if it waits for a heartbeat of Fast DDS."""
CLOCKS_MS = 20
"""The tolerance between the clocks of a node and of the bridge."""
PARAMETER_EVENTS = "/parameter_events"
EARLY = {layout.EAGER, PARAMETER_EVENTS}
"""Only these topics are published before their node has found the bridge."""
FAULTS = ("missing", "repeated", "wrong", "unexpected")
ERROR = 2
ABORTED = 6

_COUNT = """
WITH pairs AS (
    SELECT topic, publisher, number,
        count_if(NOT is_row) AS published,
        count_if(is_row) AS rows,
        min(digest) != max(digest) AS differs,
        max(if(is_row, NULL, time_ns)) AS published_ns,
        max(if(is_row, time_ns, NULL)) AS received_ns,
        startswith(topic, {kept}) AS is_kept
    FROM {both} GROUP BY topic, publisher, number
), valid AS (
    SELECT *, topic IN ({calibration}, {depth_calibration}) AS is_latched,
        lead(published_ns) OVER (PARTITION BY topic ORDER BY published_ns) AS replaced_ns
    FROM pairs WHERE is_kept
    UNION ALL SELECT *, false, NULL FROM pairs WHERE NOT is_kept
), messages AS (
    SELECT *,
        NOT is_kept OR exists(windows, w -> published_ns <= w.due_to
            AND (published_ns >= w.due_from OR is_latched AND replaced_ns IS NULL)) AS is_due,
        NOT is_kept OR exists(windows, w -> published_ns <= w.end_ns AND (received_ns >= w.start_ns
            OR is_latched AND coalesce(replaced_ns + {delay} >= w.start_ns, true))) AS is_wanted,
        topic IN ({hd_frames}, {hd_exposure})
            AND published_ns BETWEEN {filming_from} AND {filming_to} AS is_overrun
    FROM valid CROSS JOIN (SELECT from_json({windows}, {window_type}) AS windows)
), writers AS (
    SELECT topic, sum(published) AS published, sum(rows) AS rows,
        count_if(rows = 0) AS absent,
        count_if(rows = 0 AND NOT is_due) AS kept,
        if(is_kept, 0, coalesce(min(if(rows > 0, number, NULL)) - 1, 0)) AS startup,
        if(topic = {parameters} AND sum(rows) = 0, sum(published), 0) AS unseen,
        count_if(rows = 0 AND is_due AND is_overrun) AS overrun,
        count_if(rows = 0 AND topic = {alarm}) AS undefined,
        count_if(rows > 1) AS repeated,
        count_if(differs) AS wrong,
        count_if(published = 0 OR rows > 0 AND NOT is_wanted) AS unexpected,
        count_if(received_ns > published_ns + {late} AND NOT is_overrun
            AND topic NOT IN ({parameters}, {eager})) AS late
    FROM messages GROUP BY topic, publisher, is_kept
)
SELECT *, absent - kept - startup - unseen - overrun - undefined AS missing FROM writers
"""


class Window(NamedTuple):
    """The times whose kept messages may be uploaded, and within them those that must be."""

    start_ns: int
    end_ns: int
    due_from: int
    due_to: int


class Comparison(NamedTuple):
    """Each field counts messages by topic."""

    published: Counter
    rows: Counter
    kept: Counter
    """Camera messages outside all windows, which stay on the robot."""
    startup: Counter
    """Messages before their writer's first row."""
    unseen: Counter
    """Parameter events of nodes that published no further one after discovering the bridge."""
    overrun: Counter
    """The 1080p camera's messages without a row, from the time in which it overran the buffers."""
    undefined: Counter
    """Alarms without a row. Nobody has the definition of their type."""
    missing: Counter
    """All other messages without a row."""
    repeated: Counter
    wrong: Counter
    unexpected: Counter
    """Rows without a message, and camera rows outside all windows."""
    late: Counter
    """Rows that were stamped over `LATE_NS` after their publication, except the `EARLY`."""

    def excused(self):
        """Return the messages without a row for which there is a named reason."""
        return self.kept + self.startup + self.unseen + self.overrun + self.undefined

    def faults(self):
        names = *FAULTS, "late"
        return {name: dict(getattr(self, name)) for name in names if getattr(self, name)}


def publishers(journal):
    """Return the `node`, `topic`, `type`, `guid` and `count` of each publisher."""
    return [each for path in journal.glob("*.publishers") for each in json.loads(path.read_text())]


def table_name(topic):
    return topic.removeprefix("/").replace("/", ".")


def other_tables(journal, lake):
    """Return the tables that belong to no topic, such as those of dead letters."""
    tables = {path.parent.name for path in lake.glob("[!_]*/_delta_log")}
    return tables - {table_name(each["topic"]) for each in publishers(journal)}


def _data_files(lake, topic):
    """A topic with only dead letters has a table without any."""
    path = lake / table_name(topic)
    return DeltaTable(path).file_uris() if (path / "_delta_log").exists() else []


def read_table(lake, topic, columns=None):
    return pq.read_table(_data_files(lake, topic), columns=columns)


def journal_lines(journal, kind, topic):
    """Return a topic's messages in the order of their publication."""
    start = f'{{"topic":"{topic}",'
    lines = []
    for path in (journal / kind).glob("*.jsonl"):
        with path.open() as file:
            lines += [json.loads(line) for line in file if line.startswith(start)]
    return sorted(lines, key=lambda line: line["time_ns"])


def failures(journal):
    """Return the messages that must each open a window."""

    def first_failures(kind, topic, states):
        failing = set()
        for line in journal_lines(journal, kind, topic):
            items = {(line["publisher"], name): fails for name, fails in states(line["message"])}
            if any(fails and item not in failing for item, fails in items.items()):
                yield line
            failing = (failing - items.keys()) | {item for item, fails in items.items() if fails}

    def diagnoses(message):
        return [(each["name"], each["level"] >= ERROR) for each in message["status"]]

    def goals(message):
        found = message["status_list"]
        return [(each["goal_info"]["goal_id"]["uuid"], each["status"] == ABORTED) for each in found]

    return [
        *journal_lines(journal, "Builtins", layout.ALARM),
        *first_failures("Bool", layout.E_STOP, lambda message: message.items()),
        *first_failures("DiagnosticArray", layout.DIAGNOSTICS, diagnoses),
        *first_failures("GoalStatusArray", layout.STATUS, goals),
    ]


def windows(journal, lake, filming):
    """Return the window of each failure, and the one that an operator has fetched."""
    found = [Window(*filming, *filming)]
    for line in failures(journal):
        earliest_ns = line["time_ns"] - CLOCKS_MS * 10**6
        latest_ns = _stamp_ns(lake, line) + CLOCKS_MS * 10**6
        due_from = min(latest_ns, earliest_ns + DELAY_NS) - BEFORE_NS
        due_to = earliest_ns + AFTER_NS - DELAY_NS
        found.append(Window(earliest_ns - BEFORE_NS, latest_ns + AFTER_NS, due_from, due_to))
    return found


def _stamp_ns(lake, line):
    """Return when the bridge got a message, or for one without a row the latest time allowed."""
    stamps = []
    if _data_files(lake, line["topic"]):
        table = read_table(lake, line["topic"], ["_publisher", "_publisher_sequence", "_stamp_ns"])
        is_it = pc.field("_publisher") == line["publisher"]
        is_it &= pc.field("_publisher_sequence") == line["number"]
        stamps = table.filter(is_it)["_stamp_ns"].to_pylist()
    return min(stamps, default=line["time_ns"] + DELAY_NS)


def unrecorded(received, lake):
    """Count by topic what the subscriber got, and the tables lack.

    rclpy does not name a message's writer, so the writers of a topic count together.
    """
    numbers = defaultdict(Counter)
    for each in received:
        numbers[each.topic][each.number] += 1
    counts = Counter()
    for topic, got in numbers.items():
        if _data_files(lake, topic):
            got.subtract(read_table(lake, topic, ["_publisher_sequence"])[0].to_pylist())
        counts[topic] = (+got).total()
    return +counts


def unlisted_startups(comparison, account):
    """Return the missed and listed counts of each topic that `lake gaps --json` gets wrong.

    A later message shows the bridge how many it has missed. Without one, the count may be too low
    if the topic has an entry without an exact count, or all topics have one.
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
        if not comparison.startup[topic] <= listed[topic] <= missed[topic]
        or (listed[topic] < missed[topic] and not uncounted & {topic, "/**"})
    }


def compare(spark, journal, lake, filming, only_type=None):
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
    writers = spark.sql(
        _COUNT,
        both=reduce(DataFrame.union, frames),
        kept=KEPT,
        calibration=layout.CALIBRATION,
        depth_calibration=layout.DEPTH_CALIBRATION,
        hd_frames=layout.HD_FRAMES,
        hd_exposure=layout.HD_EXPOSURE,
        alarm=layout.ALARM,
        eager=layout.EAGER,
        parameters=PARAMETER_EVENTS,
        filming_from=filming[0],
        filming_to=filming[1],
        delay=DELAY_NS,
        late=LATE_NS,
        windows=json.dumps([each._asdict() for each in windows(journal, lake, filming)]),
        window_type=f"array<struct<{','.join(f'{name}:long' for name in Window._fields)}>>",
    )
    counts = {name: Counter() for name in Comparison._fields}
    for writer in writers.collect():
        for name, counter in counts.items():
            if writer[name]:
                counter[writer.topic] += writer[name]
    assert counts["published"].total() == sum(each["count"] for each in selected)
    return Comparison(**counts)


def _files(lake, topic, columns):
    if not _data_files(lake, topic):
        return []
    path = lake / table_name(topic)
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
