"""Clients ask another broker when the one that they wait for has stopped."""

import asyncio
import logging
import re
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from apache_kafka import ApacheCluster
from broker_harness.persistent_topics import asynchronous, data, persistent
from confluent_kafka.admin import AdminClient
from kafka_cluster import OrderwireCluster
from polling import DEADLINE_S, Poller

from orderwire import Participant
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.records.stopped_brokers import list_topics

STOPPED = 0
NO_REFRESH = {"topic.metadata.refresh.interval.ms": 600_000}
"""librdkafka finds another controller at this interval, which must exceed `DEADLINE_S`."""
until = Poller(interval_s=0.01).blocking


def mislead(admin):
    """Connect a client to every broker, and leave it with `STOPPED` as its controller.

    Apache Kafka names a random broker in each response.
    """

    def is_named(node):
        return admin.list_topics(timeout=DEADLINE_S).controller_id == node

    for node in 2, 1, STOPPED:
        until(lambda node=node: is_named(node))
        admin.describe_cluster().result(DEADLINE_S)
    until(lambda: is_named(STOPPED))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ApacheCluster(tmp_path_factory.mktemp("brokers"), 3, logins=False) as running:
        running.create_topics("old", config={"cleanup.policy": "compact"})
        yield running


@pytest.fixture
def brokers(cluster):
    if STOPPED not in cluster.processes:
        cluster.start(STOPPED)
    return cluster


@pytest.mark.needs("maven")
def test_an_ingest_gets_ids_settings_and_rights(brokers):
    with (
        closing(KafkaClient(brokers.config().items())) as for_ids,
        closing(KafkaClient(brokers.config().items())) as for_settings,
        closing(KafkaClient(brokers.config().items())) as for_rights,
    ):
        ids = for_ids.topic_ids(["old"])
        for client in for_ids, for_settings, for_rights:
            mislead(client._admin_client())
        brokers.stop(STOPPED)
        assert for_ids.topic_ids(["old"]) == ids
        assert for_settings.compacted(["old"]) == {"old": True}
        assert for_rights.denials(["old"]) == {}


@pytest.mark.needs("maven")
@asynchronous
async def test_participants_create_topics_upload_spools_and_check_logs(brokers, tmp_path):
    async def log(participant, name):
        writer = participant.writer(persistent(name, replicas=2))
        writer.write(b"1")
        await writer.flush(DEADLINE_S)

    options = {"brokers": brokers.address, "broker_config": NO_REFRESH}
    async with (
        Participant("plain", **options) as plain,
        Participant("spooled", spool=tmp_path, **options) as spooled,
    ):
        await log(plain, "first")
        await log(spooled, "second")
        reader = plain.reader(persistent("first"), start="earliest")
        assert await data(reader, 1) == [b"1"]
        tail = reader._tail
        for owner in plain._persistent._appender, spooled._persistent._appender, tail:
            mislead(owner._admin)
        brokers.stop(STOPPED)
        await asyncio.gather(log(plain, "third"), log(spooled, "fourth"))
        assert spooled.spool.problems == ()
        while not await tail._settings(["first"], "cleanup.policy"):  # each attempt may time out
            pass


def test_a_listing_outlasts_the_broker_that_it_was_sent_to(tmp_path, caplog):
    def find_receivers():
        admin.poll(0)
        return re.findall(r":\d+/(\d): Sent MetadataRequest", caplog.text)

    def ask_a_known_broker():
        admin.list_topics(timeout=DEADLINE_S)
        return find_receivers()

    caplog.set_level(logging.DEBUG, "protocol")
    with OrderwireCluster(tmp_path, 3, logins=False) as brokers, ThreadPoolExecutor(1) as pool:
        brokers.create_topics("t")
        settings = brokers.config() | {"debug": "protocol"}
        admin = AdminClient(settings, logger=logging.getLogger("protocol"))
        until(ask_a_known_broker)
        for process in brokers.processes.values():
            process.send_signal(signal.SIGSTOP)
        admin.poll(0)
        caplog.clear()
        listing = pool.submit(list_topics, admin, 30)
        brokers.kill(int(until(find_receivers)[0]))
        for process in brokers.processes.values():
            process.send_signal(signal.SIGCONT)
        assert "t" in listing.result().topics
