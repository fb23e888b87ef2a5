"""`orderwire init` writes settings that their commands accept, or nothing at all."""

import asyncio
import errno
import json
import os
import re
import socket
import stat
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from bridge_harness.mqtt_server import MockServer
from bridge_harness.processes import Mosquitto, program
from click.testing import CliRunner
from loopback import free_members
from polling import DEADLINE_S
from process_harness.set_ups import settings
from snippets import ROOT

from orderwire.cli import bridge, broker, ingest, up
from orderwire.cli.ingest.checks import check_options
from orderwire.cli.init import changes, machine_zone, services
from orderwire.cli.init.plant import EVERY_TOPIC
from orderwire.cli.init.set_up import PortChooser
from orderwire.cli.main import main
from orderwire.net.security.authority import Authority

ENROLMENT = ROOT / "tests/compat/enrolment-1.json"
PASSWORD = json.loads(ENROLMENT.read_text())["password"]
SECRETS = {
    "plant": set(),
    "server": {"admin.properties", "users.txt", "keys/ca.key", "keys/server.key"},
    "robot": {"robot.properties"},
}
SECRETS["named server"] = SECRETS["server"]
KINDS = [pytest.param("plant", marks=pytest.mark.needs("mosquitto")), *list(SECRETS)[1:]]


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(sys.modules["orderwire.cli.init.plant"], "LISTEN_S", 0.1)
    monkeypatch.setattr(sys.modules["orderwire.cli.init.robot"], "LOGIN_S", 0.1)
    monkeypatch.delenv("ORDERWIRE_MQTT_PASSWORD", raising=False)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def arguments(kind, stack, tmp_path):
    """The words of a valid command, without its folder."""
    if kind == "plant":
        return "plant", "--url", Mosquitto(stack, tmp_path).url
    if kind == "robot":
        return "robot", "--enrolment", ENROLMENT
    return "server", "--host", "127.0.0.1" if kind == "server" else "localhost"


def init(*arguments, status=0, **options):
    done = CliRunner().invoke(main, ["init", *map(str, arguments)], **options)
    assert done.exit_code == status, done.output
    assert isinstance(done.exception, SystemExit | None)
    return done


def init_with_tls(*arguments, status=0):
    """Run `init plant` as a process, because paho leaves the socket of a failed handshake open."""
    command = sys.executable, "-m", "orderwire", "init", "plant", *arguments
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert (done.returncode, "Traceback" in done.stderr) == (status, False), done.stderr
    return done.stderr


def files_in(folder):
    return {str(path.relative_to(folder)): path for path in folder.rglob("*") if path.is_file()}


def check(file):
    """Parse a file with the command that reads it."""
    if file.stem == "bridge":
        command = bridge.command.commands[settings(file)["system"]]
    else:
        command = {"up": up, "ingest": ingest, "broker": broker}[file.stem].command
    required = {"ingest": ["--follow", "--address=127.0.0.1:1"], "broker": ["--data=d"]}
    words = [f"--config={file}", *required.get(file.stem, ())]
    with command.make_context(file.stem, words) as context:
        if file.stem == "ingest":
            check_options(context)


@pytest.mark.parametrize("systemd", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_each_key_has_a_comment_and_is_valid(kind, arguments, systemd, tmp_path, monkeypatch):
    monkeypatch.setattr(services, "check", lambda *_: None)
    monkeypatch.setattr(services, "install", lambda *_: None)
    folder = tmp_path / 'new/"Werk Süd" \\ 1'
    init(*arguments, folder, *["--systemd"] * systemd)
    written = files_in(folder)
    modes = {name: stat.S_IMODE(path.stat().st_mode) for name, path in written.items()}
    assert modes == {name: 0o600 if name in SECRETS[kind] else 0o644 for name in written}
    assert SECRETS[kind] <= written.keys()
    for name in "mqtt-password", "/opt/ros/humble/share", "/opt/robot/install":
        (folder / Path(name).name).touch()
    assert list(folder.glob("*.toml"))
    for file in folder.glob("*.toml"):
        check(file)
        text = file.read_text()
        for before, _ in re.findall(r"(?m)^(.*)\n#?([a-z-]+) = ", text):
            assert before.startswith("# ")
        enabled = re.sub(r"(?m)^#([a-z-]+ = )", r"\1", re.sub(r'"/opt/[a-z/]*/', '"', text))
        file.write_text(enabled)
        check(file)


@pytest.mark.parametrize("kind", KINDS)
def test_it_prints_the_next_command_and_overwrites_nothing(kind, arguments, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    first = init(*arguments, "my site").stdout.splitlines()[0]
    name = "bridge" if kind == "robot" else "up"
    assert first == f"orderwire {name} --config 'my site/{name}.toml'"
    for index, each in enumerate(files_in(tmp_path / "my site")):
        (own := tmp_path / str(index) / each).parent.mkdir(parents=True)
        own.write_text("mine")
        assert each in init(*arguments, index, status=2).stderr
        assert (list(files_in(tmp_path / str(index))), own.read_text()) == ([each], "mine")


@pytest.mark.parametrize("kind", KINDS)
def test_a_folder_with_data_is_not_adopted(kind, arguments, tmp_path):
    name = "spool" if kind == "robot" else "data"
    (tmp_path / "site" / name / "lost+found").mkdir(parents=True)
    (own := tmp_path / "site" / name / "mine").touch()
    assert f"already has {name}" in init(*arguments, tmp_path / "site", status=2).stderr
    own.unlink()
    init(*arguments, tmp_path / "site")


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "full"), KeyboardInterrupt()])
@pytest.mark.parametrize("kind", KINDS)
def test_a_failure_at_any_file_leaves_nothing(kind, arguments, error, tmp_path, monkeypatch):
    def sync(_):
        if not (left := next(countdown)):
            raise error
        return left

    init(*arguments, tmp_path / "whole")
    (kept := tmp_path / "kept").mkdir()
    monkeypatch.setattr(changes, "sync_data", sync)
    for count in range(len(files_in(tmp_path / "whole"))):
        countdown = iter(range(count, -1, -1))
        init(*arguments, kept / "a/b", status=1)
        assert list(kept.iterdir()) == []


@pytest.mark.needs("mosquitto", "prometheus")
@pytest.mark.parametrize("kind", ["plant", "server"])
def test_prometheus_accepts_the_files_and_scrapes_up(arguments, tmp_path):
    init(*arguments, folder := tmp_path / "site")
    subprocess.run([program("promtool"), "check", "config", folder / "prometheus.yml"], check=True)
    assert settings(folder / "up.toml")["http"] in (folder / "prometheus.yml").read_text()


@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize("kind", ["plant"])
def test_a_plant_has_the_machines_zone_unless_one_is_given(arguments, tmp_path, monkeypatch):
    monkeypatch.setenv("TZ", "America/Winnipeg")
    assert "America/Winnipeg" in init(*arguments, tmp_path / "own").stderr
    init(*arguments, tmp_path / "given", "--time-zone=Europe/Berlin")
    zones = [settings(tmp_path / each / "ingest.toml")["time-zone"] for each in ("own", "given")]
    assert zones == [["America/Winnipeg"], ["Europe/Berlin"]]
    assert "'Berlin'" in init(*arguments, tmp_path / "no", "--time-zone=Berlin", status=2).stderr
    monkeypatch.setenv("TZ", "CET-1CEST")
    assert "give --time-zone" in init(*arguments, tmp_path / "no", status=2).stderr
    assert not (tmp_path / "no").exists()


def test_the_machines_zone_is_a_link_a_copy_or_absent(tmp_path, monkeypatch):
    monkeypatch.delenv("TZ", raising=False)
    monkeypatch.setattr(machine_zone, "LOCALTIME", localtime := tmp_path / "localtime")
    monkeypatch.setattr(machine_zone, "TIMEZONE", timezone := tmp_path / "timezone")
    assert machine_zone.plant_zone(None) == "UTC"
    localtime.touch()
    timezone.write_text("Asia/Kolkata\n")
    assert machine_zone.plant_zone(None) == "Asia/Kolkata"
    (rules := tmp_path / "zoneinfo/Europe/Oslo").parent.mkdir(parents=True)
    localtime.rename(rules)
    localtime.symlink_to(rules)
    assert machine_zone.plant_zone(None) == "Europe/Oslo"


def test_a_taken_port_is_skipped_unless_it_was_asked_for(tmp_path):
    address = free_members("port")["port"]
    port = int(address.partition(":")[2])
    with socket.create_server(("127.0.0.1", port)):
        ports = PortChooser()
        assert port < ports.choose("one", port) < ports.choose("another", port)
        assert f"port {port} is in use" in ports.notes[0]
        refused = init("server", tmp_path / "site", "--host", address, status=2)
    assert f"cannot listen on port {port}" in refused.stderr


@pytest.mark.parametrize(
    "host",
    ["", "0.0.0.0", "::", "a b", "10.0.0.256", "https://a", "a:0", "a:x", "a,b", "fe80::1%e"],
)
def test_a_wrong_host_is_refused(host, tmp_path):
    assert "--host" in init("server", tmp_path / "site", "--host", host, status=2).stderr
    assert not (tmp_path / "site").exists()


def test_an_address_of_another_machine_gets_a_warning_and_a_listener(tmp_path):
    assert "not an address of this machine" in init("server", tmp_path, "--host=192.0.2.1").stderr
    [listener] = settings(tmp_path / "broker.toml")["listener"]
    assert listener["advertise"] == listener["listen"].replace("0.0.0.0", "192.0.2.1")
    assert settings(tmp_path / "up.toml")["listen"].startswith("127.0.0.1:")


def test_a_path_that_no_file_can_name_is_refused(tmp_path):
    refused = init("server", tmp_path / "a\nb", "--host=127.0.0.1", status=2)
    assert ("control characters" in refused.stderr, list(tmp_path.iterdir())) == (True, [])


def test_systemd_needs_root(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1_000)
    refused = init("robot", tmp_path / "r", "--enrolment", ENROLMENT, "--systemd", status=2)
    assert ("needs root" in refused.stderr, list(tmp_path.iterdir())) == (True, [])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_an_offline_robot_gets_the_login_of_enrolment_1(encoding, tmp_path):
    (file := tmp_path / "r1.enrolment").write_text(ENROLMENT.read_text(), encoding, newline="\r\n")
    done = init("robot", tmp_path, "--enrolment", file, env={"ROS_DOMAIN_ID": "7"})
    assert "warning: cannot log in at 127.0.0.1:1" in done.stderr
    assert PASSWORD not in done.output
    written = settings(tmp_path / "bridge.toml")
    keys = "prefix", "kafka-topic", "brokers", "dds-domain"
    assert [*map(written.get, keys)] == ["fleet/r1", "orderwire_source.fleet.r1", "127.0.0.1:1", 7]
    assert f"sasl.password={PASSWORD}\n" in (tmp_path / written["client-config"]).read_text()
    assert (tmp_path / "ca.pem").read_text() == json.loads(ENROLMENT.read_text())["ca"]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"enrolment": 2, "new": 1}, "has version 2"),
        ({"source": "fleet/r2"}, "does not fit"),
        ({"brokers": "nowhere"}, "expected HOST:PORT"),
        ({"password": f"{PASSWORD}\nsecurity.protocol=PLAINTEXT"}, "control characters"),
        ({"ca": "none"}, "not a certificate"),
        ({"user": None}, "$.user"),
        (f"sasl.password={PASSWORD}\n", "--server DIR"),
        ("", "--server DIR"),
        (ENROLMENT.read_text()[:-50], "truncated"),
    ],
)
def test_a_wrong_enrolment_is_refused(change, message, tmp_path):
    text = change
    if isinstance(change, dict):
        text = json.dumps(json.loads(ENROLMENT.read_text()) | change)
    (file := tmp_path / "r1.enrolment").write_text(text)
    done = init("robot", tmp_path / "robot", "--enrolment", file, status=2)
    assert message in done.stderr
    assert PASSWORD not in done.output
    assert not (tmp_path / "robot").exists()


def test_a_robot_needs_only_the_dependencies_of_the_core(tmp_path):
    script = """
import sys
from orderwire.base import extras
sys.modules.update(dict.fromkeys(extras.EXTRAS))
extras.installed = lambda: {"orderwire-core": "1"}
from orderwire.cli.main import main
main()
"""
    command = sys.executable, "-c", script, "init", "robot", tmp_path, "--enrolment", ENROLMENT
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "orderwire-core[ros2,persistent,metrics,tls]" in done.stderr


@pytest.mark.needs("mosquitto")
def test_a_plant_does_not_vouch_for_its_server_or_leave_a_session(stack, tmp_path):
    mosquitto = Mosquitto(stack, tmp_path, durable=True)
    init("plant", tmp_path / "site", "--url", mosquitto.url)
    assert not {"mqtt-trust-session", "mqtt-queue"} & {*settings(tmp_path / "site/bridge.toml")}
    mosquitto.process.terminate()
    mosquitto.process.wait()
    assert b"orderwire" not in (tmp_path / "mosquitto.db").read_bytes()


@pytest.mark.needs("mosquitto")
def test_a_login_that_may_not_read_gets_a_hint(stack, tmp_path, monkeypatch):
    (acl := tmp_path / "acl").write_text("topic write #\nuser reader\ntopic read plant/#\n")
    mosquitto = Mosquitto(stack, tmp_path, "allow_anonymous true", f"acl_file {acl}")
    mosquitto.publish("plant/boiler", "-r", "-m", "70")
    url = f"--url=mqtt://{{}}@{mosquitto.address}"
    assert "ACL lets" in init("plant", tmp_path / "a", url.format("stranger")).stderr
    monkeypatch.setattr(sys.modules["orderwire.cli.init.plant"], "LISTEN_S", DEADLINE_S)
    assert "ACL lets" not in init("plant", tmp_path / "b", url.format("reader")).stderr


@pytest.mark.needs("mosquitto")
def test_a_shared_subscription_gets_no_hint_about_its_silence(stack, tmp_path):
    url = Mosquitto(stack, tmp_path).url
    done = init("plant", tmp_path / "site", "--url", url, "--in", "$share/recorders/plant/#")
    assert "connected" in done.stderr
    assert "no message" not in done.stderr
    patterns = "--in", "$share/recorders/plant/#", "--in", "office/#"
    assert "no message" in init("plant", tmp_path / "mixed", "--url", url, *patterns).stderr


@pytest.mark.parametrize(("denied", "patterns"), [((), ["#"]), (("#", "+/#"), [*EVERY_TOPIC])])
def test_a_plant_gets_the_simplest_patterns_that_its_server_allows(tmp_path, denied, patterns):
    async def set_up():
        server = MockServer()
        server.denied_filters = denied
        async with await asyncio.start_server(server.serve, "127.0.0.1", 0) as listener:
            url = f"mqtt://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
            await asyncio.to_thread(init, "plant", tmp_path, "--url", url)

    asyncio.run(set_up())
    assert settings(tmp_path / "bridge.toml")["in"] == patterns


@pytest.mark.needs("mosquitto")
def test_a_plant_accepts_an_authority_without_extensions(stack, tmp_path):
    request = "openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    script = f"""
    {request} -x509 -keyout ca.key -out ca.pem -subj /CN=ca
    {request} -keyout server.key -subj /CN=localhost |
        openssl x509 -req -CA ca.pem -CAkey ca.key -out server.pem
    """
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True)
    tls = f"certfile {tmp_path}/server.pem", f"keyfile {tmp_path}/server.key"
    port = Mosquitto(stack, tmp_path, *tls, "allow_anonymous true").port
    options = tmp_path / "site", f"--mqtt-ca={tmp_path}/ca.pem"
    assert "mismatch" in init_with_tls(*options, f"--url=mqtts://127.0.0.1:{port}", status=1)
    init_with_tls(*options, f"--url=mqtts://localhost:{port}")


@pytest.mark.needs("mosquitto")
def test_a_plant_checks_and_copies_its_login(stack, tmp_path):
    authority = Authority.create(tmp_path / "keys")
    (cert, key), (own_cert, own_key) = authority.issue("server"), authority.issue("bridge")
    users = tmp_path / "users"
    subprocess.run([program("mosquitto_passwd"), "-c", "-b", users, "b@x", " p w "], check=True)
    tls = f"cafile {authority.ca}", f"certfile {cert}", f"keyfile {key}", "require_certificate true"
    mosquitto = Mosquitto(stack, tmp_path, *tls, f"password_file {users}")
    folder, url = tmp_path / "site", f"mqtts://b%40x@{mosquitto.address}"
    (password := tmp_path / "password").write_text(" p w \r\n")
    options = {"--mqtt-ca": authority.ca, "--mqtt-cert": own_cert, "--mqtt-key": own_key}
    options |= {"--password-file": password, "--url": url}

    def attempt(changes, status):
        words = [f"{flag}={value}" for flag, value in (options | changes).items() if value]
        return init_with_tls(folder, *words, status=status)

    assert "--mqtt-ca" in attempt({"--mqtt-ca": None}, 1)
    assert "MQTT server" in attempt({"--mqtt-cert": None, "--mqtt-key": None}, 1)
    assert "login refused" in attempt({"--password-file": None}, 1)
    assert "Connection refused" in attempt({"--url": "mqtts://b@127.0.0.1:1"}, 1)
    assert "password here" in attempt({"--url": url.replace("@", ":secret@")}, 2)
    assert "--in" in attempt({"--in": "a#"}, 2)
    assert not folder.exists()

    assert "with MQTT 5" in attempt({"--in": "plant/#"}, 0)
    check(folder / "bridge.toml")
    written = settings(folder / "bridge.toml")
    assert (written["url"], written["in"]) == (url, ["plant/#"])
    for name, content in ("password-file", " p w \n"), ("mqtt-key", own_key.read_text()):
        copy = folder / written[name]
        assert (copy.read_text(), stat.S_IMODE(copy.stat().st_mode)) == (content, 0o600)
