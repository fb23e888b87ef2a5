"""Converts a Produce request to its topics' `compression.type`, in a worker thread."""

from collections.abc import Callable, Mapping, Sequence
from typing import TypeAlias

from msgspec.structs import replace

from orderwire.base import Instant, RemoteProtocolError
from orderwire.broker.log import LogConfig, Refused
from orderwire.broker.log.validation import Recompressor, needs_recompression
from orderwire.broker.replies import Outcome, Reply, Request
from orderwire.broker.requests.verification import detached
from orderwire.broker.state import BrokerState
from orderwire.kafka.generated.produce import TopicProduceData

Refusals: TypeAlias = Mapping[tuple[str, int], Refused]
"""The partitions whose records could not be converted, by topic name and index."""
_Append: TypeAlias = Callable[[BrokerState, Request, Instant, Refusals], Reply | Outcome]


def recompress(
    broker: BrokerState, request: Request, names: Sequence[str], append: _Append, now: Instant
) -> bool:
    """Start converting a request if it needs that; `append` then stores and answers it.

    `names` has the name of each of its topics, or "" for one that the client may not write.
    """
    configs: dict[tuple[str, int], LogConfig] = {}
    for name, topic in zip(names, request.body.topic_data, strict=True):
        for data in topic.partition_data:
            partition = broker.partition(name, data.index)
            if partition and needs_recompression(data.records or b"", partition.log.config):
                configs[name, data.index] = partition.log.config
    if not configs:
        return False
    topics = [detached(topic) for topic in request.body.topic_data]
    refusals: dict[tuple[str, int], Refused] = {}

    def convert() -> list[TopicProduceData]:
        recompressor, converted = Recompressor(), []
        for name, topic in zip(names, topics, strict=True):
            partitions = list(topic.partition_data)
            for at, data in enumerate(partitions):
                if data.records and (config := configs.get((name, data.index))):
                    records = recompressor.convert(data.records, config)
                    if isinstance(records, Refused):
                        refusals[name, data.index] = records
                    else:
                        partitions[at] = replace(data, records=memoryview(records))
            converted.append(replace(topic, partition_data=partitions))
        return converted

    def finish(converted: list[TopicProduceData], then: Instant) -> None:
        if request.token not in broker.parked:  # the connection was reset
            return
        whole = replace(request, body=replace(request.body, topic_data=converted))
        try:
            outcome = append(broker, whole, then, refusals)
        except RemoteProtocolError:  # with acks=0, only closing the connection reports an error
            outcome = Reply([], 0, is_last=True)
        if outcome is Outcome.NOTHING:
            outcome = Reply([], 0)
        if isinstance(outcome, Reply):
            broker.parked.answer(request.token, outcome)

    broker.parked.expect(request)
    broker.compress_aside(convert, finish, now)
    return True
