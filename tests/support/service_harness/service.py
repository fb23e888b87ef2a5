"""The reference service: the store of examples/kv_store, on hosts in network namespaces.

Each voter and the late replica have a host of their own, and so has the client `till`. The other
clients share a host, several in each process. Every replica is also a client.
"""

import contextlib
import itertools
import json
import os
import re
import select
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import msgspec
from namespaces import FORWARDED, network
from polling import DEADLINE_S, Poller

from service_harness.history import History
from service_harness.logs import ApacheKafka, Up
from service_harness.member import GROUP, STOPPED
from service_harness.workload import Plan

LATE, TILL, VISITOR = "late", "till", "visitor"
CLIENTS_PER_PROCESS = 25

until = Poller(interval_s=0.05).blocking
now = time.monotonic_ns


@dataclass(frozen=True, kw_only=True)
class Shape:
    voters: int = 3
    directories: bool = True
    log: str = "orderwire"
    """Or `kafka`."""
    keys: int = 32
    think_s: float = 0.05
    """Each replica's mean pause between its commands."""
    recovery_s: float = 60
    """How long the service may take to return. These limits need an idle machine."""
    readiness_s: float = 10
    """How long `/readyz` may take to report a change."""
    traced: bool = False
    program: tuple = ("-m", "service_harness.member")
    """Python's arguments for a member's process."""


class Process:
    """One run of a member's program."""

    def __init__(self, host, plan, program, log):
        self.host, self.plan, self.log = host, plan, log
        self.id = plan.process
        path = os.pathsep.join([*os.environ.get("PYTHONPATH", "").split(os.pathsep), *sys.path])
        with open(log, "w") as errors:
            self.popen = host.python(
                *(*program, msgspec.json.encode(plan).decode()),
                stderr=errors,
                env=os.environ | {"PYTHONPATH": path},
            )

    def signal(self, number):
        self.popen.send_signal(number)

    def ask(self, *request):
        """Call a function of the member's program."""
        print(json.dumps(request), file=self.popen.stdin, flush=True)
        select.select([self.popen.stdout], [], [], DEADLINE_S)
        line = self.popen.stdout.readline()
        assert line, self.describe_end()
        return json.loads(line)

    def is_ready(self):
        connection = HTTPConnection(self.plan.http, timeout=DEADLINE_S)
        with self.host.entered(), contextlib.closing(connection):
            try:
                connection.request("GET", "/readyz")
                return connection.getresponse().status == 200
            except (ConnectionError, HTTPException):
                return False

    def describe_end(self):
        return f"{self.id} has ended; {self.log} has: {self.log.read_text()[-2_000:]}"


class Service:
    def __init__(self, folder, hosts, shape):
        self.folder, self.shape = folder, shape
        self.voters = tuple("abcdefghi"[: shape.voters])
        self.majority = shape.voters // 2 + 1
        self.all_hosts = hosts
        for_up, for_kafka, self._shared_host, *own = hosts
        self.up = Up(for_up, folder / "up")
        self.log = ApacheKafka(for_kafka, folder / "kafka") if shape.log == "kafka" else self.up
        self.servers = list(dict.fromkeys([self.up, self.log]))
        self.hosts = dict(zip((*self.voters, LATE, TILL), own, strict=False))
        self.spare_hosts = own[len(self.hosts) :]
        self.history = History(folder / "history.jsonl")
        self.running = {}
        self.problems = []
        """What was wrong, but did not end the run."""
        self.foreign_records = 0
        self.restarts_stopped = False
        """Whether a member may stop after a new founding. It is then restarted, as by systemd."""
        self._roles = {}
        self._numbers = itertools.count()

    # Processes.

    def disk(self, name):
        return self.folder / "disks" / self.hosts[name].address

    def add(self, name, role="replica", participants=1, workers=1, think_s=None):
        """Start a process for the first time. `start` starts it again."""
        think_s = self.shape.think_s if think_s is None else think_s
        names = [name] if participants == 1 else [f"{name}-{at}" for at in range(participants)]
        self._roles[name] = {"role": role, "names": names, "workers": workers, "think_s": think_s}
        self.hosts.setdefault(name, self._shared_host)
        self.start(name)

    def add_writers(self, count, **load):
        """Start clients that only write, and wait until each has had a command confirmed."""
        for first in range(0, count, CLIENTS_PER_PROCESS):
            name, size = f"writers{len(self._roles)}", min(CLIENTS_PER_PROCESS, count - first)
            self.add(name, "writer", size, **load)
            until(partial(self._has_joined, name), f"{name} has not joined; see {self.folder}")

    def _has_joined(self, name):
        process = self.running[name]
        return process.ask("joined") == len(process.plan.names)

    def start(self, *names):
        for name in names:
            number = next(self._numbers)
            plan = Plan(
                process=f"{name}.{number}",
                voters={each: self.hosts[each].address for each in self.voters},
                joining=self._joining(name),
                folder=str(self.disk(name)),
                has_directory=self.shape.directories and name in self.voters,
                http=f"127.0.0.1:{10_000 + number}",
                history=str(self.history.path),
                trace=str(self.folder / "trace") if self.shape.traced else None,
                keys=self.shape.keys,
                **self._roles[name],
            )
            self.disk(name).mkdir(parents=True, exist_ok=True)
            log = self.folder / f"{plan.process}.log"
            self.running[name] = Process(self.hosts[name], plan, self.shape.program, log)

    def _joining(self, name):
        brokers = {} if self.log is self.up else {"brokers": self.log.address}
        return {"address": self.up.address, **brokers}

    def copy_snapshot(self, source, name):
        file = self.disk(source) / f"{source}.snapshot"
        until(file.exists, f"{source} saves no snapshot")
        self.disk(name).mkdir(parents=True, exist_ok=True)
        shutil.copy(file, self.disk(name) / f"{name}.snapshot")

    def stop(self, *names, how=signal.SIGKILL):
        self.supervise()
        for name in names:
            self.running[name].signal(how)
        for name in names:
            self.running.pop(name).popen.wait(DEADLINE_S)

    def found_again(self, survivor):
        """Do what the recovery page says after the loss of a majority."""
        self.stop(survivor)
        command = ("-m", "orderwire", "group", "found", "--state", self.disk(survivor) / "votes")
        subprocess.run([sys.executable, *command], check=True, stdout=subprocess.DEVNULL)
        self.start(survivor)

    def supervise(self):
        for name, process in list(self.running.items()):
            if (status := process.popen.poll()) is not None:
                assert status == STOPPED, process.describe_end()
                assert self.restarts_stopped, process.describe_end()
                self.start(name)

    def load(self, names, workers, think_s):
        for name in names:
            self.running[name].ask("load", workers, think_s)

    @property
    def replicas(self):
        return [name for name, each in self.running.items() if each.plan.role == "replica"]

    @property
    def clients(self):
        return [name for name in self.running if name not in (*self.voters, LATE)]

    def others(self, *names):
        return [name for name in self.running if name not in names]

    def relay_host(self):
        """The voter that runs the relay in the newest view."""
        logs = "".join(self.running[each].log.read_text() for each in self.voters)
        return max(
            re.findall(rf"^(.*) INFO view \d+ of group '{GROUP}'.* relay at (\w+)", logs, re.M)
        )[1]

    # The network.

    def cut(self, senders, receivers, match=""):
        """Silently drop what some hosts send to others, if it fits an nftables match."""
        inputs, outputs = (", ".join(each.port for each in side) for side in (senders, receivers))
        rule = f"iifname {{ {inputs} }} oifname {{ {outputs} }} ether type ip {match} drop"
        self.up.host.switch.add_rules("bridge cuts", FORWARDED, rule)

    def separate(self, some, others):
        self.cut(some, others)
        self.cut(others, some)

    def heal(self):
        self.up.host.switch.run("nft flush ruleset")

    def packets(self):
        """The number of packets that all hosts have sent."""
        lines = Path(f"/proc/{self.up.host.switch.pid}/net/dev").read_text().splitlines()
        return sum(int(line.split()[2]) for line in lines if line.strip().startswith("port"))

    # What must hold.

    def wait_working(self, *names):
        """Wait until these processes, by default all, have had a new command confirmed."""
        since, limit_s = now(), self.shape.recovery_s

        def works(name):
            self.supervise()
            return self.history.has_confirmed(self.running[name].id, since)

        for name in names or list(self.running):
            until(partial(works, name), f"{name} does not work; see {self.folder}", limit_s)

    def expect_working(self, *names):
        """These processes, by default all, work and report that they are ready."""
        self.wait_working(*names)
        for name in set(names or self.running) - {VISITOR}:
            # A voter that has failed often works as a client until it is readmitted.
            limit_s = self.shape.recovery_s if name in self.voters else None
            self.expect(partial(self._is_ready, name), f"{name} works, but is not ready", limit_s)

    def _is_ready(self, name):
        self.supervise()
        return self.running[name].is_ready()

    def expect_unready(self, processes, why):
        """These processes report that they are not ready, and confirm no new command."""
        since = now()
        self.expect(lambda: not any(each.is_ready() for each in processes), f"ready {why}")
        if any(self.history.has_confirmed(each.id, since) for each in processes):
            self.problems.append(f"a command was confirmed {why}")

    def expect(self, condition, problem, limit_s=None):
        """Return whether a condition soon holds. If it does not, that is one of the `problems`."""
        try:
            return until(condition, seconds=limit_s or self.shape.readiness_s)
        except AssertionError:
            self.supervise()
            self.problems.append(problem)
            return False


@contextlib.contextmanager
def running_voters(folder, shape):
    """Yield a service with only its servers and its voters."""
    with (
        network(5 + shape.voters + shape.voters // 2 + 1) as hosts,
        contextlib.ExitStack() as stack,
    ):
        service = Service(folder, hosts, shape)
        for server in service.servers:
            server.start()
            stack.callback(server.kill)
        for server in service.servers:
            server.wait()
        for name in service.voters:
            service.add(name)
        service.wait_working()
        yield service


@contextlib.contextmanager
def running_service(folder, shape, clients=10):
    """Yield the whole service. Four of its clients are special, and the others only write."""
    with running_voters(folder, shape) as service:
        service.add(TILL)
        service.add("shops", participants=2)
        service.add(VISITOR, "visitor", think_s=0.5)
        service.add_writers(clients - 4, think_s=clients * shape.think_s)
        service.copy_snapshot(service.voters[0], LATE)
        service.add(LATE)
        service.expect_working()
        yield service
