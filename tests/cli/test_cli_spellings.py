"""Commands accept each other's spellings: MQTT's wildcards, `--address` and `--brokers`."""

import json
from concurrent.futures import ThreadPoolExecutor

import click
import pytest
from click.testing import CliRunner
from polling import DEADLINE_S

from orderwire import Fifo, Topic, TransientLocal
from orderwire.cli.main import main
from orderwire.cli.shell import names
from orderwire.server.broker import BrokerProcess
from orderwire.sync import Participant

pytestmark = pytest.mark.network


def run(*arguments):
    result = CliRunner().invoke(main, list(map(str, arguments)))
    assert result.exit_code == 0, result.output
    return result


def parsed(path, *arguments):
    """Return the parameters that a command's function would receive."""
    command = main
    for name in path.split():
        command = command.get_command(click.Context(command), name)
    return command.make_context(path, list(arguments)).params


@pytest.fixture
def plant():
    with Participant("plant") as participant:
        for name in ("office/temp", "plant/oven/temp", "plant/door", "keys/#", "keys/1"):
            topic = Topic(name, Fifo(), durability=TransientLocal())
            participant.writer(topic).write(name.encode())
        yield


@pytest.mark.parametrize(
    ("pattern", "topics"),
    [
        ("plant/#", ["plant/door", "plant/oven/temp"]),
        ("/+/+/temp", ["plant/oven/temp"]),
        ("keys/#", ["keys/#", "keys/1"]),
    ],
)
def test_sub_takes_mqtt_filters(plant, pattern, topics):
    assert sorted(run("sub", pattern, "--raw", "--count", len(topics)).stdout.split()) == topics


@pytest.mark.parametrize("suffix", ["arrow", "mcap"])
def test_record_and_replay_take_mqtt_filters(plant, tmp_path, suffix):
    file = tmp_path / f"plant.{suffix}"
    run("record", file, "--read=#", "--count=5")
    # A recorded topic that is named like a filter is still selected alone.
    for pattern, samples in {"plant/#": 2, "plant/+": 1, "keys/+": 2, "keys/#": 1}.items():
        result = run("replay", file, "--topic", pattern, "--wait-readers=0", "--json")
        assert json.loads(result.stdout)["counters"]["unread"] == samples, pattern


def test_participant_takes_mqtt_filters():
    def publish():
        writer.wait_matched(1, DEADLINE_S)
        writer.write(b"hot")

    with Participant("oven") as oven, ThreadPoolExecutor() as pool:
        writer = oven.writer(Topic("plant/oven", Fifo()))
        pool.submit(publish)
        result = run("participant", "--order=fifo", "--read=plant/#", "--count=1", "--json")
    assert json.loads(result.stdout.splitlines()[0])["data"] == "hot"


@pytest.mark.parametrize(
    ("text", "warns"), [("c#/c++", False), ("a/*", False), ("keys/#/up", True), ("+/**", True)]
)
def test_a_pattern_that_is_no_mqtt_filter_keeps_its_meaning(text, warns, capsys):
    assert names.reader_pattern(text) == text
    assert ("not wildcards" in capsys.readouterr().err) == warns


@pytest.mark.parametrize(
    ("system", "adapter", "pattern"),
    [
        ("ros2", "dds.DdsAdapter", "/+/imu/#"),
        ("dds", "dds.DdsAdapter", "+/imu/#"),
        ("foxglove", "foxglove.FoxgloveAdapter", "+/imu/#"),
    ],
)
def test_every_bridge_takes_mqtt_filters(system, adapter, pattern, monkeypatch):
    selected = []

    def stop_before_connecting(*arguments, **_):
        for each in arguments:
            selected.extend(getattr(each, "patterns", ()))
        raise click.Abort

    monkeypatch.setattr(f"orderwire.cli.bridge.{adapter}", stop_before_connecting)
    monkeypatch.setattr("gc.set_threshold", lambda _: None)
    monkeypatch.setattr(f"orderwire.cli.bridge.{adapter.split('.')[0]}.run_bridge", create_adapter)
    CliRunner().invoke(main, ["bridge", system, "--out", pattern])
    assert selected == ["*/imu/**"]


def create_adapter(joining, flow, create):
    create()


def test_permissions_are_not_widened(tmp_path, capsys):
    from orderwire.cli.web import _grant

    assert "not wildcards" in run("certs", tmp_path, "oven", "--publish=plant/#").stderr
    assert _grant("ana=plant/#", ["ana"]) == ("ana", "plant/#")
    assert "not wildcards" in capsys.readouterr().err


def test_topic_takes_every_name_of_the_address(tmp_path):
    with BrokerProcess.start(tmp_path, tied=True) as broker:
        run("topic", "create", "orders", "--brokers", broker.address)
        for flag in ("--address", "--bootstrap"):
            assert "orders" in run("topic", "list", flag, broker.address).stdout


@pytest.mark.parametrize("flag", ["--address", "--brokers"])
def test_every_client_of_the_brokers_takes_both_flags(flag):
    assert parsed("fleet enrol", "r7", "login", flag, "localhost:1")["bootstrap"] == "localhost:1"
    for path in ("fleet revoke", "fleet retire"):
        assert parsed(path, "fleet/r7", flag, "localhost:1")["bootstrap"] == "localhost:1"
    assert parsed("ingest", "--lake=lake", flag, "localhost:1")["bootstrap"] == "localhost:1"
    for path in ("audit", "metrics", "count"):
        assert parsed(path, "orders", flag, "localhost:1")["source"] == "orders@localhost:1"
