"""Cyclone DDS and Zenoh set-up shared by the nodes. Libraries are imported on first use."""

import json
import os
import socket
import time
from collections.abc import Iterable, Iterator
from typing import Any

from testbed import INTERFACE

DDS_SAMPLES_MAX = 10_000
DDS_BLOCK_NS = 10**10


def require_testbed() -> None:
    """Exit unless this process is on the test network, where multicast reaches no other host."""
    if INTERFACE not in (name for _, name in socket.if_nameindex()):
        raise SystemExit("this node runs only on the test network; use benchmarks/peers_*.py")


def configure_cyclone() -> None:
    require_testbed()
    os.environ["CYCLONEDDS_URI"] = (
        f"<General><Interfaces><NetworkInterface name='{INTERFACE}' multicast='true'/></Interfaces>"
        "</General><Internal><SocketReceiveBufferSize max='4MB'/></Internal>"
    )


class DdsTopic:
    """A reliable keep-all topic of byte strings."""

    def __init__(self) -> None:
        configure_cyclone()
        from cyclonedds.core import Policy, Qos
        from cyclonedds.domain import DomainParticipant
        from cyclonedds.idl import make_idl_struct, types
        from cyclonedds.topic import Topic

        octets = types.sequence(types.uint8)
        self._payload: Any = make_idl_struct("Payload", "Payload", {"data": octets})
        self._qos = Qos(
            Policy.Reliability.Reliable(DDS_BLOCK_NS),
            Policy.History.KeepAll,
            Policy.ResourceLimits(DDS_SAMPLES_MAX, 1, DDS_SAMPLES_MAX),
        )
        self._participant = DomainParticipant(0)
        self._topic = Topic(self._participant, "t", self._payload, qos=self._qos)

    def open_writer(self, readers: int) -> None:
        """Create the writer and wait until it has matched this number of readers."""
        from cyclonedds.pub import DataWriter

        self._writer = DataWriter(self._participant, self._topic, qos=self._qos)
        while self._writer.get_publication_matched_status().current_count < readers:
            time.sleep(0.02)

    def write(self, data: bytes) -> None:
        self._writer.write(self._payload(data))

    def read(self) -> Iterator[bytes]:
        """Create a reader and yield its messages, blocking between them."""
        from cyclonedds.core import InstanceState, ReadCondition, SampleState, ViewState, WaitSet
        from cyclonedds.sub import DataReader

        reader = DataReader(self._participant, self._topic, qos=self._qos)
        waitset = WaitSet(self._participant)
        waitset.attach(ReadCondition(reader, SampleState.Any | ViewState.Any | InstanceState.Any))
        while True:
            waitset.wait(DDS_BLOCK_NS)
            for sample in reader.take(256):
                if isinstance(sample, self._payload):
                    yield bytes(sample.data)


def zenoh_session(listen: str, connect: Iterable[str]) -> Any:
    """Open a peer-to-peer session over TCP, without multicast scouting or shared memory."""
    import zenoh

    config = {
        "mode": "peer",
        "listen": {"endpoints": [f"tcp/{listen}"]},
        "connect": {
            "endpoints": [f"tcp/{each}" for each in connect],
            # By default a peer that starts before its listener retries after a full second.
            "retry": {"period_init_ms": 50, "period_max_ms": 200, "period_increase_factor": 2},
        },
        "scouting": {"multicast": {"enabled": False}, "gossip": {"enabled": False}},
        "transport": {"shared_memory": {"enabled": False}},
    }
    return zenoh.open(zenoh.Config.from_json5(json.dumps(config)))
