"""Requests to in-process brokers about the topic `t`, and flipped bits in their files."""

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from broker_harness.kafka_raw import RawClient
from broker_harness.logs import batch
from polling import DEADLINE_S, Poller

from orderwire.broker.partitions import Partition
from orderwire.broker.server.server import BrokerServer
from orderwire.broker.wire.records import read_records
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.generated.create_topics import CreatableTopic, CreateTopicsRequest
from orderwire.kafka.generated.fetch import FetchPartition, FetchRequest, FetchTopic
from orderwire.kafka.generated.produce import (
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)


def run(work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def limited() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await work()

    asyncio.run(limited())


async def send_request(server: BrokerServer, key: int, version: int, body: Any) -> Any:
    def work() -> Any:
        with RawClient("{}:{}".format(*server.address)) as client:
            return client.call_api(key, version, body)

    return await asyncio.get_running_loop().run_in_executor(None, work)


async def create(server: BrokerServer, replication: int) -> None:
    body = CreateTopicsRequest([CreatableTopic("t", 1, replication)], 10_000)
    assert (await send_request(server, ApiKey.CREATE_TOPICS, 7, body)).topics[0].error_code == 0


async def produce(server: BrokerServer, data: bytes) -> tuple[int, int]:
    place = [PartitionProduceData(0, batch(data))]
    body = ProduceRequest(None, -1, 15_000, [TopicProduceData("t", partition_data=place)])
    answer = (
        (await send_request(server, ApiKey.PRODUCE, 9, body)).responses[0].partition_responses[0]
    )
    return answer.error_code, answer.base_offset


async def fetched(server: BrokerServer, offset: int = 0) -> tuple[int, list[bytes]]:
    place = [FetchPartition(0, -1, offset, -1, -1, 1 << 20)]
    topics = [FetchTopic("t", partitions=place)]
    body = FetchRequest(max_wait_ms=200, min_bytes=1, topics=topics)
    found = (await send_request(server, ApiKey.FETCH, 10, body)).responses[0].partitions[0]
    records = read_records(bytes(found.records or b""))
    return found.error_code, [bytes(each.value or b"") for each in records if each.offset >= offset]


def partition(server: BrokerServer) -> Partition | None:
    return server.broker.partition("t", 0)


def folder(server: BrokerServer, data: Path) -> Path:
    topic = server.broker.topics.get("t")
    assert topic is not None
    return data / str(server.broker.settings.node_id) / "topics" / topic.topic_id.hex() / "0"


def flip(path: Path, at: int) -> None:
    with path.open("r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ 0x10]))


until = Poller().until


def leader_server(servers: list[BrokerServer]) -> BrokerServer | None:
    for server in servers:
        found = partition(server)
        if (
            found is not None
            and found.replica is not None
            and server.broker.replicas is not None
            and server.broker.replicas.is_original(found)
            and found.replica.takes_produce
        ):
            return server
    return None
