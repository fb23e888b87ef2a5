"""`lake causes` on Nav2's graph, with a bridge's headers and chosen times."""

import json
import zlib
from collections import Counter
from contextlib import nullcontext
from pathlib import Path

import msgspec
import pytest
from bridge_harness.discovered import LATCHED, Domain
from broker_harness.persistent_topics import administer, produce
from click.testing import CliRunner
from confluent_kafka.admin import NewTopic
from lake_harness.bridged_rows import START_NS
from lake_harness.inline_spark import inline_spark
from web_harness.console import chromium

from orderwire.cli.main import main
from orderwire.pipeline import Lake, TopicSource, causes, ingest_table
from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.pipeline.queries.causality import latched
from orderwire.pipeline.spark import session
from orderwire.records.names import ALIASES_TOPIC
from orderwire.records.records import RecordHeader, encode_header

pytestmark = pytest.mark.spark
DAY_MS = 86_400_000
BOOT_MS = -40 * DAY_MS
CHAIN = {
    ("odom", "/base", 1),
    ("tf", "/base", 1),
    ("tf", "/amcl", 1),
    ("tf_static", "/robot_state_publisher", 1),
    ("tf_static", "/lidar_mount", 1),
    ("scan", "/lidar", 2),
    ("second map", "/map_server", 2),
}


def as_revision_0(header):
    nodes, *_ = msgspec.msgpack.decode(zlib.decompress(header[1:]))
    nodes = [(name, [each[:5] for each in inputs]) for name, inputs in nodes]
    return header[:1] + zlib.compress(msgspec.msgpack.encode([nodes]))


class Run:
    """One run of a robot and its bridge, whose topics share a Kafka topic."""

    def __init__(self, robot, stream, boot_ms):
        self.prefix, self.stream = f"nav/{robot}", stream
        self.domain = Domain(prefix=f"{self.prefix}/")
        for _ in range(stream):  # for other GUIDs
            self.domain.add(9, "/tool", "writes", "rosout")
        self.writers = self.domain.add_nav2(START_NS + boot_ms * 10**6)
        self.records, self.sequence, self.numbers = [], 0, Counter()

    def write(self, node, topic, ms, text=None, value=None):
        guid, time_ns = self.writers[node, topic], START_NS + ms * 10**6
        self.sequence += 1
        self.numbers[guid] += 1
        own = self.stream, self.sequence, f"{self.prefix}/** in nav", "nav", self.prefix, time_ns
        graph = self.domain.graph.header(guid)
        headers = {
            "orderwire": encode_header(RecordHeader(1, *own, ())),
            "orderwire-prefix": self.prefix,
            "dds-timestamp": str(time_ns),
            "dds-sample": f"{guid}:{self.numbers[guid]}",
            "dds-graph": as_revision_0(graph) if self.prefix == "nav/old" else graph,
        }
        key = f"{self.prefix}/{topic}" + (f" {guid}" if topic in LATCHED else "")
        key = None if value else key  # a dead letter without a name may be of any topic
        value = value or json.dumps({"text": text or topic})
        record = {"key": key, "value": value, "headers": headers, "partition": 0}
        self.records.append(record | {"timestamp": time_ns // 10**6})


def last_year(robot, stream):
    run = Run(robot, stream, -400 * DAY_MS)
    run.write("/map_server", "map", -400 * DAY_MS, "last year's map")
    return run.records


def this_year(robot, stream):
    earlier = Run(robot, stream + 100, BOOT_MS - 5_000)
    earlier.write("/lidar_mount", "tf_static", BOOT_MS - 5_000, "before the reboot")
    earlier.write("/map_server", "map", BOOT_MS - 5_000, "before the reboot")
    run = Run(robot, stream + 200, BOOT_MS)
    tool = run.domain.add(8, "/rviz", "writes", "initialpose")
    run.writers["/rviz", "initialpose"] = tool
    if robot == "new":  # this volatile reader starts after the only costmap
        run.domain.add(1, "/amcl", "reads", "costmap", created_ns=START_NS)
    run.write("/local_costmap/local_costmap", "costmap", BOOT_MS)
    run.write("/lidar_mount", "tf_static", BOOT_MS)
    run.write("/map_server", "map", BOOT_MS, "first map")
    run.write("/map_server", "map", BOOT_MS + DAY_MS, "second map")
    run.write("/rviz", "initialpose", -60_000, "old, and not latched")
    for node, topic in run.writers:
        if topic == "bond":
            run.write(node, topic, -9_000 + 500 * run.sequence, value='{"a dead letter')
            run.write(node, topic, -9_000 + 500 * run.sequence - 400)
    run.write("/robot_state_publisher", "tf_static", 10)
    run.write("/lidar", "scan", 20)
    run.write("/base", "odom", 30)
    run.write("/base", "tf", 30)
    run.write("/amcl", "tf", 40)
    run.write("/controller_server", "cmd_vel_nav", 50)
    run.write("/map_server", "map", 60, "later map")
    return earlier.records + run.records


@pytest.fixture(scope="module")
def lake(servers, tmp_path_factory):
    """The robot `old` has the headers of release 0.6.0. A query fails if it reads last year."""
    lake = Lake(tmp_path_factory.mktemp("lake"))
    administer(servers, "create_topics", NewTopic("nav", 1, config={"retention.ms": "-1"}))
    for robot in "new", "old":
        produce(servers, ALIASES_TOPIC, [{"key": f"nav/{robot}/** in nav", "value": "nav"}])
    for records in last_year, this_year:
        produce(servers, "nav", records("new", 1) + records("old", 51))
        ingest_table(inline_spark(), TopicSource(bootstrap=servers), lake, topics="nav", table="t")
    CLIENTS.sweep(0)
    files = lake.statistics("t")
    oldest = Path(min(files, key=lambda path: files[path]["max._stamp_ns"]))
    oldest.write_bytes(bytes(oldest.stat().st_size))
    return lake


def command_of(robot):
    return f"text = 'cmd_vel_nav' and _source = 'nav/{robot}'"


@pytest.mark.needs("chromium")
def test_a_velocity_command_has_its_latched_inputs_and_no_heartbeat(
    spark, lake, monkeypatch, tmp_path
):
    monkeypatch.setattr(session, "spark_session", lambda _: nullcontext(spark))
    file = tmp_path / "causes.html"
    options = f"--lake={lake.root}", "--table=t", f"--where={command_of('new')}", f"--html={file}"
    output = CliRunner().invoke(main, ["lake", "causes", *options], catch_exceptions=False).stdout
    spark.sparkContext.setLogLevel("ERROR")
    with chromium() as browser:
        page = browser.new_page()
        page.goto(file.as_uri())
        result = page.evaluate("report")
        notes = page.locator(".scope").all_text_contents()
        lanes = page.locator(".lane").all_text_contents()
        first_tick = page.locator(".ticks span").first.text_content()
    found = [(each["row"].split('"')[1], each["node"], each["hops"]) for each in result["causes"]]
    assert sorted(found) == sorted(CHAIN)
    assert result["left_out"] == [{"topic": "nav/new/bond", "reason": "heartbeat"}]
    assert [(each["topic"], each["reason"]) for each in result["caveats"]] == [
        ("nav/new/**", "gap"),
        ("nav/new/costmap", "no_latched"),
        ("nav/new/initialpose", "no_rows"),
        ("nav/new/tf", "listener"),
        ("nav/new/tf_static", "listener"),
    ]
    assert "Causes: 7 inferred (2 latched before the window)." in output
    assert output.count("dead_letter") == 1
    assert notes[0] == "Left out as shared heartbeats: nav/new/bond."
    assert "services, action goals" in notes[1]
    assert "\n".join(notes) in output
    assert "/map_server (latched earlier)" in lanes
    assert first_tick == "-42 ms"


def chain(spark, lake, robot, **options):
    rows = causes(spark, lake, "t", command_of(robot), **options).collect()
    return sorted((json.loads(each.row)["text"], each.node, each.hops) for each in rows)


def test_the_headers_of_release_0_6_give_the_same_causes(spark, lake, caplog):
    assert chain(spark, lake, "old") == sorted(CHAIN)
    assert "Left out as shared heartbeats: nav/old/bond." in caplog.text


def test_the_search_for_unnamed_writers_has_a_limit(spark, lake, caplog, monkeypatch):
    monkeypatch.setattr(latched, "UNNAMED_ROWS_MAX", 1)
    found = chain(spark, lake, "old", exclude="/tf")
    assert found == [("odom", "/base", 1), ("tf_static", "/robot_state_publisher", 1)]
    assert "nav/old/tf_static: its table is too large" in caplog.text


def test_an_excluded_topic_is_not_followed(spark, lake, caplog):
    found = chain(spark, lake, "new", all=True, exclude=["/tf", "nav/*/odom", "/sacn"])
    assert found == sorted(each for each in CHAIN if each[0] == "tf_static")
    assert "Left out by request: nav/new/odom, nav/new/tf." in caplog.text
    assert "/sacn: excluded, but it matches no upstream topic" in caplog.text
