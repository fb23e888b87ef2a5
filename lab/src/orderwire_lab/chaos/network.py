"""Hosts for the servers and members: network namespaces on a bridge, or else loopback."""

import itertools
import json
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager

from orderwire_lab.chaos.errors import ChaosFailed
from orderwire_lab.chaos.namespaces import Namespace, NetworkSwitch, program, token_bucket

SERVER = "server"
"""The host of `orderwire up`."""
_PROGRAMS = ("unshare", "nsenter", "ip", "nft", "tc")
_OTHER_HALF = 0x80
"""The hosts begin in the lower half of their network."""


def obstacle() -> str | None:
    """Return why network faults are unavailable, if they are."""
    if missing := [name for name in _PROGRAMS if program(name) is None]:
        return f"{', '.join(missing)} not found; install util-linux, iproute2 and nftables"
    try:
        with ExitStack() as stack:
            network = HostNetwork(["probe"], stack, isolated=True)
            with network.dropping("probe", ["drop"]), network.limited("probe", 1_000):
                return None
    except ChaosFailed as error:
        return f"network namespaces need root ({error})"


class HostNetwork:
    """Named hosts, with a 1,500-byte MTU if they are `isolated`."""

    def __init__(self, hosts: Sequence[str], stack: ExitStack, *, isolated: bool) -> None:
        self.isolated = isolated
        self._hosts: dict[str, Namespace] = {}
        self._tables = itertools.count()
        self.addresses = {
            host: f"10.78.0.{index}" if isolated else "127.0.0.1"
            for index, host in enumerate(hosts, 1)
        }
        if not isolated:
            return
        switch = self._switch = NetworkSwitch(stack, ChaosFailed, "wire")
        for index, host in enumerate(hosts):
            self._hosts[host] = Namespace(stack, ChaosFailed)
            # Half of the hosts segment in software, so that loss also hits single segments.
            switch.attach(self._hosts[host], self.addresses[host], "gso_max_segs 1" * (index % 2))

    def on(self, host: str) -> list[str]:
        """Return the prefix that runs a command on a host, as the same process."""
        return list(self._hosts[host].prefix) if self._hosts else []

    def entered(self, host: str) -> AbstractContextManager[object]:
        """Move the calling thread, and the threads that it starts, to an isolated host."""
        return self._hosts[host].entered()

    def stop_multicast(self) -> None:
        """Keep each isolated host's multicast from the others, as a routed uplink does."""
        for index in range(len(self._hosts)):
            self._switch.run(f"ip link set port{index} type bridge_slave mcast_flood off")

    def transferred(self, host: str) -> int:
        """Return the bytes that an isolated host has sent and received."""
        (link,) = json.loads(self._hosts[host].run("ip -json -stats link show wire"))
        return int(link["stats64"]["rx"]["bytes"] + link["stats64"]["tx"]["bytes"])

    @contextmanager
    def without_address(self, host: str, *, moves: bool = False) -> Iterator[None]:
        """Remove an isolated host's address and routes. If it `moves`, it gets another one."""
        self._hosts[host].run(f"ip address delete {self.addresses[host]}/24 dev wire")
        try:
            yield
        finally:
            if moves:
                network, _, number = self.addresses[host].rpartition(".")
                self.addresses[host] = f"{network}.{int(number) ^ _OTHER_HALF}"
            self._hosts[host].run(f"ip address add {self.addresses[host]}/24 dev wire")

    def dropping(self, host: str, rules: Sequence[str]) -> AbstractContextManager[None]:
        """Apply nftables rules to arriving packets, where the sender cannot notice a drop."""
        arriving = (f"iifname wire {rule}" for rule in rules)
        return self._applying(host, "filter hook prerouting priority 0", *arriving)

    def redirecting(
        self, client: str, host: str, port: int, to_port: int
    ) -> AbstractContextManager[None]:
        """Divert a client's new TCP connections from one port of a host to another."""
        rule = f"ip saddr {self.addresses[client]} tcp dport {port} redirect to :{to_port}"
        return self._applying(host, "nat hook prerouting priority -100", rule)

    @contextmanager
    def _applying(self, host: str, hook: str, *rules: str) -> Iterator[None]:
        table = f"ip fault{next(self._tables)}"
        self._hosts[host].add_rules(table, hook, *rules)
        try:
            yield
        finally:
            self._hosts[host].run(f"nft delete table {table}")

    def resetting(self, host: str, source: str) -> AbstractContextManager[None]:
        """Reset a host's TCP connections from another host, and drop that host's datagrams."""
        sender = f"ip saddr {self.addresses[source]}"
        return self.dropping(
            host,
            [
                f"{sender} tcp flags rst accept",
                f"{sender} ip protocol tcp reject with tcp reset",
                f"{sender} drop",
            ],
        )

    @contextmanager
    def limited(self, host: str, kilobits: int) -> Iterator[None]:
        """Limit the rate at which a host sends."""
        self._hosts[host].run(f"tc qdisc add dev wire root {token_bucket(kilobits)}")
        try:
            yield
        finally:
            self._hosts[host].run("tc qdisc delete dev wire root")
