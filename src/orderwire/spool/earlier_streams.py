"""Finds out which samples of a killed process the spool or the log has stored."""

import asyncio
import logging
from collections.abc import Mapping
from typing import TypeAlias

from orderwire.kafka.clients.reader import KafkaReader
from orderwire.spool.scan import TopicSearch, last_logged
from orderwire.spool.searches import IN_FLIGHT_S
from orderwire.spool.upload.brokers import REQUEST_S, Brokers, kafka
from orderwire.spool.upload.worker import worker_for

_LOG = logging.getLogger(__name__)

SEARCH_S = 5.0
"""How long the log may take. The caller records nothing meanwhile."""
LAST_RECORDS = 4_096
"""This many at the end of a partition are searched, whatever their timestamps."""


Place: TypeAlias = tuple[str, int, int]
"""A written sample's Kafka topic, stream id and sequence number."""


async def are_stored(
    places: list[Place], spooled: Mapping[int, int], brokers: Brokers, since_ms: int
) -> dict[Place, bool]:
    """Return whether each sample is stored. Those for which that is unknown are left out.

    `spooled` has each stream's last sample in the spool. A later one may have gone straight to the
    log, where it has a time after `since_ms`.
    """
    found = {}
    by_topic: dict[str, list[Place]] = {}
    for place in places:
        name, stream, sequence = place
        if sequence <= spooled.get(stream, 0):
            found[place] = True
        else:
            by_topic.setdefault(name, []).append(place)
    try:
        async with asyncio.timeout(SEARCH_S):
            await asyncio.sleep(IN_FLIGHT_S if by_topic else 0)
            for name, wanted in by_topic.items():
                found |= await _are_logged(name, wanted, brokers, since_ms)
    except (TimeoutError, kafka().KafkaException) as error:
        reason = str(error) or "no response"
        _LOG.warning("cannot check which of the last run's samples %s have: %s", brokers, reason)
    return found


async def _are_logged(
    name: str, places: list[Place], brokers: Brokers, since_ms: int
) -> dict[Place, bool]:
    reader = brokers.client(KafkaReader, {})
    async with worker_for(reader) as worker:
        ranges = await worker.call(_recent_offsets, reader, name, since_ms)
    search = TopicSearch(
        kafka_topic=name,
        streams=frozenset(stream for _, stream, _ in places),
        offsets={partition: each.start for partition, each in ranges.items() if each},
        ends={partition: each.stop for partition, each in ranges.items()},
        until_ms=None,
        quiet_s=0,
        claimant="",
    )
    logged = await last_logged(brokers, search) if search.offsets else {}
    found = {}
    for place in places:
        _, stream, sequence = place
        # Nothing shows which partition a sample was meant for, so all have to agree.
        by_partition = logged.get(stream, {})
        lasts = [by_partition.get(partition, 0) for partition in ranges]
        if sequence > max(lasts, default=0):
            found[place] = False
        elif sequence <= min(lasts) or sequence in lasts:
            found[place] = True
    return found


def _recent_offsets(reader: KafkaReader, name: str, since_ms: int) -> dict[int, range]:
    """Return the offsets to search in each partition. Raises `KafkaException`."""
    consumer = reader.consumer
    topic = consumer.list_topics(name, REQUEST_S).topics[name]
    if topic.error is not None and topic.error.name() != "UNKNOWN_TOPIC_OR_PART":
        raise kafka().KafkaException(topic.error)
    ranges = {}
    for partition in topic.partitions:
        wanted = kafka().TopicPartition(name, partition, since_ms)
        if (marks := consumer.get_watermark_offsets(wanted, REQUEST_S)) is None:
            raise TimeoutError
        first, end = marks
        (timed,) = consumer.offsets_for_times([wanted], REQUEST_S)
        start = min(end - LAST_RECORDS, end if timed.offset < 0 else timed.offset)
        ranges[partition] = range(max(first, start), end)
    return ranges
