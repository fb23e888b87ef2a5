"""Three managed ZooKeeper servers on loopback, as one ensemble."""

import contextlib
import socket

from broker_harness.monitoring import until
from certificates import Authority
from polling import DEADLINE_S

from orderwire.net.addresses import split_address
from orderwire.net.zookeeper.ensemble import EnsembleMember, mark_as_founder
from orderwire.net.zookeeper.server import ZookeeperServerSettings, managed_zookeeper
from orderwire_lab.chaos.ports import free_address

SERVERS = (1, 2, 3)
_TICK_MS = 2_000
"""ZooKeeper's default, with which a busy machine does not cause an election."""


class Ensemble:
    def __init__(self, folder, stack):
        authority, key_store = Authority(folder, "quorum"), folder / "quorum.pem"
        cert, key = authority.issue("server")
        key_store.write_text(key.read_text() + cert.read_text())
        peers = tuple(f"{free_address()}:{split_address(free_address())[1]}" for _ in SERVERS)
        self.addresses, self.processes = {}, {}
        for index, n in enumerate(SERVERS):
            member = EnsembleMember(
                servers=peers, index=index, key_store=str(key_store), ca=str(authority.ca)
            )
            settings = ZookeeperServerSettings(
                ensemble=member, tick_ms=_TICK_MS, session_ms_min=_TICK_MS
            )
            mark_as_founder(data := folder / f"zookeeper-{n}")
            server = stack.enter_context(managed_zookeeper(data, settings))
            self.addresses[n], self.processes[n] = server.address, server._java
        until(lambda: all(map(self.mode, SERVERS)))

    def mode(self, n):
        """`leader`, `follower`, or None if the server is not part of a quorum."""
        address = split_address(self.addresses[n])
        with (
            contextlib.suppress(OSError),
            socket.create_connection(address, DEADLINE_S) as connection,
        ):
            connection.sendall(b"srvr")
            with connection.makefile() as lines:
                return next((line[6:].strip() for line in lines if line[:5] == "Mode:"), None)
        return None

    def leader(self):
        return until(lambda: [n for n in SERVERS if self.mode(n) == "leader"])[0]
