"""An unavailable --http address stops no recording, and serves as soon as it is available."""

import contextlib
import socket
import subprocess
import sys

import pytest
from broker_harness.monitoring import get, until
from click.testing import CliRunner
from polling import DEADLINE_S

from orderwire import sync
from orderwire.cli.main import main
from orderwire_lab.chaos.namespaces import Namespace

pytestmark = pytest.mark.network
BRIDGE = "bridge", "mqtt", "--url=mqtt://127.0.0.1:1", "--in=#"
WITH_HOSTS = 'mount -n --bind "$0" /etc/hosts && exec "$@"'


@contextlib.contextmanager
def waiting(folder, *arguments, prefix=()):
    """Run a command until it has warned of its address, and stop it after the block."""
    log = folder / "log"
    command = [*prefix, sys.executable, "-m", "orderwire", *arguments]
    with log.open("w") as file, subprocess.Popen(command, stderr=file, cwd=folder) as process:
        try:
            until(lambda: "retrying" in log.read_text() or process.poll() is not None)
            assert "cannot serve HTTP" in log.read_text()
            assert process.poll() is None, log.read_text()
            assert "serving metrics" not in log.read_text()
            yield
            process.terminate()
            assert process.wait(DEADLINE_S) == 0, log.read_text()
        finally:
            process.kill()


def serves(address):
    return get(address, "/healthz")[0] == 200


@pytest.mark.parametrize("command", [BRIDGE, ("record", "a.mcap")], ids=["bridge", "record"])
def test_a_recording_command_waits_for_a_port_in_use(tmp_path, command):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with waiting(tmp_path, *command, f"--http={address}"):
            taken.close()
            until(lambda: serves(address))


def test_a_participant_with_a_log_waits_for_a_port_in_use(caplog):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with sync.Participant("anna", brokers="127.0.0.1:1", http=address):
            assert f"cannot serve HTTP on {address}" in caplog.text
            taken.close()
            until(lambda: serves(address))
    assert not serves(address)


@pytest.mark.needs("root")
@pytest.mark.parametrize(("host", "later"), [("192.0.2.1", "192.0.2.1"), ("r1.test", "192.0.2.2")])
def test_a_bridge_serves_whenever_its_address_exists(tmp_path, host, later):
    hosts = tmp_path / "hosts"
    hosts.write_text("127.0.0.1 localhost\n")
    with contextlib.ExitStack() as stack:
        robot = Namespace(stack, RuntimeError)
        robot.run("ip link set lo up")
        prefix = *robot.prefix, "unshare", "--mount", "sh", "-c", WITH_HOSTS, hosts
        with waiting(tmp_path, *BRIDGE, f"--http={host}:9100", prefix=prefix), robot.entered():
            for address in "192.0.2.1", later:
                hosts.write_text(f"127.0.0.1 localhost\n{address} r1.test\n")
                robot.run(f"ip address add {address}/32 dev lo")
                until(lambda address=address: serves(f"{address}:9100"))
                robot.run(f"ip address delete {address}/32 dev lo")


@pytest.mark.parametrize("value", ["9100", "a b:1", "10.0.0.256:1", "a..b:1", "[x::y]:1"])
def test_a_malformed_address_is_an_error(value):
    result = CliRunner().invoke(main, [*BRIDGE, f"--http={value}"])
    assert result.exit_code != 0
    assert value in result.output
    assert "HOST:PORT" in result.output
