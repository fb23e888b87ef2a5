"""Which writers are asked for a heartbeat, and with what packet."""

import socket

import pytest
from polling import DEADLINE_S

from orderwire.recorder.dds import heartbeats
from orderwire.recorder.dds.endpoints import DdsEndpoint, EndpointChange, Profile

BRIDGE = "0110" + "aa" * 10
FAST_DDS = "010f" + "bb" * 10
CYCLONE = "0110" + "cc" * 10


def profile(topic, **qos):
    return Profile(topic=topic, type_name="A", **qos)


@pytest.mark.parametrize(
    "others", ["", "udp/239.255.0.1:7400@1,", "udp/1.999:5,udp/127.0.0.1:99999,"]
)
def test_only_a_reliable_fast_dds_writer_with_an_older_reader_is_asked(stack, monkeypatch, others):
    monkeypatch.setattr(heartbeats, "DELAYS_S", (0,))
    node = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
    node.bind(("127.0.0.1", 0))
    node.settimeout(DEADLINE_S)
    addresses = f"{others}udp/127.0.0.1:{node.getsockname()[1] - 1}@1"
    requests = heartbeats.Heartbeats()
    for prefix in FAST_DDS, CYCLONE:
        requests.follow_participant(
            EndpointChange(0, f"{prefix}000001c1", True, addresses=addresses)
        )
    requests.add_reader(1, profile("a"), f"{BRIDGE}00000104")
    requests.add_reader(2, profile("deleted"), f"{BRIDGE}00000204")
    requests.remove_reader(2, profile("deleted"))

    for guid, its_profile in (
        (f"{CYCLONE}00000103", profile("a")),
        (f"{FAST_DDS}00000203", profile("a", reliable=False)),
        (f"{FAST_DDS}00000303", profile("deleted")),
        (f"{FAST_DDS}00000403", profile("a")),
    ):
        writer = DdsEndpoint(0, guid, its_profile, depth=1, bridge="")
        requests.follow_writer(EndpointChange(0, guid, True, endpoint=writer))
        requests.send_due()

    acknack = f"06011800 00000104 00000403 {'00' * 12} 01000000"
    assert node.recv(1_000) == b"RTPS" + bytes.fromhex(
        f"02010110 {BRIDGE} 0e010c00 {FAST_DDS} {acknack}"
    )
