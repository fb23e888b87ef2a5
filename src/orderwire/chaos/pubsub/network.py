"""Hosts for the servers and members: network namespaces on a bridge, or else loopback.

The namespaces have no names and no route out. Each lives as long as a child process that ends with
this one, so nothing is left behind.
"""

import itertools
import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from orderwire.chaos.status import ChaosFailed

_PROGRAMS = ("unshare", "nsenter", "ip", "nft", "tc")
_COMMAND_S = 60.0
_SWITCH = "switch"


def program(name: str) -> str | None:
    """Return the path of a program, which may be for administrators."""
    return shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")


def obstacle() -> str | None:
    """Return why network faults are unavailable, if they are."""
    if missing := [name for name in _PROGRAMS if program(name) is None]:
        return f"{', '.join(missing)} not found; install util-linux, iproute2 and nftables"
    try:
        with ExitStack() as stack:
            network = Network(["probe"], stack, isolated=True)
            with network.dropping("probe", ["drop"]), network.limited("probe", 1_000):
                return None
    except ChaosFailed as error:
        return f"network namespaces need root ({error})"


class Network:
    """Named hosts, with a 1,500-byte MTU if they are `isolated`."""

    def __init__(self, hosts: Sequence[str], stack: ExitStack, *, isolated: bool) -> None:
        self.isolated = isolated
        self._holders: dict[str, int] = {}
        self._tables = itertools.count()
        self.addresses = {
            host: f"10.78.0.{index}" if isolated else "127.0.0.1"
            for index, host in enumerate(hosts, 1)
        }
        if not isolated:
            return
        for host in (_SWITCH, *hosts):
            self._holders[host] = _hold_namespace(stack)
        self._run(_SWITCH, "ip -batch -", "link add bridge0 up type bridge")
        for index, host in enumerate(hosts):
            peer = f"peer name wire netns {self._holders[host]}"
            self._run(_SWITCH, f"ip link add port{index} up master bridge0 type veth {peer}")
            lines = ["link set lo up", f"address add {self.addresses[host]}/24 dev wire"]
            # Half of the hosts segment in software, so that loss also hits single segments.
            lines.append("link set wire up" + " gso_max_segs 1" * (index % 2))
            self._run(host, "ip -batch -", "\n".join(lines))

    def on(self, host: str) -> list[str]:
        """Return the prefix that runs a command on a host, as the same process."""
        return ["nsenter", f"--target={self._holders[host]}", "--net"] if self._holders else []

    @contextmanager
    def dropping(self, host: str, rules: Sequence[str]) -> Iterator[None]:
        """Apply nftables rules to arriving packets, where the sender cannot notice a drop."""
        table = f"ip fault{next(self._tables)}"
        lines = [f"add table {table}"]
        lines.append(f"add chain {table} arriving {{ type filter hook prerouting priority 0; }}")
        lines += [f"add rule {table} arriving iifname wire {rule}" for rule in rules]
        self._run(host, "nft -f -", "\n".join(lines))
        try:
            yield
        finally:
            self._run(host, f"nft delete table {table}")

    @contextmanager
    def limited(self, host: str, kilobits: int) -> Iterator[None]:
        """Limit the rate at which a host sends."""
        bucket = f"tbf rate {kilobits}kbit burst 32k latency 50ms"
        self._run(host, f"tc qdisc add dev wire root {bucket}")
        try:
            yield
        finally:
            self._run(host, "tc qdisc delete dev wire root")

    def _run(self, host: str, command: str, text: str = "") -> None:
        name, *arguments = command.split()
        done = subprocess.run(
            [*self.on(host), program(name) or name, *arguments],
            input=text + "\n",
            capture_output=True,
            text=True,
            timeout=_COMMAND_S,
        )
        if done.returncode:
            raise ChaosFailed(f"`{command}` failed: {done.stderr.strip()}")


def _hold_namespace(stack: ExitStack) -> int:
    holder = subprocess.Popen(
        ["unshare", "--net", "sh", "-c", "echo ready; exec cat"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    stack.enter_context(holder)
    assert holder.stdout is not None
    if (line := holder.stdout.readline().strip()) != "ready":
        raise ChaosFailed(line)
    return holder.pid
