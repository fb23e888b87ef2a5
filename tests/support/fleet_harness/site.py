"""A server and 20 robots from `orderwire init`, on free ports of the loopback interface."""

import os
import subprocess
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from threading import Lock

import psutil
from loopback import free_members
from polling import DEADLINE_S
from process_harness.set_ups import (
    add_robot,
    await_ready,
    configure,
    init_server,
    use_state_directories,
)

from fleet_harness.recording import read_login
from fleet_harness.traffic import ROBOTS, read_journal
from orderwire_lab.chaos.processes import destroy


def _stop(process):
    process.terminate()
    process.wait(DEADLINE_S)


class Fleet:
    """The guide's files, and its robots. A subclass sets `address` and runs the servers.

    The processes end with `stack`. A `core` confines a process and its descendants.
    """

    address: str
    has_clouds = False

    def __init__(self, stack, folder):
        self.folder = folder
        self._stack = stack
        self._asking = Lock()
        init_server(folder)

    @property
    def login(self):
        return read_login(self.folder / "admin.properties")

    def _enrol_all(self, administrator, special):
        """`special` has the settings that differ from the guide's, by robot."""
        settings = [special.get(index, {}) for index in range(len(ROBOTS))]
        with ThreadPoolExecutor(5) as pool:
            addresses = free_members(*ROBOTS).values()
            list(pool.map(partial(self._enrol, administrator), ROBOTS, addresses, settings))

    def _enrol(self, administrator, robot, address, special):
        name = Path(robot).name
        own = self.folder / "robots" / name
        options = ["--address", self.address, "--client-config", administrator]
        if "record-mib" in special:
            options.append(f"--record-mib={special['record-mib']}")
        add_robot(own, self.folder, robot, *options)
        member = f"bridge-{ROBOTS.index(robot):08x}"
        changes = {
            "client-config": str(own / "robot.properties"),
            "spool": str(self.folder / "spools" / name),
            "me": member,
            "member": [f"{member}={address}"],  # or the bridges would discover each other
            "dds-domain": None,
            "http": None,
        }
        configure((own / "bridge.toml").rename(self.folder / f"{name}.toml"), changes | special)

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
        command = "fleet_harness.robots", self.folder, rate, *["clouds"] * self.has_clouds
        self.robots = self.start("robots", core, *command, stdout=subprocess.PIPE)
        return self._read_time_ns()

    def press_e_stop(self, robot):
        """Return the time of the alarm, given an index in `ALARMED`."""
        return self.tell_robots("press_e_stop", robot)

    def tell_robots(self, method, *arguments):
        """Call a method of `Player`, and return its time."""
        with self._asking:
            print(method, *arguments, file=self.robots.stdin, flush=True)
            return self._read_time_ns()

    def stop_robots(self):
        """Wait until the log has their messages, and return their journal."""
        self.robots.stdin.close()
        assert self.robots.wait(DEADLINE_S) == 0, self.output("robots")
        return read_journal(self.folder)

    def output(self, name):
        return (self.folder / f"{name}.txt").read_text()

    def _read_time_ns(self):
        line = self.robots.stdout.readline()
        assert line, self.output("robots")
        return int(line)

    def start(self, name, core, *arguments, stdout=None, is_apart=False, **variables):
        """Run a Python module. One that `is_apart` does not share the robots' CPU time.

        It gets a session of its own, and Linux schedules each session as a group.
        """
        pinned = () if core is None else ("taskset", "--cpu-list", core)
        command = [*map(str, (*pinned, sys.executable, "-m", *arguments))]
        paths = [str(Path(__file__).parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])]
        env = os.environ | {"PYTHONPATH": os.pathsep.join(paths)} | variables
        with (self.folder / f"{name}.txt").open("w") as output:
            pipes = {"stdin": subprocess.PIPE, "stdout": stdout or output, "stderr": output}
            group = {"start_new_session": True} if is_apart else {"process_group": 0}
            process = subprocess.Popen(command, env=env, text=True, **group, **pipes)
        self._stack.callback(destroy, process)
        self._stack.callback(_stop, process)
        return process


class Site(Fleet):
    """The guide's server, `orderwire up`."""

    def __init__(self, stack, folder, *, ingests=True, core=None):
        super().__init__(stack, folder)
        self.address, self.metrics, web = free_members("broker", "metrics", "web").values()
        self.data = folder / "orderwire/up/data"
        self.lake = folder / "orderwire/up/lake"
        changes = {"listen": self.address, "http": self.metrics, "web": web}
        if not ingests:
            changes["ingest"] = None
        configure(folder / "up.toml", changes)
        use_state_directories(folder)
        self.server = self.start("up", core, "orderwire", "up", "--config", folder / "up.toml")
        await_ready(folder / "up.toml")
        self._enrol_all(folder / "admin.properties", {})

    def programs(self):
        """Return the processes that run now, by their purpose."""
        programs = {"server": [self.server]}
        for child in psutil.Process(self.server.pid).children():
            if "orderwire" in (words := child.cmdline()):
                programs[f"server: {words[words.index('orderwire') + 1]}"] = [child]
        return programs

    def stop_server(self, seconds):
        """The ingest commits the waiting records before it ends."""
        self.server.terminate()
        assert self.server.wait(seconds) == 0, self.output("up")
