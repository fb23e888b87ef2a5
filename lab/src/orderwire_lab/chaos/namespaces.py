"""Builds Linux network namespaces and their links, for chaos runs, tests and benchmarks.

A namespace has no name and no route out. It is held by a child process that ends with this one,
so nothing is left behind, even after SIGKILL.
"""

import ctypes
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Self

CLONE_NEWNET = 0x40000000
OWN_NAMESPACE = "/proc/thread-self/ns/net"
_COMMAND_S = 60.0


def program(name: str) -> str | None:
    """Return the path of a program, which may be in a folder for administrators."""
    return shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")


def token_bucket(kilobits: float, queue_ms: float = 50) -> str:
    """Return the queueing discipline that limits a link to this many kilobits per second."""
    return f"tbf rate {kilobits}kbit burst 32k latency {queue_ms}ms"


@contextmanager
def in_namespace(path: str) -> Iterator[None]:
    """Move the calling thread, and the threads and processes that it starts, into a namespace."""

    def enter(descriptor: int) -> None:
        if ctypes.CDLL(None, use_errno=True).setns(descriptor, CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), path)

    with open(OWN_NAMESPACE) as home, open(path) as there:
        enter(there.fileno())
        try:
            yield
        finally:
            enter(home.fileno())


class Namespace:
    """A new network namespace that ends with `stack`. A failed command raises `error`."""

    def __init__(self, stack: ExitStack, error: type[Exception]) -> None:
        self._error = error
        holder = subprocess.Popen(
            ["unshare", "--net", "sh", "-c", "echo ready; exec cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        stack.enter_context(holder)
        stack.callback(holder.kill)
        assert holder.stdout is not None
        with holder.stdout:
            if (line := holder.stdout.readline().strip()) != "ready":
                raise error(line)
        self.pid = holder.pid
        self.path = f"/proc/{self.pid}/ns/net"
        self.prefix = ["nsenter", f"--net={self.path}"]
        """Runs the command that follows it in this namespace, as the same process."""

    def run(self, command: str, *lines: str) -> str:
        """Run a command, split at spaces, with these lines as its input; return its output."""
        name, *arguments = command.split()
        done = subprocess.run(
            [*self.prefix, program(name) or name, *arguments],
            input="\n".join(lines) + "\n",
            capture_output=True,
            text=True,
            timeout=_COMMAND_S,
        )
        if done.returncode:
            raise self._error(f"`{command}` failed: {done.stderr.strip()}")
        return done.stdout

    def link(self, interface: str, peer: "Namespace", peer_interface: str) -> None:
        """Create a veth pair to another namespace, and bring this end up."""
        self.run(
            f"ip link add {interface} up type veth peer name {peer_interface} netns {peer.pid}"
        )

    def configure(self, interface: str, address: str, options: str = "") -> None:
        """Bring up loopback and an interface in a /24 network. `options` go to `ip link set`."""
        lines = f"address add {address}/24 dev {interface}", f"link set {interface} up {options}"
        self.run("ip -batch -", "link set lo up", *lines)

    def add_rules(self, table: str, hook: str, *rules: str) -> None:
        """Add nftables rules to a table, in which there is one chain.

        For example, `add_rules("ip cut", "filter hook input priority 0", "tcp dport 80 drop")`.
        `nft delete table` removes them.
        """
        chain = f"add table {table}", f"add chain {table} rules {{ type {hook}; }}"
        self.run("nft -f -", *chain, *(f"add rule {table} rules {rule}" for rule in rules))

    @contextmanager
    def entered(self) -> Iterator[Self]:
        """Move the calling thread into this namespace. Give each host's event loop a thread."""
        with in_namespace(self.path):
            yield self


class NetworkSwitch(Namespace):
    """A namespace with the bridge `br0`, whose ports are `port0`, `port1` and so on."""

    def __init__(self, stack: ExitStack, error: type[Exception], interface: str) -> None:
        """`interface` names each host's end of its link."""
        super().__init__(stack, error)
        self._interface = interface
        self._ports: dict[Namespace, str] = {}
        self.run("ip link add br0 up type bridge mcast_snooping 0")

    def attach(self, host: Namespace, address: str, options: str = "") -> str:
        """Connect a host to the bridge and configure its interface; return its port."""
        port = self._ports[host] = f"port{len(self._ports)}"
        self.link(port, host, self._interface)
        self.run(f"ip link set {port} master br0")
        host.configure(self._interface, address, options)
        return port

    def shape(self, host: Namespace, qdisc: str) -> None:
        """Set the queueing discipline of a host's link in both directions."""
        host.run(f"tc qdisc replace dev {self._interface} root {qdisc}")
        self.run(f"tc qdisc replace dev {self._ports[host]} root {qdisc}")
