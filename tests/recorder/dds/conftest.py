import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
from bridge_harness.processes import Bridge, program
from namespaces import network
from polling import DEADLINE_S

from orderwire.sync import Participant


@pytest.fixture
def host(stack, monkeypatch):
    """All sockets, threads and processes that the test starts belong to this host."""
    for name in "CYCLONEDDS_URI", "ROS_DOMAIN_ID", "ROS_STATIC_PEERS":
        monkeypatch.delenv(name, raising=False)
    [only] = stack.enter_context(network(1))
    return stack.enter_context(only.entered())


@pytest.fixture
def ana(stack, host):
    return stack.enter_context(Participant("ana"))


@pytest.fixture
def bridge(stack, tmp_path, host):
    return lambda *options, **more: Bridge(stack, tmp_path, *options, **more).wait_for("connected")


@pytest.fixture
def dds(stack, host):
    """A Cyclone DDS application with typed topics."""
    from bridge_harness import ros_types
    from cyclonedds import domain, pub, qos, sub, topic

    stack.callback(domain.Domain(0).__del__)
    participant, policy = domain.DomainParticipant(0), qos.Policy
    reliable = policy.Reliability.Reliable(DEADLINE_S * 10**9), policy.History.KeepAll

    def create(group, kind, name, data_type, policies, partition):
        parent = group(participant, qos.Qos(policy.Partition([partition])))
        chosen = qos.Qos(*policies, base=qos.Qos(*reliable))
        return kind(parent, topic.Topic(participant, name, data_type), chosen)

    def writer(name, *policies, data_type=ros_types.String, partition=""):
        return create(pub.Publisher, pub.DataWriter, name, data_type, policies, partition)

    def reader(name, *policies, data_type=ros_types.String, partition=""):
        return create(sub.Subscriber, sub.DataReader, name, data_type, policies, partition)

    return SimpleNamespace(writer=writer, reader=reader, policy=policy, types=ros_types)


@pytest.fixture(scope="session")
def fast_dds(tmp_path_factory):
    """The path of a Fast DDS application."""
    source = Path(__file__).parents[2] / "support/bridge_harness/fastdds_peer.cpp"
    peer = tmp_path_factory.mktemp("fastdds") / "peer"
    command = [program("c++"), "-std=c++23", source, "-o", peer, "-lfastrtps", "-lfastcdr"]
    subprocess.run(command, check=True)
    return peer
