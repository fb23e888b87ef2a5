"""A ZooKeeper server that cannot read its files names them, and a remedy that works."""

import re
import subprocess

import pytest
import released
from broker_harness.corruption import flip
from namespaces import network
from process_harness.local_hosts import ADDRESS, LocalHosts

from orderwire.net.zookeeper.ensemble import EnsembleMember
from orderwire.net.zookeeper.server import (
    ZookeeperDidNotStart,
    ZookeeperServerSettings,
    managed_zookeeper,
)

pytestmark = pytest.mark.network
LOG = "log.100000001"


def flip_a_transaction(stored):
    flip(stored / LOG, (stored / LOG).read_bytes().index(b"/topics/log"))


DAMAGE = {
    "header": (lambda stored: flip(stored / LOG, 0), "invalid magic number"),
    "length": (lambda stored: flip(stored / LOG, 24), "Unreasonable length"),
    "snapshot": (lambda stored: flip(stored / "snapshot.0", 200), "valid snapshots"),
    "no snapshot": (lambda stored: (stored / "snapshot.0").unlink(), "No snapshot found"),
    "epoch": (lambda stored: flip(stored / "currentEpoch", 0), "Found ! in"),
    "empty epoch": (lambda stored: (stored / "acceptedEpoch").write_text(""), "Found null in"),
}


@pytest.fixture
def folder(tmp_path):
    return released.unpack_hosts(tmp_path, "0.4.0").rename(tmp_path / "three hosts")


def failure(data, **settings):
    with (
        pytest.raises(ZookeeperDidNotStart) as raised,
        managed_zookeeper(data, ZookeeperServerSettings(**settings)),
    ):
        pass
    return str(raised.value)


@pytest.mark.needs("root")
def test_a_host_follows_the_advice_and_then_stands_in_for_another(folder):
    flip_a_transaction(folder / "0/ensemble/version-2")
    with network(1) as [machine]:
        hosts = LocalHosts(machine, folder)
        second, third = hosts.serve([1, 2])
        printed = hosts.run(*hosts.up(0), status=1)
        assert "\tat " not in printed
        assert "CRC check failed" in printed
        subprocess.run(re.search("`(mv .*?)`", printed)[1], shell=True, check=True)
        [first] = hosts.serve([0])
        hosts.wait_healthy()
        hosts.stop([third])
        hosts.run("pub", "log", "4", "--durability=persistent", ADDRESS)
        assert hosts.read("log") == "1234"
        hosts.stop([first, second])


@pytest.mark.needs("root")
@pytest.mark.parametrize("kind", DAMAGE)
def test_every_unreadable_file_gets_the_advice(kind, folder):
    data, (damage, reason) = folder / "0/ensemble", DAMAGE[kind]
    damage(data / "version-2")
    (data / "version-2.corrupt-1").mkdir()
    servers = tuple(f"127.0.0.1:{port}:{port + 1}" for port in (9105, 9205, 9305))
    key_store, ca = (str(folder / "0/internal" / name) for name in ("quorum.pem", "ca.pem"))
    member = EnsembleMember(servers=servers, index=0, key_store=key_store, ca=ca)
    with network(1) as [machine], machine.entered():
        message = failure(data, ensemble=member)
    assert f"`mv '{data}/version-2' '{data}/version-2.corrupt-2'`" in message
    assert reason in message
    assert "\n" not in message


def test_a_standalone_server_points_to_recovery(folder):
    flip_a_transaction(folder / "0/ensemble/version-2")
    message = failure(folder / "0/ensemble")
    assert "orderwire cluster recover" in message
    assert "CRC check failed" in message
    assert "other hosts" not in message
