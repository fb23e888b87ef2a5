"""Transactions in a cluster that has lost a link, or a coordinator's records.

Real brokers, files, links and clients; ZooKeeper is a dictionary.
"""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from broker_harness import transactional
from broker_harness.cluster_fake import FakeZookeeper, RealJoining
from broker_harness.corruption import flip, original_of, partition, run, until
from broker_harness.lost_markers import stored_batches

from orderwire.aio.server.server import BrokerServer
from orderwire.broker.metadata.topics import INTERNAL_CONFIGS, Topic
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.transactions import orphans, routing
from orderwire.broker.transactions.model import TRANSACTIONS_TOPIC
from orderwire.kernel import NS_PER_MS

pytestmark = [pytest.mark.network, pytest.mark.extended]


@asynccontextmanager
async def cluster(data):
    """Broker 0 has the topic t, broker 1 coordinates all transactions, and broker 2 has nothing."""
    zookeeper, servers = FakeZookeeper(), []
    async with AsyncExitStack() as stack:
        for node in range(3):
            settings = BrokerSettings(node_id=node, scrub_pause_ns=20 * NS_PER_MS)
            joining = RealJoining(zookeeper, node)
            server = await BrokerServer.start(data / str(node), settings=settings, cluster=joining)
            stack.push_async_callback(server.close)
            servers.append(server)
        await until(lambda: all(len(each.host.links.reached) == 2 for each in servers))
        for topic in (
            Topic("t", b"t" * 16, 1, {"orderwire.mode": "active-standby"}, ((0,),)),
            Topic(TRANSACTIONS_TOPIC, b"s" * 16, 1, INTERNAL_CONFIGS, ((1,),)),
        ):
            servers[0].host.create(topic, lambda _: None)
        await until(lambda: original_of(servers) and list(servers[1].broker.transactions))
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
    [True, pytest.param(False, marks=pytest.mark.release)],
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
