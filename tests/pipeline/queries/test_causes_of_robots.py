"""`pipeline.causes` on a bridged DDS robot whose messages name their true inputs."""

import json
from contextlib import ExitStack

import pytest
from bridge_harness import traced_robot
from lake_harness.inline_spark import inline_spark
from namespaces import network

from orderwire.pipeline import Lake, TopicSource, causes, ingest_fleet
from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.records.enrolled import samples_topic
from orderwire.server.broker import BrokerProcess

pytestmark = [pytest.mark.spark, pytest.mark.needs("root")]
HOPS = {"odom": 1, "cmd": 2, "touch": 3, "map": 3, "obstacles": 4, "scan": 5}


@pytest.fixture(scope="module")
def robot(tmp_path_factory):
    """The lake, the messages by id, and an alarm after the restart."""
    folder = tmp_path_factory.mktemp("robot")
    lake = Lake(folder / "lake")
    with ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("XDG_STATE_HOME", str(folder))
        [host] = stack.enter_context(network(1))
        stack.enter_context(host.entered())
        log = stack.enter_context(BrokerProcess.start(folder / "log", tied=True)).address
        stack.callback(CLIENTS.sweep, 0)
        as_enrolled = "--prefix=fleet/r1", f"--kafka-topic={samples_topic('fleet/r1')}"
        written = traced_robot.record(stack, folder, log, 5, *as_enrolled)
        source = TopicSource(bootstrap=log)
        ingest_fleet(inline_spark(), source, lake, topics="fleet/**", trim_headers=True)
    alarm = next(name for name, it in written.items() if "alarm" in name and it["run"] == 2)
    return lake, written, alarm


def by_message(spark, lake, alarm, **options):
    where = f"get_json_object(data, '$.id') = '{alarm}'"
    rows = causes(spark, lake, "alarm", where, within_s=600, **options).collect()
    found = {json.loads(json.loads(each.row)["data"])["id"]: each for each in rows}
    assert len(found) == len(rows)
    assert {each.basis for each in rows} == {"inferred"}
    return found


def test_the_graph_adds_no_table_or_row(robot):
    lake, written, _ = robot
    filled = {name for name in lake.tables() if lake.files(name)}
    assert filled == {*HOPS, "alarm", "voltage", "charge"}
    commands = lake.read_arrow("cmd").to_pylist()
    with_graph = [it for it in commands if "dds-graph" in (each["key"] for each in it["_headers"])]
    assert json.loads(with_graph[0]["data"]) in written.values()
    assert len(with_graph) < len(commands) / 2


def test_all_has_every_true_cause_and_no_unrelated_topic(spark, robot):
    lake, written, alarm = robot
    true, waiting = set(), [alarm]
    while waiting:
        new = set(written[waiting.pop()]["inputs"]) - true
        true |= new
        waiting += new
    assert {written[name]["run"] for name in true if name.startswith("scan")} == {1, 2}
    found = by_message(spark, lake, alarm, all=True)
    assert {name.partition(":")[0] for name in true - found.keys()} == {"contact", "force"}
    assert {(each.table, each.hops) for each in found.values()} == set(HOPS.items())


def test_the_chain_passes_the_loop_once_and_ends_at_the_restarted_sensor(spark, robot, caplog):
    lake, written, alarm = robot
    found = by_message(spark, lake, alarm)
    chain = [(each.table, each.hops) for each in found.values()]
    assert sorted(set(chain) - {("odom", 3)}) == sorted(HOPS.items())
    assert len(chain) == len(set(chain))
    names = {each.table: name for name, each in found.items()}
    assert (found[names["scan"]].node, written[names["scan"]]["run"]) == ("/lidar", 2)
    assert found[names["scan"]].input_of == [found[names["obstacles"]].id]
    assert found[names["obstacles"]].node == "/filter"
    assert found[names["odom"]].node.startswith("participant ")
    [used] = written[names["map"]]["inputs"]  # the mapper has a backlog of 3
    assert int(names["obstacles"].split(":")[2]) >= int(used.split(":")[2]) + 3
    assert "fleet/r1/contact: upstream, but not recorded" in caplog.text
    assert "fleet/r1/force: part of the window is still on the robot" in caplog.text
    assert "parameter_events" not in caplog.text
