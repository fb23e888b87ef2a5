"""A replicated ZooKeeper ensemble on loopback, from the jars that PySpark installs."""

import contextlib
import os
import socket

from broker_harness.monitoring import until
from loopback import free_members
from polling import DEADLINE_S

from orderwire.base.java import find_java
from orderwire.net.addresses import split_address
from orderwire.net.child_process import reap, spawn
from orderwire.net.zookeeper.server import JARS, TLS_JARS, _jars

SERVERS = (1, 2, 3)


class Ensemble:
    def __init__(self, folder, stack):
        ports = free_members(*(f"{use}{n}" for use in ("client", "peer", "vote") for n in SERVERS))
        self.addresses = {n: ports[f"client{n}"] for n in SERVERS}
        self.processes = {}
        members = "".join(
            f"server.{n}={ports[f'peer{n}']}:{split_address(ports[f'vote{n}'])[1]};{address}\n"
            for n, address in self.addresses.items()
        )
        java = [
            find_java("ZooKeeper")[0],
            "-Xmx128m",
            "-XX:+UseSerialGC",
            "-XX:TieredStopAtLevel=1",
        ]
        java += ["-cp", os.pathsep.join(map(str, _jars(JARS + TLS_JARS)))]
        for n in SERVERS:
            data = folder / f"zookeeper-{n}"
            data.mkdir()
            (data / "myid").write_text(str(n))
            (data / "zoo.cfg").write_text(
                f"dataDir={data}\ntickTime=500\ninitLimit=60\nsyncLimit=20\npreAllocSize=1024\n"
                f"admin.enableServer=false\n{members}"
            )
            main = ["org.apache.zookeeper.server.quorum.QuorumPeerMain", str(data / "zoo.cfg")]
            self.processes[n] = spawn(java + main, data / "log")
            stack.callback(reap, self.processes[n])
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
