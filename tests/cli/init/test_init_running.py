"""`up --bridge` and `fleet enrol --server` on the files of `orderwire init`, without an ingest."""

import json
import os
import re
import signal
import socket
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

import pytest
from bridge_harness.processes import Mosquitto, program
from broker_harness.monitoring import Scrape, get
from click.testing import CliRunner
from loopback import free_members
from polling import DEADLINE_S, Poller
from process_harness.set_ups import configure, init_server, orderwire, settings
from process_state import is_running

from orderwire.cli.fleet import enrolment
from orderwire.cli.main import main
from orderwire_lab.chaos.processes import suspended

until = Poller(interval_s=0.1).blocking


@pytest.fixture
def stack(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with ExitStack() as stack:
        yield stack


class Up:
    """Runs without Java, and so without ZooKeeper."""

    def __init__(self, stack, folder, **changes):
        self.http = free_members("http")["http"]
        unused = dict.fromkeys(("ingest", "sql", "gauge"))
        configure(folder / "up.toml", unused | {"http": self.http, "no-web": True} | changes)
        self._log = folder / "up.log"
        command = sys.executable, "-m", "orderwire", "up", f"--config={folder}/up.toml", "--json"
        with self._log.open("w") as log:
            env = os.environ | {"JAVA_HOME": str(folder)}
            self.process = subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=log)
        stack.callback(lambda: print(self.log))
        stack.enter_context(self.process)
        stack.callback(self.process.terminate)
        self.address = json.loads(self.process.stdout.readline() or "{}").get("address")

    @property
    def log(self):
        return self._log.read_text()

    def bridge_pid(self):
        return int(re.findall(r"bridge runs \(pid (\d+)", self.log)[-1])

    def readiness(self):
        return get(self.http, "/readyz")[1]

    def logged(self, count):
        reading = "--brokers", self.address, "--start=earliest", f"--count={count}", "--raw"
        return orderwire("sub", "plant/boiler", *reading).stdout.split()


def plant(stack, tmp_path, mosquitto):
    orderwire("init", "plant", tmp_path / "site", "--url", mosquitto.url)
    return lambda: Up(stack, tmp_path / "site", listen="127.0.0.1:0")


@pytest.mark.needs("mosquitto")
def test_up_records_from_its_first_line_and_supervises_the_bridge(stack, tmp_path):
    mosquitto = Mosquitto(stack, tmp_path)
    start = plant(stack, tmp_path, mosquitto)
    up = start()
    mosquitto.publish("plant/boiler", lines=["1"])
    assert up.logged(1) == ["1"]
    until(lambda: Scrape(up.http)("bridge_unstored_messages", service="bridge") == 0)

    os.kill(killed := up.bridge_pid(), signal.SIGKILL)
    mosquitto.publish("plant/boiler", lines=["2"])
    until(lambda: up.bridge_pid() != killed and get(up.http, "/readyz")[0] == 200)
    assert list(dict.fromkeys(up.logged(2))) == ["1", "2"]

    up.process.kill()
    until(lambda: not is_running(up.bridge_pid()))
    mosquitto.publish("plant/boiler", lines=["3"])
    up = start()
    assert up.logged(3) == ["1", "2", "3"]
    up.process.terminate()
    assert up.process.wait(DEADLINE_S) == 0
    assert "Traceback" not in (tmp_path / "site/data/bridge.log").read_text()


def test_up_waits_for_the_services_of_a_killed_one(stack, tmp_path):
    (tmp_path / "up.toml").touch()
    start = partial(Up, stack, tmp_path, listen="127.0.0.1:0", data="data")
    killed = start()
    broker = int(re.search(r"broker-0 .*\(pid (\d+)", killed.log)[1])
    with ThreadPoolExecutor() as pool:
        with suspended(broker):
            killed.process.kill()
            killed.process.wait()
            starting = pool.submit(start)
            until(lambda: "waiting for the services of the previous `up`" in killed.log)
        assert starting.result().address
    assert not is_running(broker)


@pytest.mark.needs("mosquitto")
def test_two_plants_on_one_host_both_get_every_message(stack, tmp_path):
    mosquitto = Mosquitto(stack, tmp_path)
    first, second = (plant(stack, tmp_path / name, mosquitto) for name in "ab")
    stopped = first().process
    stopped.terminate()
    stopped.wait(DEADLINE_S)
    running = second()
    mosquitto.publish("plant/boiler", lines=["1", "2"])
    assert running.logged(2) == first().logged(2) == ["1", "2"]


@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize("fault", ["down", "refusing"])
def test_up_outlasts_its_mqtt_server(stack, tmp_path, fault):
    mosquitto = Mosquitto(stack, tmp_path)
    start = plant(stack, tmp_path, mosquitto)
    mosquitto.kill()
    with ExitStack() as faulty:
        if fault == "refusing":
            (config := tmp_path / "refusing.conf").write_text(
                f"listener {mosquitto.port} 127.0.0.1"
            )
            server = faulty.enter_context(subprocess.Popen([program("mosquitto"), "-c", config]))
            faulty.callback(server.kill)
        up = start()
        assert ("not connected to mqtt" if fault == "down" else "login refused") in up.log
        assert up.readiness().startswith("bridge: ")
    mosquitto.start()
    until(lambda: get(up.http, "/readyz")[0] == 200)
    mosquitto.publish("plant/boiler", lines=["1"])
    assert up.logged(1) == ["1"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('url = "mqtt://127.0.0.1:1"', "key 'system' is missing"),
        ('system = "mqtt"\nuri = "a"', "did you mean 'url'?"),
        ('system = "mqtt"', "Missing option '--url'"),
    ],
)
def test_up_refuses_a_wrong_bridge_before_it_starts_anything(tmp_path, text, message):
    (file := tmp_path / "bridge.toml").write_text(text)
    done = CliRunner().invoke(main, ["up", f"--data={tmp_path}/data", f"--bridge={file}"])
    assert (done.exit_code, message in done.stderr) == (2, True), done.output
    assert not (tmp_path / "data").exists()


def test_up_ends_if_its_bridge_refuses_a_combination_of_options(stack, tmp_path):
    (tmp_path / "bridge.toml").write_text('system = "mqtt"\nurl = "mqtt://127.0.0.1:1"')
    (tmp_path / "up.toml").touch()
    up = Up(stack, tmp_path, bridge=["bridge.toml"], listen="127.0.0.1:0", data="data")
    assert up.process.wait(DEADLINE_S) == 1
    assert "give --in PATTERN" in up.log


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_an_enrolment_logs_in_until_it_is_revoked(stack, tmp_path, monkeypatch, host):
    port, local = (each.partition(":")[2] for each in free_members("robots", "local").values())
    server, file = tmp_path / "server", tmp_path / "r1.enrolment"
    init_server(server, f"{host}:{port}")
    Up(stack, server, **({"listen": f"127.0.0.1:{local}"} if host == "localhost" else {}))
    monkeypatch.setenv("ORDERWIRE_ADDRESS", "127.0.0.1:1")  # --server overrides it
    done = orderwire("fleet", "enrol", "fleet/r1", file, "--server", server)
    assert done.stdout == "orderwire init robot robot --enrolment r1.enrolment\n"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert (server / "users.txt").read_text().partition("=")[2].strip() not in file.read_text()

    done = orderwire("init", "robot", tmp_path / "r1", "--enrolment", file)
    assert f"logged in at {host}:{port} as fleet/r1" in done.stderr
    written = settings(tmp_path / "r1/bridge.toml")
    access = f"--address={written['brokers']}", f"--client-config={tmp_path}/r1/robot.properties"
    assert written["kafka-topic"] in orderwire("topic", "list", *access).stdout

    orderwire("fleet", "revoke", "fleet/r1", "--server", server)
    done = orderwire("init", "robot", tmp_path / "again", "--enrolment", file)
    assert "enrol it again if it was revoked" in done.stderr


def test_enrolling_names_what_its_server_lacks(tmp_path, monkeypatch):
    def enrol(status, prefix="fleet/r1"):
        words = "fleet", "enrol", prefix, f"{tmp_path}/r1", f"--server={tmp_path}"
        done = CliRunner().invoke(main, words)
        assert (done.exit_code, (tmp_path / "r1").exists()) == (status, False), done.output
        return done.stderr

    monkeypatch.setattr(enrolment, "SERVER_START_S", 0.1)
    assert "has no up.toml" in enrol(2)
    init_server(tmp_path, address := free_members("broker")["broker"])
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", int(address.partition(":")[2])))
        assert f"orderwire up --config {tmp_path}/up.toml" in enrol(1)
        assert "gets no tables" not in enrol(1)
        assert "ingests only fleet/**, so yard/r1 gets no tables" in enrol(1, "yard/r1")
    configure(tmp_path / "up.toml", {"listen": "0.0.0.0:9092"})
    assert "--address" in enrol(2)
