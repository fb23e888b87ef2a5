"""Transactions in a cluster that has lost a link, or a coordinator's records.

Real brokers, files, links and clients; ZooKeeper is a dictionary.
"""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from broker_harness import transactional
from broker_harness.cluster_fake import FakeZookeeper, RealJoining
from broker_harness.corruption import flip, leader_server, partition, run, until
from broker_harness.lost_markers import stored_batches
from click.testing import CliRunner
from polling import DEADLINE_S

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.broker.metadata.topics import INTERNAL_CONFIGS, KafkaTopic
from orderwire.broker.server import server as server_module
from orderwire.broker.server.server import BrokerServer
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.transactions import orphans, routing
from orderwire.broker.transactions.markers import MarkerWriter
from orderwire.broker.transactions.model import TRANSACTIONS_TOPIC
from orderwire.cli import log

pytestmark = pytest.mark.network


@asynccontextmanager
async def cluster(data, zookeeper=None):
    """Broker 0 has the topic t, broker 1 coordinates all transactions, and broker 2 has u."""
    zookeeper, servers = zookeeper or FakeZookeeper(), []
    async with AsyncExitStack() as stack:
        for node in range(3):
            settings = BrokerSettings(node_id=node, scrub_pause_ns=20 * NS_PER_MS)
            joining = RealJoining(zookeeper, node)
            server = await BrokerServer.start(data / str(node), settings=settings, cluster=joining)
            stack.push_async_callback(server.close)
            servers.append(server)
        await until(lambda: all(len(each.host.links.reached) == 2 for each in servers))
        for topic in (
            KafkaTopic("t", b"t" * 16, 1, {"orderwire.mode": "active-standby"}, ((0,),)),
            KafkaTopic("u", b"u" * 16, 1, {"orderwire.mode": "active-standby"}, ((2,),)),
            KafkaTopic(TRANSACTIONS_TOPIC, b"s" * 16, 1, INTERNAL_CONFIGS, ((1,),)),
        ):
            servers[0].host.create(topic, lambda _: None)
        await until(lambda: leader_server(servers) and list(servers[1].broker.transactions))
        yield servers, "{}:{}".format(*servers[2].address)


def hold_requests(server, peer, monkeypatch, *, is_connected):
    """Keep a broker's requests and responses from a peer; return the calls that deliver them."""
    held, send = [], server.host.links.send_control

    def send_or_hold(to, kind, message):
        if to != peer:
            return send(to, kind, message)
        held.append(lambda: send(to, kind, message))
        return is_connected

    monkeypatch.setattr(server.host.links, "send_control", send_or_hold)
    return held


@pytest.mark.parametrize(
    "is_connected",
    [True, False],
    ids=["unresponsive", "closed"],
)
def test_transactions_continue_while_their_two_brokers_are_cut(tmp_path, monkeypatch, is_connected):
    monkeypatch.setattr(routing, "DIRECT_WAIT_NS", 20 * NS_PER_MS)

    async def work():
        async with cluster(tmp_path) as (servers, address):
            writer = await asyncio.to_thread(transactional.producer, address, "line")
            with monkeypatch.context() as cut:
                hold_requests(servers[0], 1, cut, is_connected=is_connected)
                delayed = hold_requests(servers[1], 0, cut, is_connected=is_connected)
                await asyncio.to_thread(transactional.begin, writer, "t", b"committed", 1)
                await asyncio.to_thread(writer.commit_transaction, 30)
                await asyncio.to_thread(transactional.begin, writer, "t", b"aborted", 1)
            assert delayed
            for deliver in delayed:  # The first transaction's marker must not end the second.
                deliver()
            await asyncio.to_thread(writer.abort_transaction, 30)
            await until(lambda: not servers[1].broker.transactions.open_count)
            assert await asyncio.to_thread(transactional.read, address, "t", 1) == [[b"committed"]]

    run(work)


def test_a_transaction_that_its_coordinator_has_lost_is_aborted(tmp_path, monkeypatch):
    monkeypatch.setattr(orphans, "CHECK_NS", 20 * NS_PER_MS)

    async def work():
        async with cluster(tmp_path) as (servers, address):
            for name in ("lost", "intact"):
                writer = await asyncio.to_thread(transactional.producer, address, name)
                await asyncio.to_thread(transactional.begin, writer, "t", name.encode(), 1)
            storage = servers[1].broker.partition(TRANSACTIONS_TOPIC, 0).log.storage
            for name, at, _ in stored_batches(storage)[2:4]:  # both copies of its start
                flip(next(tmp_path.glob(f"1/topics/*/0/{name}")), at + 70)
            await until(lambda: partition(servers[0]).log.aborted_transactions(0, 1))
            await asyncio.to_thread(writer.commit_transaction, 30)
            await until(lambda: not servers[1].broker.transactions.open_count)
            assert await asyncio.to_thread(transactional.read, address, "t", 1) == [[b"intact"]]

    run(work)


def test_a_commit_that_has_reached_another_broker_is_completed(tmp_path, monkeypatch):
    async def work():
        async with cluster(tmp_path) as (servers, address):
            await commit_only_in_u(servers, address, tmp_path, monkeypatch, lost_records=1)
            await until(lambda: not partition(servers[0]).log.producers.transactions.open)
            assert await asyncio.to_thread(transactional.read, address, "t", 1) == [[b"both"]]

    run(work)


def test_a_transaction_in_doubt_waits_for_log_repair(tmp_path, monkeypatch):
    zookeeper = FakeZookeeper()

    async def lose_the_whole_transaction():
        async with cluster(tmp_path, zookeeper) as (servers, address):
            await commit_only_in_u(servers, address, tmp_path, monkeypatch, lost_records=3)
            await until(lambda: partition(servers[0]).log.producers.transactions.in_doubt)

    async def read_the_decision():
        async with cluster(tmp_path, zookeeper) as (servers, address):
            await until(lambda: not partition(servers[0]).log.producers.transactions.open)
            assert await asyncio.to_thread(transactional.read, address, "t", 1) == [[b"both"]]

    run(lose_the_whole_transaction)
    repair, name = ["repair", f"--data={tmp_path / '0'}"], f"{(b't' * 16).hex()}-0:0"
    listed = CliRunner().invoke(log.command, repair)
    assert (listed.exit_code, f"--commit {name} or --abort {name}" in listed.output) == (1, True)
    assert CliRunner().invoke(log.command, [*repair, f"--commit={name}"]).exit_code == 0
    run(read_the_decision)


async def commit_only_in_u(servers, address, data, monkeypatch, *, lost_records):
    """Commit a transaction of t and u, and lose its last state records before t has a marker."""
    monkeypatch.setattr(orphans, "CHECK_NS", 200 * NS_PER_MS)
    send = MarkerWriter.send

    def send_to_u(markers, marker, name, *more):
        if name == "u":
            send(markers, marker, name, *more)

    monkeypatch.setattr(MarkerWriter, "send", send_to_u)
    writer = await asyncio.to_thread(transactional.producer, address, "line")
    await asyncio.to_thread(transactional.begin, writer, "t", b"both", 1)
    writer.produce("u", b"both", partition=0)
    await asyncio.to_thread(writer.commit_transaction, 30)
    await until(lambda: not servers[2].broker.partition("u", 0).log.producers.transactions.open)
    storage = servers[1].broker.partition(TRANSACTIONS_TOPIC, 0).log.storage
    for name, at, _ in stored_batches(storage)[-2 * lost_records :]:
        flip(next(data.glob(f"1/topics/*/0/{name}")), at + 70)


def test_the_steps_of_a_transaction_do_not_count_as_a_stall(tmp_path, monkeypatch):
    def commit(address):
        writer = transactional.producer(address, transactional.create(address, "t", 1))
        transactional.begin(writer, "t", b"", 1)
        writer.commit_transaction(DEADLINE_S)

    async def scenario():
        server = await BrokerServer.start(tmp_path)
        try:
            server._wake()
            await until(lambda: not server._has_read)
            monkeypatch.setattr(server_module, "_LATE_NS", int(DEADLINE_S) * NS_PER_S)
            monkeypatch.setattr(server_module, "_READ_FIRST_S", 2 * DEADLINE_S)
            await asyncio.to_thread(commit, "{}:{}".format(*server.address))
            assert not server._has_read
        finally:
            await server.close()

    run(scenario)
