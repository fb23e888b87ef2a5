"""A bridge as a service: its file, its state directory and its readiness."""

import os
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from bridge_harness.processes import Bridge, Mosquitto
from broker_harness.persistent_topics import consume, persistent
from click.testing import CliRunner
from loopback import free_members
from polling import DEADLINE_S
from process_harness.systemd_unit import Unit
from snippets import snippets
from view_cluster import until

from orderwire import sync
from orderwire.cli.bridge import running
from orderwire.cli.bridge.spooling import default_spool
from orderwire.cli.main import main
from orderwire.recorder.mqtt.sessions import MqttSessions
from orderwire.recorder.report import Report
from orderwire.server.broker import BrokerProcess

MANUAL = Path(__file__).parents[2] / "docs" / "operating" / "deployment.md"
MQTT = "mqtt", "--url=mqtt://127.0.0.1:1"
LOG = "127.0.0.1:1"


def readiness(address):
    try:
        response = urllib.request.urlopen(f"http://{address}/readyz", timeout=DEADLINE_S)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.read().decode()


@pytest.fixture
def prepare(monkeypatch):
    """Return a function that runs a command up to the point at which its bridge would connect."""
    bridges = []

    async def run(bridge):
        bridges.append(bridge)

    def invoke(*arguments, env=None):
        result = CliRunner().invoke(main, ["bridge", *map(str, arguments)], env=env)
        assert result.exit_code == 0, result.output
        return bridges.pop()

    monkeypatch.setattr(running.Bridge, "run", run)
    monkeypatch.setattr(running, "log_to_stderr", lambda: None)
    return invoke


def joining_of(bridge):
    return bridge._settings.create_participant.__self__


def problems(bridge):
    return [each for each in bridge.unready() if not each.startswith("not connected")]


@pytest.mark.parametrize("system", [MQTT, ("ros2",), ("dds",)])
@pytest.mark.parametrize("log", [f"--brokers={LOG}", f"--address={LOG}", None])
def test_a_bridge_with_a_log_is_not_ready_unless_it_logs_or_declines(prepare, caplog, system, log):
    arguments = *system, "--in=a", *filter(None, [log])
    env = {} if log else {"ORDERWIRE_ADDRESS": LOG}
    [problem] = problems(prepare(*arguments, env=env))
    assert "--durability persistent" in problem
    assert problem in caplog.messages
    for durability in ("persistent", "source", "volatile"):
        assert not problems(prepare(*arguments, f"--durability={durability}", env=env))


def test_a_bridge_without_a_log_or_input_is_ready(prepare):
    assert not problems(prepare(*MQTT, "--in=a"))
    assert not problems(prepare(*MQTT, "--out=a", f"--address={LOG}"))


def test_a_missing_default_spool_must_be_accepted(prepare, state_home):
    state_home.touch()
    arguments = *MQTT, "--in=a", f"--brokers={LOG}", "--durability=persistent"
    [problem] = problems(bridge := prepare(*arguments, "--spool-sync-ms=500"))
    assert joining_of(bridge).spool_sync_ms is None
    assert "--no-spool" in problem
    assert not problems(prepare(*arguments, "--no-spool"))


@pytest.mark.parametrize(("reason", "live"), [("denied", 0), ("not_logged", 3)])
def test_a_bridge_that_has_dropped_everything_is_not_ready(reason, live):
    report = Report()
    report.set_connected("orderwire", True)
    report.events["in", "forwarded"] = live
    report.drop("in", reason, "refused", 3)
    assert report.unready() == [f"every incoming message so far was dropped: {reason}"]
    report.events["in", "forwarded"] += 1
    assert not report.unready()


@pytest.mark.needs("mosquitto")
def test_a_bridge_that_logs_nothing_still_forwards(stack, tmp_path):
    server = Mosquitto(stack, tmp_path)
    bridge = Bridge(stack, tmp_path, "mqtt", f"--url={server.url}", "--in=a", f"--brokers={LOG}")
    bridge.wait_for("connected to")
    server.publish("a", "-m", "1")
    until(lambda: bridge.count("in") == 1)
    assert "--durability persistent" in readiness(bridge.http)
    assert bridge.stop() == 0


@pytest.mark.parametrize("form", ["--config {}", "--config={} mqtt", "mqtt --config {}"])
def test_the_command_line_overrides_the_file(prepare, tmp_path, form):
    file = tmp_path / "bridge.toml"
    file.write_text(
        'system = "mqtt"\nurl = "mqtt://127.0.0.1:1"\nin = ["a/#", "b c"]\nprefix = "one"\n'
        f'durability = "persistent"\nbrokers = "{LOG}"\nspool = "here"\n'
    )
    bridge = prepare(*form.format(file).split(), "--prefix=two")
    assert bridge._settings.role.patterns == ("two/a/**", "two/b%20c")
    assert joining_of(bridge).spool == tmp_path / "here"


@pytest.mark.parametrize(
    ("system", "text", "message"),
    [
        ((), 'in = "a"', "key 'system' is missing; expected one of ros2, dds, mqtt, foxglove"),
        ((), 'system = ["mqtt"]', "key 'system' is ['mqtt']"),
        (("mqtt",), 'system = "ros2"', "but this is `bridge mqtt`"),
        (("mqtt",), 'broker = "a"', "did you mean 'brokers'?"),
        (("foxglove",), "port = -1", "--port is set by the key 'port'"),
    ],
)
def test_a_wrong_file_is_explained(tmp_path, system, text, message):
    (file := tmp_path / "bridge.toml").write_text(text)
    result = CliRunner().invoke(main, ["bridge", *system, f"--config={file}"])
    assert (result.exit_code, message in result.output) == (2, True), result.output


def test_a_file_for_ros_finds_its_types_beside_it(prepare, tmp_path):
    (tmp_path / "dock").mkdir()
    (tmp_path / "dock" / "Sign.msg").write_text("bool lit\n")
    (file := tmp_path / "bridge.toml").write_text('system = "ros2"\nin = "/**"\ntypes = ["dock"]')
    naming = prepare("--config", file)._adapter._naming
    assert naming.schema("dock::msg::dds_::Sign_").definition == b"bool lit\n"


def test_state_in_the_users_directory_stays_in_use(tmp_path, monkeypatch):
    earlier = default_spool("mqtt", "server", ["a"])
    with sync.Participant("ana", brokers=LOG, spool=earlier) as ana:
        ana.writer(persistent("a")).write(b"kept")
    before = MqttSessions("server", "host", ["a"], "chosen")
    before.save(resumed=False)
    before.close()

    monkeypatch.setenv("STATE_DIRECTORY", f"{tmp_path}/service:{tmp_path}/second")
    assert default_spool("mqtt", "another", ["a"]).parent == tmp_path / "service" / "spool"
    assert default_spool("mqtt", "server", ["a"]) == earlier
    (empty := tmp_path / "service" / "spool" / earlier.name).mkdir()
    assert default_spool("mqtt", "server", ["a"]) == earlier
    renamed = default_spool("mqtt", "server", ["a", "b"])
    assert (renamed.parent, earlier.exists(), empty.exists()) == (earlier.parent, False, True)
    after = MqttSessions("server", "host", ["b"], "chosen")
    after.close()
    assert after.current.patterns == ("a",)


@pytest.mark.needs("mosquitto", "root")
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a mount namespace")
def test_the_manuals_unit_records_through_an_outage_and_a_restart(stack, tmp_path):
    blocks = [each.code for each in snippets(MANUAL.read_text())]
    server, (log, http) = Mosquitto(stack, tmp_path), free_members("log", "http").values()
    config = next(each for each in blocks if 'system = "mqtt"' in each)
    for port, address in {1883: server.address, 9092: log, 9101: http}.items():
        config = config.replace(f'127.0.0.1:{port}"', f'{address}"')
    (tmp_path / "bridge.toml").write_text(config)

    def start():
        unit = Unit(stack, tmp_path, "bridge")
        journal, process = unit.journal, unit.process
        until(lambda: "connected to" in journal.read_text() or process.poll())
        assert process.poll() is None
        return unit

    def has_spooled():
        with urllib.request.urlopen(f"http://{http}/metrics", timeout=DEADLINE_S) as response:
            return b"\norderwire_spool_samples 5" in response.read()

    service = start()
    server.publish("plant/boiler", lines=range(5))
    until(has_spooled)
    assert service.stop() == 0
    assert {each.name for each in service.state.iterdir()} == {"spool", "mqtt-sessions", "names"}
    stack.enter_context(BrokerProcess.start(tmp_path / "log", listen=log, tied=True))
    service = start()
    until(lambda: not has_spooled() and readiness(http) == "ok\n")
    assert service.stop() == 0
    assert [int(each.value()) for each in consume(log, "plant")] == [*range(5)]
