"""Bridges and Mosquitto as child processes."""

import os
import re
import socket
import subprocess
import sys
import urllib.request

import pytest
from loopback import free_members
from polling import DEADLINE_S
from view_cluster import until

from orderwire.net.child_process import reap
from orderwire_lab.chaos import namespaces
from orderwire_lab.chaos.edge import mosquitto

ROBOT_PYTHON = os.environ.get("ROBOT_PYTHON", sys.executable)
"""The interpreter of the programs that run on a robot. `.ci/arm` sets an emulated one."""


def program(name):
    """Return the path of a program that CI installs."""
    path = namespaces.program(name)
    if path is None:
        (pytest.fail if os.environ.get("CI") else pytest.skip)(f"needs {name}")
    return path


class Bridge:
    """`orderwire bridge ARGUMENTS`, with its standard error in a file."""

    def __init__(self, stack, folder, *arguments, env=None, python=None):
        self.http = free_members("http")["http"]
        self._log = folder / f"bridge-{self.http[-5:]}.log"
        command = [python or ROBOT_PYTHON, "-m", "orderwire", "bridge", *map(str, arguments)]
        with self._log.open("w") as log:
            self.process = subprocess.Popen(
                [*command, "--http", self.http], stderr=log, env=os.environ | (env or {})
            )
        stack.callback(lambda: print(self.log))
        stack.callback(self.kill)

    @property
    def log(self):
        return self._log.read_text()

    def wait_for(self, text, count=1):
        until(lambda: self.log.count(text) >= count or self.process.poll() is not None)
        assert self.log.count(text) >= count, self.log
        return self

    def metric(self, name, **labels):
        """Return the sum of the series of `orderwire_bridge_NAME` that have these labels."""
        with urllib.request.urlopen(f"http://{self.http}/metrics", timeout=DEADLINE_S) as response:
            text = response.read().decode()
        series = re.findall(rf"^orderwire_bridge_{name}(\S*) (\S+)$", text, re.M)
        wanted = [f'{label}="{value}"' for label, value in labels.items()]
        return sum(float(value) for has, value in series if all(each in has for each in wanted))

    def count(self, direction, event="forwarded"):
        return self.metric("messages_total", direction=direction, event=event)

    def stop(self):
        self.process.terminate()
        status = self.process.wait(DEADLINE_S)
        assert "Traceback" not in self.log
        return status

    def kill(self):
        reap(self.process)


class Mosquitto:
    """Listens on loopback, and saves its sessions after every change if `durable`.

    `queued` limits each client's queue. Mosquitto's default is 1,000.
    """

    def __init__(self, stack, folder, *settings, durable=False, queued=0):
        self.address = free_members("mqtt")["mqtt"]
        self.port = int(self.address.partition(":")[2])
        self.url = f"mqtt://{self.address}"
        lines = [
            f"max_queued_messages {queued}",
            "log_type error",
            *(settings or ["allow_anonymous true"]),
        ]
        if not queued:  # after a burst, a stopping bridge waits for the count of dropped messages
            lines += ["sys_interval 1"] * ("sys_interval" not in "".join(settings))
        if durable:
            lines += ["persistence true", f"persistence_location {folder}/"]
            lines += ["autosave_on_changes true", "autosave_interval 1"]
        program("mosquitto")
        self._command = mosquitto.command(folder / f"mosquitto-{self.port}.conf", self.port, lines)
        self.start()
        stack.callback(self.kill)

    def start(self):
        self.process = subprocess.Popen(self._command)
        until(self._listens)

    def _listens(self):
        assert self.process.poll() is None
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", self.port))

    def kill(self):
        reap(self.process)

    def publish(self, topic, *options, lines=None):
        """Run `mosquitto_pub` at QoS 1."""
        command = [program("mosquitto_pub"), "-h", "127.0.0.1", "-p", self.port, "-q", 1]
        command += ["-t", topic, *options, *(["-l"] if lines else [])]
        text = "".join(f"{line}\n" for line in lines or ())
        subprocess.run([*map(str, command)], input=text, text=True, check=True, timeout=DEADLINE_S)
