"""Many partitions at three brokers: what an idle one costs, and what a message costs.  Counted."""

import asyncio
import math
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from broker_harness.cluster_fake import FakeDriver, RealJoining, crude_cluster
from broker_harness.kafka_raw import RawClient, produce_errors
from broker_harness.logs import batch
from polling import Poller

from orderwire.broker.cluster.link import ReplicationLink
from orderwire.broker.partitions import Partition
from orderwire.broker.replica_manager.replicas import Replicas
from orderwire.broker.server.server import BrokerServer
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated import incremental_alter_configs as alter
from orderwire.kafka.generated.create_topics import CreatableTopic, CreateTopicsRequest
from orderwire.kafka.generated.produce import (
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)

pytestmark = pytest.mark.network

PARTITIONS = 100
FRAMES_MAX = {"active-standby": 6, "active-active": 10, "active-active-lanes": 10}
"""Of one message with acks=all, between three brokers; what one message in a partition needs."""
TOPIC_RESOURCE = 2
until = Poller(interval_s=0.05).until


@pytest.fixture
def counts(monkeypatch: pytest.MonkeyPatch) -> Iterator[Counter[str]]:
    """Frames and writes between brokers, calls of replicas, and effects for ZooKeeper."""
    counted: Counter[str] = Counter()

    def count(kind: type, name: str) -> None:
        original = getattr(kind, name)

        def counting(self: object, *arguments: object, **options: object) -> object:
            counted[f"{kind.__name__}.{name}"] += 1
            return original(self, *arguments, **options)

        monkeypatch.setattr(kind, name, counting)

    # The brokers share an event loop, and would report each pause of it as a congested link.
    monkeypatch.setattr("orderwire.broker.cluster.link._PING_LATE_S", math.inf)
    count(ReplicationLink, "send")
    count(Replicas, "have")
    count(FakeDriver, "carry_out")
    return counted


def address(server: BrokerServer) -> str:
    return "{}:{}".format(*server.address)


def leaders(server: BrokerServer) -> dict[int, int]:
    """The original of each partition, as this broker knows."""
    return {
        partition.index: partition.replica.view.original
        for partition in server.broker.all_partitions()
        if partition.replica is not None
        and partition.replica.view is not None
        and partition.replica.view.original is not None
        and not partition.replica.status()["is_blank"]
    }


async def quiet(counts: Counter[str]) -> None:
    """Until nobody has anything to do any more."""
    while True:
        before = counts.total()
        await asyncio.sleep(0.3)
        if counts.total() == before:
            return


def is_settled(partition: Partition) -> bool:
    return partition.armed is None and len(partition.replica.view.isr) == 3


def postpone_repeats(server: BrokerServer) -> None:
    """A slow round repeats its requests, so the frames would depend on the machine's load."""
    timeout = alter.AlterableConfig("orderwire.round.timeout.ms", value="3600000")
    resource = alter.AlterConfigsResource(TOPIC_RESOURCE, "t", [timeout])
    with RawClient(address(server)) as raw:
        request = alter.IncrementalAlterConfigsRequest([resource])
        (response,) = raw.call_api(ApiKey.INCREMENTAL_ALTER_CONFIGS, 1, request).responses
    assert response.error_code == ErrorCode.NONE


@pytest.mark.parametrize("mode", FRAMES_MAX)
def test_idle_partitions_do_nothing_and_a_message_costs_its_own_partition(
    tmp_path: Path, counts: Counter[str], mode: str
) -> None:
    async def work() -> None:
        # The records have old timestamps, and their deletion would be counted too.
        configs = {"orderwire.mode": mode, "min.insync.replicas": "2", "retention.ms": "-1"}
        async with crude_cluster(tmp_path, joining=RealJoining, configs=configs) as servers:
            loop = asyncio.get_running_loop()
            while any(len(each.host.links.reached) < 2 for each in servers if each.host):
                await asyncio.sleep(0.01)

            def make() -> None:
                wish = CreateTopicsRequest([CreatableTopic("t", PARTITIONS, 3)], 30_000)
                with RawClient(address(servers[0])) as raw:
                    made = raw.call_api(ApiKey.CREATE_TOPICS, 7, wish).topics[0]
                    assert made.error_code == ErrorCode.NONE

            await loop.run_in_executor(None, make)
            while any(len(leaders(each)) < PARTITIONS for each in servers):
                await asyncio.sleep(0.05)
            await quiet(counts)

            def produce(leader: int) -> int:
                """One message to each partition of this broker, all at once."""
                mine = [index for index, who in leaders(servers[leader]).items() if who == leader]
                places = [PartitionProduceData(index, batch(b"x")) for index in mine]
                wish = ProduceRequest(
                    None, -1, 15_000, [TopicProduceData("t", partition_data=places)]
                )
                with RawClient(address(servers[leader])) as raw:
                    answers = raw.call_with_retries(
                        ApiKey.PRODUCE, 9, wish, produce_errors
                    ).responses
                told = [place for answer in answers for place in answer.partition_responses]
                assert {place.error_code for place in told} <= {ErrorCode.NONE}
                return len(told)

            partitions = [one for each in servers for one in each.broker.all_partitions()]

            async def produce_to_all() -> None:
                total = 0
                for leader in range(3):
                    total += await loop.run_in_executor(None, produce, leader)
                assert total == PARTITIONS
                await until(lambda: all(one.replica.next_deadline() is None for one in partitions))
                await quiet(counts)

            await produce_to_all()  # also creates the files
            await until(lambda: all(map(is_settled, partitions)), "a partition does not settle")
            await quiet(counts)
            counts.clear()
            await asyncio.sleep(2.5)
            assert counts["ReplicationLink.send"] == counts["FakeDriver.carry_out"] == 0
            assert counts["Replicas.have"] == 0

            await loop.run_in_executor(None, postpone_repeats, servers[0])
            await quiet(counts)
            counts.clear()
            await produce_to_all()
            frames = counts["ReplicationLink.send"] / PARTITIONS
            print(f"{mode}: {frames:.1f} frames, {counts['Replicas.have'] / PARTITIONS:.1f} calls")
            assert frames <= FRAMES_MAX[mode]
            assert counts["Replicas.have"] <= 2 * counts["ReplicationLink.send"] + 3 * PARTITIONS

    asyncio.run(work())
