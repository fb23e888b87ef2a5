"""`orderwire lake causes`, on records whose times and causes are chosen."""

import json
from contextlib import nullcontext
from types import SimpleNamespace

import pyarrow as pa
import pytest
from broker_harness.persistent_topics import produce
from click.testing import CliRunner
from lake_filters import append
from lake_harness.bridged_rows import START_NS, delete_files_without, fill_pipeline
from lake_harness.inline_spark import inline_spark
from web_harness.console import chromium

from orderwire.cli.main import main
from orderwire.pipeline import Lake, OptionError, TopicSource, causes, ingest_table
from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.pipeline.queries.causality.messages import TimeWindows
from orderwire.pipeline.spark import session
from orderwire.records.node_graph import Graph, GraphNode, NodeInput, encode_graph
from orderwire.records.records import Cause, RecordHeader, encode_header

pytestmark = pytest.mark.spark
MARKUP = "</script></body><img/src=x/onerror=alert(1)>\x1b[2J"


def ns(ms):
    return START_NS + ms * 10**6


class Stream:
    """The records of one writer. With a `node`, they are a DDS bridge's."""

    def __init__(self, log, topic, node=None, via="dds://r1"):
        log.append(self)
        self.id, self.topic, self.node, self.via = len(log), f"why/{topic}", node, via
        self.guid, self.kafka_topic = f"{self.id:02}" * 16, f"why.{topic}"
        self.records, self.sequence = [], 0

    def write(self, text, ms, *causes, arrival_ms=None, graph=None):
        self.sequence += 1
        stamp = ns(arrival_ms or ms)
        own = self.id, self.sequence, self.topic, self.kafka_topic, f"w{self.id}", stamp, causes
        headers = {"orderwire": encode_header(RecordHeader(1, *own))}
        if self.node or "mqtt" in self.via:
            headers["orderwire-via"] = self.via
        if self.node:
            headers |= {"dds-timestamp": str(ns(ms)), "dds-sample": f"{self.guid}:{self.sequence}"}
        if isinstance(self.node, GraphNode) and self.sequence == 1:
            graph = graph or Graph((self.node,))
        if graph:
            headers["dds-graph"] = encode_graph(graph)
        self.records.append({"value": json.dumps({"text": text}), "headers": headers})
        return Cause(self.id, self.sequence, self.topic, stamp)


def write_incident(log):
    """An application pages an operator after it has read a bridged robot's alarm."""
    camera = Stream(log, "image", GraphNode(MARKUP))
    camera.write("before the window", -12_000)
    camera.write("old frame", 100, arrival_ms=3_600_000)
    camera.write("frame", 400, arrival_ms=3_600_000)
    camera.write("later frame", 501, arrival_ms=3_600_000)
    Stream(log, "image", GraphNode("/camera"), "dds://r2").write("another robot's", 450)
    arm, wheels, hidden = (Stream(log, "tf", GraphNode(name)) for name in ("/arm", "/wheels", "/x"))
    arm.write("old arm", 50)
    arm.sequence += 2  # lost
    arm.write("arm", 300)
    wheels.write("wheels", 200)
    unrelated = hidden.write("another partition", 310)
    settings = Stream(log, "setting", GraphNode("/settings"))
    settings.write("setting", 10)
    settings.write("after it stopped reading", 30)
    inputs = (
        NodeInput("why/image"),
        NodeInput("why/tf", unmatched=(hidden.guid,)),
        NodeInput("why/setting", until_ns=ns(20)),
        NodeInput("why/map"),
        NodeInput("why/sonar", is_recorded=False),
    )
    alarm = Stream(log, "alarm", GraphNode("/monitor", inputs)).write("alarm", 500, unrelated)
    rota, pager = Stream(log, "rota"), Stream(log, "page")
    rota.write("old rota", 0)
    pager.write("earlier page", 450, rota.write("rota", 700))  # that clock is ahead
    rota.write("unread rota", 710)
    pager.write("page", 600, alarm)
    Stream(log, "plant", via="mqtt://plant").write("mqtt", 600, alarm)
    Stream(log, "old", "a node without a graph").write("old bridge", 600, alarm)


def write_start(log):
    """The bridge logs some stops before ROS 2 has named all the nodes that led to them."""
    Stream(log, "touch", GraphNode("/bumper")).write("touch", 10)
    Stream(log, "voltage", GraphNode("/battery")).write("voltage", 10)
    touch, voltage = NodeInput("why/touch"), NodeInput("why/voltage")
    force = NodeInput("why/force", is_recorded=False, writers={"ff" * 16: 1})
    brake, process = GraphNode("/brake", (force,)), GraphNode("", (touch, voltage))
    stops = Stream(log, "stop", brake)
    stops.write("stop 1", 20, graph=Graph((GraphNode("", (force, voltage)), process)))
    stops.write("stop 2", 30, graph=Graph((brake, process)))
    stops.write("stop 3", 40, graph=Graph((brake, GraphNode("/scale", (touch,)))))
    stops.write("stop after the bridge's restart", 50, graph=Graph((brake, process)))


@pytest.fixture(scope="module")
def lake(servers, tmp_path_factory):
    lake, log = Lake(tmp_path_factory.mktemp("lake")), []
    write_incident(log)
    write_start(log)
    for stream in log:
        produce(servers, stream.kafka_topic, stream.records)
    source = TopicSource(bootstrap=servers)
    ingest_table(inline_spark(), source, lake, topics="why/image", table="images")
    ingest_table(inline_spark(), source, lake, topics="why/**", exclude="why/image", table="t")
    CLIENTS.sweep(0)
    return lake


@pytest.fixture
def run_causes(spark, lake, monkeypatch):
    monkeypatch.setattr(session, "spark_session", lambda _: nullcontext(spark))

    def run(where, *options, status=0):
        line = ["lake", "causes", f"--lake={lake.root}", "--table=t", f"--where={where}", *options]
        result = CliRunner().invoke(main, line, catch_exceptions=False)
        assert result.exit_code == status, result.output
        return result.stderr if status else result.stdout

    yield run
    spark.sparkContext.setLogLevel("ERROR")


def known_gaps(result):
    return [(it["topic"], it["state"]) for it in result["gaps"] if it["state"] != "unknown"]


def test_all_continues_recorded_causes_by_inference(run_causes):
    result = json.loads(run_causes("text = 'page'", "--all", "--json"))
    found = [(each["row"]["text"], each["hops"], each["basis"]) for each in result["causes"]]
    recorded = ["old rota", "earlier page", "alarm", "rota"]
    inferred = ["setting", "old arm", "old frame", "wheels", "arm", "frame"]
    assert found[:4] == [(text, 1, "recorded") for text in recorded]
    assert found[4:] == [(text, 2, "inferred") for text in inferred]
    frame = [result["causes"][-1][key] for key in ("table", "topic", "time")]
    assert frame == ["images", "why/image", "2026-05-28T20:26:40.400000Z"]
    caveats = {each["topic"]: each["reason"] for each in result["caveats"]}
    # These writers log no status, so each of their topics has an unknown gap.
    with_gaps = {f"why/{each}": "gap" for each in ("alarm", "image", "rota", "setting", "tf")}
    assert caveats == {"why/map": "no_rows", "why/sonar": "unrecorded"} | with_gaps
    assert known_gaps(result) == [("why/tf", "lost")]


@pytest.mark.needs("chromium")
def test_the_chain_as_text_and_as_a_page(run_causes, tmp_path):
    file = tmp_path / "causes.html"
    text = run_causes("text = 'page'", f"--html={file}")
    lines = [line.split() for line in text.partition("\n\n")[0].splitlines()[1:]]
    assert [(line[0], line[2], line[-1]) for line in lines] == [
        ("0", "selected", 'text="page"'),
        *(("1", "recorded", f'text="{it}"') for it in ("alarm", "rota")),
        *(("2", "inferred", f'text="{it}"') for it in ("setting", "wheels", "arm", "frame")),
    ]
    assert "why/sonar: upstream, but not recorded" in text
    assert "\x1b" not in text
    with chromium() as browser:
        page = browser.new_page()
        page.goto(file.as_uri())
        shapes = ("line.recorded", "line.inferred", "circle", "img")
        assert [page.locator(each).count() for each in shapes] == [2, 4, 7, 0]
        assert page.locator(".plot .lost").first.get_attribute("title") == "2 lost"
        assert {MARKUP, "(not recorded)"} <= set(page.locator(".lane").all_text_contents())


def test_a_recorded_cause_can_be_excluded(run_causes):
    result = json.loads(run_causes("text = 'page'", "--exclude=why/alarm", "--all", "--json"))
    texts = [each["row"]["text"] for each in result["causes"]]
    assert texts == ["old rota", "earlier page", "rota"]
    assert result["left_out"] == [{"topic": "why/alarm", "reason": "excluded"}]
    assert result["unseen"] == known_gaps(result) == []
    assert [(each["topic"], each["reason"]) for each in result["caveats"]] == [("why/rota", "gap")]


def test_a_node_that_is_named_late_does_not_get_the_inputs_of_its_process(spark, lake):
    found = causes(spark, lake, "t", "text like 'stop %'", all=True).collect()
    assert [(each.topic, each.hops) for each in found] == [("why/touch", 2)] * 4


def test_mqtt_and_a_bridge_without_a_graph_give_no_basis(run_causes):
    result = json.loads(run_causes("text in ('mqtt', 'old bridge')", "--json"))
    assert [each["basis"] for each in result["effects"]] == ["none", "none"]
    assert [each["reason"] for each in result["caveats"]] == ["no_graph", "mqtt"]
    assert (result["causes"], result["summary"]) == ([], "There is no basis for finding causes.")


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["text = 'absent'"], "no row of table t matches"),
        (["txet = 1"], "invalid condition 'txet = 1'"),
        (["text ="], "invalid condition"),
        (["true", "--table=u"], "no table 'u'; the lake has images"),
        (["true", "--within=nan"], "the window is nan seconds"),
        (["true", "--exclude="], "cannot exclude ''"),
    ],
)
def test_a_mistake_is_named(run_causes, arguments, error):
    assert error in run_causes(*arguments, status=2)


def test_statistics_also_rule_out_tables_with_nested_fields(tmp_path):
    """Most ROS types have such fields."""
    flat, lake = Lake(tmp_path / "flat"), Lake(tmp_path / "nested")
    fill_pipeline(flat, files=1, file_rows=2)
    for name in "scan", "cmd":
        rows = flat.read_arrow(name).add_column(0, "linear", pa.array([{"x": 1.0}] * 2))
        append(lake, name, rows, 0)
    effect = SimpleNamespace(table="cmd", time_ns=ns(0), record_ns=ns(0))
    windows = TimeWindows(None, Lake(lake.root), [effect], 1)  # without the writer's cache
    assert windows.row_count("scan", ns(0), ns(100)) == 2
    assert windows.row_count("scan", 0, ns(-100)) == 0


def test_only_the_files_of_the_window_are_read(spark, tmp_path):
    """The first rows are gone, as after retention, and the graph has not changed since."""
    lake = Lake(tmp_path)
    fill_pipeline(lake, files=3, file_rows=5_000)
    assert delete_files_without(lake, 8_500) == 4
    found = causes(spark, lake, "obstacles", "n in (8500, 8600)", within_s=1).collect()
    chains = sorted((each.effect, each.table, json.loads(each.row)["n"]) for each in found)
    assert chains == [("obstacles/8500", "scan", 8_500), ("obstacles/8600", "scan", 8_600)]
    with pytest.raises(OptionError, match="over 100 rows"):
        causes(spark, lake, "alarm", "n between 8000 and 8100")
