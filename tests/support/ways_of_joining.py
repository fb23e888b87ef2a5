"""Participants that find each other in each of the ways that users can choose."""

import contextlib
import json
import subprocess

import pytest
from certificates import Authority
from discovered import domain
from loopback import free_members
from process_harness.servers import serving

from orderwire import Participant
from orderwire.net.zookeeper.server import managed_zookeeper

WAYS = ("local", "bootstrap", "interest-only", "seeds", "address", "zookeeper", "mdns")
SECURED = [
    pytest.param(f"{way} tls", marks=[pytest.mark.needs("root")] * (way == "mdns")) for way in WAYS
]
PLAIN = [pytest.param(way, marks=[pytest.mark.needs("root")] * (way == "mdns")) for way in WAYS]
_MULTICAST = "addr add 192.0.2.1/24 dev lo", "link set lo multicast on", "route add 224/4 dev lo"


class Servers:
    """The servers that are slow to start, which all tests of a module share."""

    def __init__(self, folder, stack):
        self.authority = Authority(folder, "plant")
        self._folder, self._stack, self._addresses = folder, stack, {}

    def address(self, way, tls):
        key = way, tls and way == "address"
        if key not in self._addresses:
            self._addresses[key] = self._up(tls) if way == "address" else self._zookeeper()
        return self._addresses[key]

    def _zookeeper(self):
        return self._stack.enter_context(managed_zookeeper(self._folder / "zookeeper")).address

    def _up(self, tls):
        options = ["--listen=127.0.0.1:0", "--no-web", f"--data={self._folder}/up-{tls}"]
        if tls:
            cert, key = self.authority.issue("server")
            options += [f"--tls-cert={cert}", f"--tls-key={key}", f"--tls-ca={self.authority.ca}"]
        return self._stack.enter_context(serving("up", *options))["address"]

    @contextlib.asynccontextmanager
    async def joining(self, setup):
        """Yield a function that creates participants. With seeds, the first must stay open."""
        way, tls = setup.split()[0], setup.endswith("tls")
        async with contextlib.AsyncExitStack() as stack:
            shared, first = {}, {}
            if way in ("bootstrap", "interest-only"):
                server = self.authority.credentials("bootstrap") if tls else None
                shared["bootstrap"] = await stack.enter_async_context(domain("default", 64, server))
                shared["interest_only"] = way == "interest-only"
            elif way == "seeds":
                first["listen"] = free_members("seed")["seed"]
                shared["seeds"] = [first["listen"]]
            elif way == "mdns":
                stack.enter_context(_multicast_on_loopback())
                shared = {"mdns": True, "insecure": not tls}
            elif way != "local":
                shared[way] = self.address(way, tls)

            def create(name, identity=None, **options):
                if tls:
                    options["credentials"] = self.authority.credentials(name, identity)
                options |= shared | first
                first.clear()
                return Participant(name, **options)

            yield create


@contextlib.contextmanager
def _multicast_on_loopback():
    """As root, each test process has a network namespace of its own, with only that interface."""
    links = subprocess.run(["ip", "-json", "link"], check=True, capture_output=True).stdout
    assert [each["ifname"] for each in json.loads(links) if "UP" in each["flags"]] == ["lo"]
    for command in _MULTICAST:
        subprocess.run(["ip", *command.split()], check=True)
    try:
        yield
    finally:
        for command in reversed(_MULTICAST):
            undone = command.replace(" add ", " del ").replace(" on", " off")
            subprocess.run(["ip", *undone.split()], check=True)
