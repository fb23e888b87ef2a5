"""How the hosts of `orderwire up --change-hosts` agree on a new list, and refuse a wrong one."""

import asyncio
import shutil
from pathlib import Path

import pytest
import released
from process_harness.exchanging_hosts import logged, runner

from orderwire.base import LocalProtocolError
from orderwire.server.host_record import read_host_record

pytestmark = pytest.mark.network

FIXTURE = Path(__file__).parents[2] / "compat/hosts-2.json"


@pytest.fixture
def run(tmp_path, monkeypatch):
    return runner(tmp_path, monkeypatch, tls=False)


async def change(hosts, layout, only=None):
    """Start directory `layout[N]` at address N, and return the tasks. "-" is not listed."""
    places = {index: disk for index, disk in enumerate(layout) if disk != "-"}
    listed = tuple(hosts.addresses[index] for index in places)
    return [
        await hosts.start(index, disk, hosts=listed, may_change=True)
        for index, disk in places.items()
        if disk in (only or layout)
    ]


def roles(hosts, disks):
    """Return each directory's ZooKeeper id and broker ids, on which all must agree."""
    records = [hosts.record(disk) for disk in disks]
    [shared] = {tuple(record.current_roles()) for record in records}
    return [(shared[record.index].server, shared[record.index].nodes) for record in records]


def single_host(hosts, disk):
    """Three brokers of release 0.2.0."""
    return released.unpack("active-standby", hosts.folder, "0.2.0").rename(hosts.folder / disk)


def test_added_hosts_do_not_vote_and_the_others_keep_their_ids(run, caplog):
    async def scenario(hosts):
        await hosts.found()
        before = hosts.record("a")
        waiting = await change(hosts, "abcde", only="ade")
        await logged(caplog, "waiting until every host runs with this --hosts")
        assert hosts.record("a") == before
        assert not any(each.done() for each in hosts.following.values())
        await asyncio.gather(*waiting, *await change(hosts, "abcde", only="bc"))
        assert roles(hosts, "abcde") == [(1, (0,)), (2, (1,)), (3, (2,)), (4, (3,)), (5, (4,))]
        assert hosts.record("e").secrets == before.secrets
        assert not any(map(hosts.may_vote_empty, "de"))

    run(scenario)


def test_a_change_that_lacks_a_host_can_be_abandoned(run, caplog):
    async def scenario(hosts):
        await hosts.found()
        await change(hosts, "abcde", only="abcd")
        await logged(caplog, "waiting until every host runs with this --hosts")
        await hosts.found()
        assert [hosts.record(disk).version for disk in "abc"] == [1, 1, 1]

    run(scenario)


def test_a_change_that_only_one_host_has_stored_is_completed(run, caplog):
    async def scenario(hosts):
        await hosts.found()
        before = {disk: hosts.record(disk) for disk in "bc"}
        await asyncio.gather(*await change(hosts, "abcde"))
        await hosts.stop(*range(5))
        for disk, record in before.items():
            record.save(hosts.folder / disk)
        waiting = await change(hosts, "abcxy", only="axy")
        await logged(caplog, "x is empty; waiting for 3 hosts that have data")
        with pytest.raises(LocalProtocolError, match="has changed to --hosts"):
            await (await hosts.start(1, "b"))
        assert not any(each.done() for each in waiting)
        await asyncio.gather(*waiting, *await change(hosts, "abcxy", only="bc"))
        assert roles(hosts, "bxy") == [(2, (1,)), (4, (3,)), (5, (4,))]

    run(scenario)


def test_all_addresses_change_and_their_order_too(run):
    async def scenario(hosts):
        await hosts.found()
        await hosts.stop(0, 1, 2)
        await asyncio.gather(*await change(hosts, "---cab"))
        assert roles(hosts, "abc") == [(1, (0,)), (2, (1,)), (3, (2,))]

    run(scenario)


def test_an_empty_host_takes_the_brokers_of_one_that_left_which_then_exits(tmp_path, monkeypatch):
    async def scenario(hosts):
        await hosts.found()
        await asyncio.gather(*await change(hosts, "-bcd"))
        assert roles(hosts, "bcd") == [(2, (1,)), (3, (2,)), (4, (0,))]
        assert not hosts.may_vote_empty("d")
        with pytest.raises(LocalProtocolError, match="has changed to --hosts"):
            await hosts.following[0]
        with pytest.raises(LocalProtocolError, match="with another directory"):
            await asyncio.gather(*await change(hosts, "-bca", only="a"))

    runner(tmp_path, monkeypatch)(scenario)  # with TLS, the others withhold their records from it


@pytest.mark.parametrize(
    ("layout", "message"),
    [
        ("abcdef", "would be no majority of 6"),
        ("ab", "cannot shrink"),
        ("a--de", "only 1 of --hosts"),
        ("abxde", "only 2 of --hosts"),
        ("abck", "is a copy of another host's"),
    ],
)
def test_a_list_that_could_lose_data_changes_nothing(run, layout, message):
    async def scenario(hosts):
        await hosts.found()
        await hosts.stop(0, 1, 2)
        shutil.copytree(hosts.folder / "a", hosts.folder / "k")
        with pytest.raises(LocalProtocolError, match=message):
            await asyncio.gather(*await change(hosts, layout))
        assert [hosts.record(disk).hosts for disk in "abc"] == [hosts.hosts] * 3

    run(scenario)


def test_only_the_host_with_the_data_founds_the_deployment(run, caplog):
    async def scenario(hosts):
        waiting = await change(hosts, "abc")
        await logged(caplog, "a is empty; --change-hosts waits for a host that has data")
        single_host(hosts, "p")
        await asyncio.gather(*waiting[:2], *await change(hosts, "abp", only="p"))
        assert roles(hosts, "abp") == [(1, (3,)), (2, (4,)), (3, (0, 1, 2))]
        assert hosts.record("a").origin == hosts.record("p").disk

    run(scenario)


def test_a_single_hosts_data_joins_no_other_data(run):
    async def scenario(hosts):
        for disk in "pq":
            single_host(hosts, disk)
        with pytest.raises(LocalProtocolError, match=r"^127.* cannot be merged"):
            await asyncio.gather(*await change(hosts, "pqc", only="pq"))
        await hosts.stop(0, 1)
        await hosts.found()
        with pytest.raises(LocalProtocolError, match="cannot be merged"):
            await asyncio.gather(*await change(hosts, "pbc", only="p"))
        shutil.rmtree(hosts.folder / "p/broker-1")
        with pytest.raises(LocalProtocolError, match=r"brokers \[1\] hold replicas"):
            await change(hosts, "pbc", only="p")

    run(scenario)


def test_version_2_of_the_record_is_read_and_written(tmp_path):
    shutil.copy(FIXTURE, tmp_path / "hosts.json")
    record = read_host_record(tmp_path)
    found = [(role.server, role.nodes) for role in record.current_roles()]
    assert found == [(2, (3, 5)), (4, (4,)), (1, (0, 1, 2))]
    record.save(tmp_path)
    assert (tmp_path / "hosts.json").read_bytes() == FIXTURE.read_bytes().strip()
