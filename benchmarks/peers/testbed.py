"""Hosts for a benchmark: network namespaces on one bridge, and the processes that run in them.

The bridge has its own namespace and no namespace has a route out, so multicast stays inside.
No setting of the machine is changed.
"""

import contextlib
import json
import os
import random
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from orderwire_lab.chaos.namespaces import Namespace, NetworkSwitch

INTERFACE = "owbench0"
"""The interface of every host. Nodes that multicast refuse to start where it does not exist."""
PORTS = range(5_000, 9_000)
HOSTS_MAX = 254
START_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 3.0
START_DELAY_S = 0.2
"""Time for all nodes to read the common start time."""
LINK_QUEUE_BYTES = 150 << 10


class RunError(Exception):
    """A run produced no valid measurement."""


class Node:
    """A child process, controlled by lines on its standard input and output."""

    def __init__(self, command: Sequence[object], log: Path) -> None:
        self._log = log
        with log.open("wb") as errors:
            self.process = subprocess.Popen(
                [str(part) for part in command],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                bufsize=0,
            )

    def send(self, line: object) -> None:
        assert self.process.stdin is not None
        try:
            self.process.stdin.write(f"{line}\n".encode())
        except BrokenPipeError:
            raise self._error("exited") from None

    def expect(self, prefix: str, timeout_s: float = START_TIMEOUT_S) -> str:
        """Return the next line that starts with `prefix`; libraries print other lines."""
        output = self.process.stdout
        assert output is not None
        deadline = time.monotonic() + timeout_s
        while select.select([output], [], [], max(0.0, deadline - time.monotonic()))[0]:
            line: str = output.readline().decode(errors="replace")
            if not line:
                raise self._error("exited")
            if line.startswith(prefix):
                return line
        raise self._error(f"timed out after {timeout_s:g} s")

    def wait(self) -> None:
        """Wait for a short-lived program to succeed."""
        self.process.communicate(timeout=START_TIMEOUT_S)
        if self.process.returncode:
            raise self._error("failed")

    def wait_listening(self, port: int) -> None:
        """Wait until a TCP or UDP socket in the node's namespace is bound to `port`."""
        deadline = time.monotonic() + START_TIMEOUT_S
        while self.process.poll() is None and time.monotonic() < deadline:
            time.sleep(0.05)
            for protocol in ("tcp", "udp"):
                with contextlib.suppress(OSError):
                    table = Path(f"/proc/{self.process.pid}/net/{protocol}").read_text()
                    if f":{port:04X} 00000000:0000" in table:
                        return
        raise self._error(f"did not listen on port {port}")

    def _error(self, what: str) -> RunError:
        errors = self._log.read_text(errors="replace").strip()
        return RunError(f"{self._log.stem} {what}: {errors[-400:] or 'no error output'}")


class Testbed:
    """Starts nodes on numbered hosts, or on this machine's loopback if there are no hosts."""

    def __init__(self, folder: Path, hosts: int, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self.nodes: list[Node] = []
        self.hosts = [Namespace(stack, RunError) for _ in range(hosts)]
        if hosts:
            self.switch = NetworkSwitch(stack, RunError, INTERFACE)

    def start(self, host: int, *command: object) -> Node:
        enter = self.hosts[host].prefix if self.hosts else ()
        self.nodes.append(Node([*enter, *command], self.folder / f"node-{len(self.nodes)}.log"))
        return self.nodes[-1]

    def set_loss(self, percent: float) -> None:
        """Drop this share of IP frames at the bridge, where the sender cannot notice it."""
        rules = "flush ruleset\n"
        if percent:
            rules += (
                "add table bridge loss\n"
                "add chain bridge loss frames { type filter hook forward priority 0; }\n"
                "add rule bridge loss frames ether type ip"
                f" numgen random mod 100000 < {round(percent * 1000)} drop\n"
            )
        self.switch.run("nft -f -", rules)

    def set_bandwidth(self, megabits: float) -> None:
        """Limit every link in both directions with a token bucket."""
        for host in self.hosts:
            self.switch.shape(host, f"tbf rate {megabits}mbit burst 32kb limit {LINK_QUEUE_BYTES}")

    def traffic(self) -> tuple[int, int]:
        """Return the frames and bytes sent by all hosts; a multicast frame counts once."""
        links = json.loads(self.switch.run("ip -s -j link"))
        ports = [link["stats64"]["rx"] for link in links if link["ifname"].startswith("port")]
        return sum(port["packets"] for port in ports), sum(port["bytes"] for port in ports)


@contextlib.contextmanager
def testbed(hosts: int, connect: Callable[[Testbed], None] | None = None) -> Iterator[Testbed]:  # noqa: PT028
    """Create the hosts. On exit, also by SIGTERM, stop all nodes and delete the namespaces."""
    if hosts > HOSTS_MAX:
        raise RunError(f"{hosts} hosts requested; the test network supports {HOSTS_MAX}")
    with contextlib.ExitStack() as stack:
        previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
        stack.callback(signal.signal, signal.SIGTERM, previous)
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="owbench-"))
        bed = Testbed(Path(folder), hosts, stack)
        stack.callback(_stop, bed.nodes)
        if hosts:
            (connect or _connect)(bed)
        yield bed


def address(host: int) -> str:
    return f"10.77.0.{host + 1}"


def free_ports(count: int) -> list[int]:
    """Return free loopback ports below the ephemeral range, which the nodes' connections use."""
    ports: list[int] = []
    for port in random.sample(PORTS, len(PORTS)):
        if len(ports) == count:
            return ports
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            ports.append(port)
    raise RunError(f"fewer than {count} free ports from {PORTS[0]} to {PORTS[-1]}")


def start_together(nodes: Sequence[Node]) -> None:
    """Send the nodes their start time, in nanoseconds on the machine's monotonic clock."""
    start_ns = time.monotonic_ns() + round(START_DELAY_S * 1e9)
    for node in nodes:
        node.send(start_ns)


def connect_pair(bed: Testbed, delay_ms: float) -> None:
    """Join two hosts by one link with segmentation offload, as a network card has."""
    if delay_ms:
        for number, host in enumerate(bed.hosts):
            bed.switch.link(f"port{number}", host, INTERFACE)
    else:
        bed.hosts[0].link(INTERFACE, bed.hosts[1], INTERFACE)
    for number, host in enumerate(bed.hosts):
        host.configure(INTERFACE, address(number))
    if delay_ms:
        command = [sys.executable, Path(__file__).with_name("delay_line.py"), delay_ms]
        bed.nodes.append(Node([*bed.switch.prefix, *command], bed.folder / "delay.log"))
        bed.nodes[-1].expect("ready")


def _connect(bed: Testbed) -> None:
    """Attach every host to the bridge, without IPv6 addresses, whose traffic would be counted."""
    macs = [f"02:00:00:00:00:{host + 1:02x}" for host in range(len(bed.hosts))]
    # All namespaces share one limit of 1,024 learned ARP entries, which a mesh of 33 hosts
    # exceeds. Permanent entries are exempt.
    neighbours = [
        f"neigh add {address(host)} lladdr {mac} dev {INTERFACE} nud permanent"
        for host, mac in enumerate(macs)
    ]
    if os.path.exists("/proc/net/if_inet6"):
        for namespace in (bed.switch, *bed.hosts):
            namespace.run("tee /proc/sys/net/ipv6/conf/default/addr_gen_mode", "1")  # none
        bed.switch.run("ip -batch -", "link set br0 down addrgenmode none", "link set br0 up")
    for number, host in enumerate(bed.hosts):
        bed.switch.attach(host, address(number), f"address {macs[number]}")
        host.run("ip -batch -", f"route add 224.0.0.0/4 dev {INTERFACE}", *neighbours)
        # With offloading, the bridge would count and drop up to 64 KiB as one frame.
        host.run(f"ethtool -K {INTERFACE} tso off gso off gro off tx off")


def _stop(nodes: list[Node]) -> None:
    for node in nodes:
        node.process.terminate()
    deadline = time.monotonic() + STOP_TIMEOUT_S
    for node in nodes:
        with node.process as process:
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
