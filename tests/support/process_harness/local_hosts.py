"""The three hosts of `orderwire up --hosts`, on the loopback interface of a network namespace."""

import json
import os
import subprocess
import sys
from pathlib import Path

from polling import DEADLINE_S
from view_cluster import until

from orderwire_lab.chaos.processes import cut_power

HOSTS = [f"localhost:{port}" for port in (9092, 9192, 9292)]
SUPPORT = Path(__file__).parents[1]
ADDRESS = f"--address={','.join(HOSTS)}"
SCP = 'scp() { local to=${!#}; cp -p "${@:1:$#-1}" "../${to%:}"; }\n'
"""Copies to the neighbouring folder that has the name of the host."""


def power_off(server):
    cut_power(server.pid)
    server.wait()


def shell(host, code, folder):
    """Start a block of the manual on a host."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return host.start("bash", "-ec", code, cwd=folder, env=os.environ | {"PATH": path})


class LocalHosts:
    """Host N keeps its data in `folder/N`. `cwd=` selects a release from `released.check_out`.

    If `monitored`, host N serves HTTP at port 800N. That costs each start a further process.
    """

    def __init__(self, machine, folder, data="{}", *, monitored=False):
        self._machine, self._folder, self._data = machine, folder, data
        self._monitored = monitored

    def start(self, *arguments, cwd=None, **options):
        return self._machine.python(
            "-m", "orderwire", *arguments, cwd=cwd or self._folder, **options
        )

    def run(self, *arguments, status=0, **options):
        """Run a command, and return all that it prints."""
        process = self.start(*arguments, stderr=subprocess.STDOUT, **options)
        output = process.communicate(timeout=DEADLINE_S)[0]
        assert process.returncode == status, output
        return output

    def up(self, index):
        """Return the command of a host."""
        common = "up", f"--hosts={','.join(reversed(HOSTS))}", "--no-web", "--json"
        own = [f"--listen={HOSTS[index]}"]
        if self._monitored:
            own.append(f"--http=127.0.0.1:800{index}")
        return *common, *own, f"--data={self._folder / self._data.format(index)}"

    def serve(self, indexes, *arguments, **options):
        """Start these hosts, and return their processes once they serve."""
        servers = [self.start(*self.up(index), *arguments, **options) for index in indexes]
        for server in servers:
            assert json.loads(server.stdout.readline())["hosts"] == HOSTS
        return servers

    def stop(self, servers):
        for server in servers:
            server.terminate()
        assert [server.wait(DEADLINE_S) for server in servers] == [0] * len(servers)

    def read(self, topic):
        """Return the values of a topic's records, joined."""
        return (
            self.start("topic", "read", topic, ADDRESS).communicate(timeout=DEADLINE_S)[0].strip()
        )

    def wait_healthy(self):
        """Wait until every replica is in sync."""
        check = "cluster", "status", f"--data={self._data.format(0)}", "--check"
        until(lambda: self.start(*check, stdout=None).wait(DEADLINE_S) == 0)
