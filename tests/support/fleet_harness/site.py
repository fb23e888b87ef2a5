"""The fleet guide's server and 20 enrolled robots, on free ports of the loopback interface."""

import json
import os
import subprocess
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from loopback import free_members
from polling import DEADLINE_S
from process_harness.fleet_guide import commands, run

from fleet_harness.recording import read_login
from fleet_harness.traffic import ROBOTS, read_journal
from orderwire.aio.child_process import kill_group
from orderwire.cli.fleet.enrolment import enrol
from orderwire.persistence.enrolled import samples_topic


def write_settings(source, target, changes):
    """Copy a TOML file. A change to None removes a key."""
    settings = tomllib.loads(source.read_text()) | changes
    lines = [f"{key} = {json.dumps(each)}\n" for key, each in settings.items() if each is not None]
    target.write_text("".join(lines))


def _stop(process):
    process.terminate()
    process.wait(DEADLINE_S)


class Site:
    """Its processes end with `stack`. A `core` confines a process and its descendants."""

    def __init__(self, stack, folder, *, ingests=True, core=None):
        self.folder = folder
        self.address, self.metrics, web = free_members("broker", "metrics", "web").values()
        self.data = folder / "orderwire/up/data"
        self.lake = folder / "orderwire/up/lake"
        self._stack = stack
        (folder / "keys").mkdir(parents=True)
        _, credentials, await_ready = commands("Run the server permanently", folder)
        commands("Add a robot", folder)
        run(credentials)
        self.login = read_login(folder / "admin.properties")
        changes = {"listen": self.address, "http": self.metrics, "web": web}
        if not ingests:
            changes["ingest"] = None
        write_settings(folder / "up.toml", folder / "up.toml", changes)
        self.server = self._start("up", core, "orderwire", "up", "--config", folder / "up.toml")
        run(await_ready.replace("127.0.0.1:9100", self.metrics))
        with ThreadPoolExecutor(5) as pool:
            list(pool.map(self._enrol, ROBOTS, free_members(*ROBOTS).values()))

    def _enrol(self, robot, address):
        name = Path(robot).name
        login = str(self.folder / f"{name}.properties")
        access = "--address", self.address, "--client-config", f"{self.folder}/admin.properties"
        enrol([robot, login, *access], standalone_mode=False)
        member = f"bridge-{ROBOTS.index(robot):08x}"
        changes = {
            "brokers": self.address,
            "client-config": login,
            "prefix": robot,
            "kafka-topic": samples_topic(robot),
            "spool": str(self.folder / "spools" / name),
            "me": member,
            "member": [f"{member}={address}"],  # or the bridges would discover each other
            "dds-domain": None,
            "http": None,
        }
        write_settings(self.folder / "bridge.toml", self.folder / f"{name}.toml", changes)

    def ingest_options(self):
        """Return the guide's settings that affect the rows, as arguments of `ingest_fleet`."""
        settings = tomllib.loads((self.folder / "ingest.toml").read_text())
        return {
            "topics": settings["topic"],
            "table_per": settings["table-per"],
            "trim_headers": settings.get("trim-headers", False),
        }

    def start_robots(self, rate=1.0, core=None):
        """At the rate 1, the robots upload 8,000 messages per second. Return when they began."""
        command = "fleet_harness.robots", self.folder, rate
        self.robots = self._start("robots", core, *command, stdout=subprocess.PIPE)
        return self._read_time_ns()

    def press_e_stop(self, robot):
        """Return the time of the alarm, given an index in `ALARMED`."""
        print(robot, file=self.robots.stdin, flush=True)
        return self._read_time_ns()

    def stop_robots(self):
        """Wait until the log has their messages, and return their journal."""
        self.robots.stdin.close()
        assert self.robots.wait(DEADLINE_S) == 0, self.output("robots")
        return read_journal(self.folder)

    def stop_server(self, seconds):
        """The ingest commits the waiting records before it ends."""
        self.server.terminate()
        assert self.server.wait(seconds) == 0, self.output("up")

    def output(self, name):
        return (self.folder / f"{name}.txt").read_text()

    def _read_time_ns(self):
        line = self.robots.stdout.readline()
        assert line, self.output("robots")
        return int(line)

    def _start(self, name, core, *arguments, stdout=None):
        pinned = () if core is None else ("taskset", "--cpu-list", core)
        command = [*map(str, (*pinned, sys.executable, "-m", *arguments))]
        paths = [str(Path(__file__).parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])]
        env = os.environ | {"PYTHONPATH": os.pathsep.join(paths)}
        with (self.folder / f"{name}.txt").open("w") as output:
            pipes = {"stdin": subprocess.PIPE, "stdout": stdout or output, "stderr": output}
            process = subprocess.Popen(command, env=env, text=True, process_group=0, **pipes)
        self._stack.enter_context(process)
        self._stack.callback(kill_group, process.pid)
        self._stack.callback(_stop, process)
        return process
