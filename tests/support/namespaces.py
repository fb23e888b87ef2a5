"""Hosts in network namespaces on one bridge, with rate limits, filters and outages.

with network(2) as (a, b):
    a.limit(20)
    child = b.python("-m", "orderwire", ...)
    with a.entered():
        ...  # sockets that this thread creates belong to host a
"""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from orderwire_lab.chaos import namespaces

INTERFACE = "eth0"
FORWARDED = "filter hook forward priority 0"
"""The nftables hook of the frames that pass through the switch."""
_DELAY_LINE = Path(__file__).parents[2] / "benchmarks/peers/delay_line.py"
_PROGRAMS = ("unshare", "nsenter", "setpriv", "ip", "tc", "nft", "ethtool")


class Namespace(namespaces.Namespace):
    def __init__(self, stack):
        super().__init__(stack, AssertionError)
        self._stack = stack

    def start(self, *command, **options):
        """Start a process with text pipes for stdin and stdout. It ends with the network."""
        line = [*self.prefix, "setpriv", "--pdeathsig", "KILL", *map(str, command)]
        options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True} | options
        process = self._stack.enter_context(subprocess.Popen(line, **options))
        self._stack.callback(process.kill)
        return process

    def python(self, *arguments, **options):
        return self.start(sys.executable, *arguments, **options)


class Host(Namespace):
    def __init__(self, stack, switch, index):
        super().__init__(stack)
        self.address = f"10.77.0.{index + 1}"
        self.switch, self.port = switch, switch.attach(self, self.address)
        self.run(f"ip route add 224.0.0.0/4 dev {INTERFACE}")
        # With offloading, the bridge would treat up to 64 KiB as one frame.
        self.run(f"ethtool -K {INTERFACE} tso off gso off gro off tx-udp-segmentation off")

    def limit(self, megabits, queue_ms=50):
        """Limit the rate of this host's link in both directions."""
        self.switch.shape(self, namespaces.token_bucket(megabits * 1_000, queue_ms))

    def set_mtu(self, mtu):
        self.run(f"ip link set {INTERFACE} mtu {mtu}")

    def drop(self, match=""):
        """Silently drop this host's IP traffic that fits an nftables match, by default all."""
        rules = (f"{side}name {self.port} ether type ip {match} drop" for side in ("iif", "oif"))
        self.switch.add_rules(f"bridge {self.port}", FORWARDED, *rules)

    def lose(self, percent):
        self.drop(f"numgen random mod 100000 < {round(percent * 1000)}")

    def restore(self):
        """Undo `drop` and `lose`."""
        self.switch.run(f"nft delete table bridge {self.port}")

    def behind(self, *, masquerade):
        """Return a host at 172.17.0.2 on a second network of this one, as in a container.

        With `masquerade`, it reaches the first network through a NAT that changes its ports.
        """
        inner = Namespace(self._stack)
        self.link("inner", inner, INTERFACE)
        self.run("ip addr add 172.17.0.1/24 dev inner")
        inner.configure(INTERFACE, "172.17.0.2")
        if masquerade:
            inner.run("ip route add default via 172.17.0.1")
            self.run("tee /proc/sys/net/ipv4/ip_forward", "1")
            rule = f"oifname {INTERFACE} masquerade random"
            self.add_rules("ip nat", "nat hook postrouting priority 100", rule)
        return inner


@contextlib.contextmanager
def network(hosts):
    """Yield a list of connected hosts, or skip the test if namespaces are unavailable."""
    missing = [name for name in _PROGRAMS if not namespaces.program(name)]
    if os.geteuid() != 0:
        pytest.skip("network namespaces need root")
    if missing:
        (pytest.fail if os.environ.get("CI") else pytest.skip)(f"needs {', '.join(missing)}")
    if subprocess.run(["unshare", "--net", "true"], capture_output=True).returncode:
        pytest.skip("this system does not permit network namespaces")
    with contextlib.ExitStack() as stack:
        switch = namespaces.NetworkSwitch(stack, AssertionError, INTERFACE)
        yield [Host(stack, switch, index) for index in range(hosts)]


def delay(one, other, milliseconds):
    """Delay each direction between the only two hosts of a network."""
    for host in one, other:
        one.switch.run(f"ip link set {host.port} nomaster")
    line = one.start(*one.switch.prefix, sys.executable, _DELAY_LINE, milliseconds)
    assert line.stdout.readline() == "ready\n"
