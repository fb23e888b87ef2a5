"""`orderwire up` on a small file system: it warns, starts without space, and frees space."""

import itertools
import json
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
from click.testing import CliRunner
from namespaces import network
from polling import DEADLINE_S
from process_harness.local_hosts import HOSTS, power_off
from view_cluster import until

from orderwire.cli.main import main

pytestmark = [pytest.mark.network, pytest.mark.needs("root")]
MESSAGE_BYTES = 100_000


class Disk:
    """A tmpfs of 64 MiB in its own mount namespace. It also holds the temporary files."""

    def __init__(self, stack, point):
        point.mkdir()
        script = 'mount -t tmpfs -o size=64m,nr_inodes=2000 tmpfs "$0" && echo mounted && exec cat'
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        holder = subprocess.Popen(["unshare", "-m", "sh", "-c", script, point], **pipes)
        if not stack.enter_context(holder).stdout.readline():
            pytest.skip("needs mount namespaces")
        variables = f"TMPDIR={point}", f"ORDERWIRE_RUNTIME_DIR={point}"
        self.prefix = "nsenter", f"--target={holder.pid}", "--mount", "env", *variables
        self.point = point
        self.root = Path(f"/proc/{holder.pid}/root{point}")
        self.other = self.root / "other"
        self.other.mkdir()
        (self.other / "large").touch()
        self._names = itertools.count()

    def fill(self, resource):
        """Take all bytes or all inodes, as another program would."""
        with suppress(OSError), (self.other / "large").open("ab", buffering=0) as file:
            while True:
                if resource == "bytes":
                    file.write(bytes(1 << 20))
                else:
                    (self.other / str(next(self._names))).touch()

    def log_bytes(self):
        size = 0
        for path in self.root.glob("data/broker-*/topics/*/*/*.log"):
            with suppress(FileNotFoundError):
                size += path.stat().st_size
        return size


class Deployment:
    def __init__(self, stack, folder, kind):
        (self.machine,) = stack.enter_context(network(1))
        self.hosts = HOSTS if kind == "hosts" else HOSTS[:1]
        self.disks = [Disk(stack, folder / f"disk-{n}") for n in range(len(self.hosts))]
        options = {"replicas": ["--replicas=3"], "hosts": [f"--hosts={','.join(HOSTS)}"]}
        self.options = options.get(kind, [])
        self.output = folder / "output"
        self.servers = []
        stack.callback(self.power_off)

    def launch(self):
        command = sys.executable, "-m", "orderwire", "up", "--json", "--no-web", *self.options
        with self.output.open("a") as output:
            self.servers = [
                self.machine.start(
                    *(*disk.prefix, *command, f"--listen={host}", f"--data={disk.point}/data"),
                    stderr=output,
                )
                for host, disk in zip(self.hosts, self.disks, strict=True)
            ]

    def start(self):
        self.launch()
        for server in self.servers:
            assert server.stdout.readline(), self.output.read_text()

    def stop(self):
        for server in self.servers:
            server.terminate()
        assert not any(server.wait(DEADLINE_S) for server in self.servers), self.output.read_text()

    def power_off(self):
        for server in self.servers:
            if server.poll() is None:
                power_off(server)

    def fill(self, resource):
        for disk in self.disks:
            disk.fill(resource)

    def topic(self, *arguments, data=None):
        """Run a command until it succeeds, since leaders may still change. Return its result."""
        command = ["topic", *arguments, "--json", f"--address={','.join(self.hosts)}"]
        for _ in range(5):
            with self.machine.entered():
                done = CliRunner().invoke(main, command, input=data)
            if done.exit_code == 0:
                return json.loads(done.stdout)
        pytest.fail(done.output + self.output.read_text())

    def check(self):
        command = ["cluster", "status", "--check", f"--address={HOSTS[0]}"]
        with self.machine.entered():
            return CliRunner().invoke(main, command)

    def write(self, topic, count):
        data = bytes(count * MESSAGE_BYTES)
        self.topic("write", topic, f"--message-bytes={MESSAGE_BYTES}", data=data)


@pytest.mark.parametrize("resource", ["bytes", "inodes"])
@pytest.mark.parametrize("kind", ["standalone", "replicas", "hosts"])
def test_up_warns_starts_on_a_full_disk_and_frees_space(tmp_path, kind, resource):
    count = 100 if kind == "replicas" else 300
    with ExitStack() as stack:
        up = Deployment(stack, tmp_path, kind)
        up.start()
        up.write("camera", count)
        up.write("unused", 1)
        for disk in up.disks:
            (disk.other / "large").write_bytes(
                bytes(shutil.disk_usage(disk.root).free - (18 << 20))
            )
        until(lambda: "will soon be full" in up.output.read_text())
        until(lambda: "`orderwire topic alter camera " in up.output.read_text())
        if kind == "replicas":
            with up.machine.entered():
                status = CliRunner().invoke(main, ["cluster", "status", f"--address={HOSTS[0]}"])
            assert "will soon be full" in status.stderr
        up.power_off()
        up.fill(resource)

        up.start()
        up.fill(resource)
        assert up.topic("read", "camera")["messages"] == count
        up.topic("alter", "camera", "--config=retention.bytes=1000000")
        until(lambda: all(disk.log_bytes() < 8 << 20 for disk in up.disks))
        assert up.topic("read", "camera")["messages"] >= 10
        up.topic("delete", "unused")
        for disk in up.disks if resource == "inodes" else ():
            shutil.rmtree(disk.other)
        up.write("odom", 1)
        assert up.topic("read", "odom")["messages"] == 1
        up.stop()
        assert "Traceback" not in up.output.read_text()


@pytest.mark.parametrize(
    ("kind", "left"), [("standalone", "none"), ("standalone", "broker"), ("replicas", "broker")]
)
def test_up_starts_on_a_full_disk_without_its_reserve(tmp_path, kind, left):
    """Release 0.5.0 has only the brokers' reserves, and a backup may have none."""
    with ExitStack() as stack:
        up = Deployment(stack, tmp_path, kind)
        up.start()
        up.write("camera", 300 if kind == "standalone" else 100)
        up.stop()
        data = up.disks[0].root / "data"
        shutil.rmtree(data / "reserve", ignore_errors=True)
        for reserve in data.glob("broker-*/reserve") if left == "none" else ():
            reserve.unlink()
        up.fill("bytes")
        up.start()
        assert up.topic("read", "camera", "--messages=50")["messages"] == 50
        until(lambda: "broker 0: the disk is full" in up.check().stdout)
        assert up.check().exit_code == 1
        up.topic("delete-records", "camera", "--all")
        up.write("camera", 1)
        assert up.topic("read", "camera")["messages"] == 1
        until(lambda: up.check().exit_code == 0)


def test_a_first_start_on_a_full_disk_explains_itself(tmp_path):
    with ExitStack() as stack:
        up = Deployment(stack, tmp_path, "standalone")
        up.fill("inodes")
        up.launch()
        assert up.servers[0].wait(DEADLINE_S) == 1
        assert "/data is full, and no reserve is left" in up.output.read_text()
        assert "Errno" not in up.output.read_text()


def test_up_warns_before_the_lakes_disk_is_full(tmp_path):
    with ExitStack() as stack:
        disk = Disk(stack, tmp_path / "disk")
        (disk.other / "large").write_bytes(bytes(59 << 20))
        for number in range(1_850):
            (disk.other / str(number)).touch()
        lake = disk.root / "lake"
        (tmp_path / "ingest.toml").write_text(f'topic = ["t"]\nlake = "{lake}"\n')
        (machine,) = stack.enter_context(network(1))
        output = stack.enter_context((tmp_path / "output").open("w"))
        server = machine.start(
            *(sys.executable, "-m", "orderwire", "up", "--json", "--no-web"),
            *(f"--data={tmp_path}/data", f"--ingest={tmp_path}/ingest.toml", "--http=127.0.0.1:0"),
            stdout=subprocess.PIPE,
            stderr=output,
        )
        stack.callback(power_off, server)
        address = json.loads(server.stdout.readline())["http"]
        with machine.entered(), closing(HTTPConnection(address)) as connection:
            connection.request("GET", "/metrics")
            metrics = connection.getresponse().read().decode()
    printed = (tmp_path / "output").read_text()
    for resource in ("bytes", "inodes"):
        assert f"the disk of lake {lake} is running out of {resource}" in printed
        assert f'orderwire_lake_disk_low{{lake="{lake}",resource="{resource}"}} 1' in metrics
