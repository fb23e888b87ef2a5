"""Finds the last samples in the log, which the first samples of a new group must follow."""

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Callable
from graphlib import CycleError, TopologicalSorter

from orderwire.participant.total.durable.log_access import STALLED_S, HeaderReader, header_reader
from orderwire.persistence.names import kafka_name
from orderwire.persistence.records import Cause, RecordHeader
from orderwire.recorder.upload.brokers import RETRY_S, Brokers, is_denied, kafka

_LOG = logging.getLogger(__name__)

TAIL_RECORDS = 1_024
TAIL_RECORDS_MIN = 16
"""The partitions share `TAIL_RECORDS`, down to this number each."""
_POLL_S = 0.05


class _Tail:
    def __init__(self) -> None:
        self._last: dict[int, Cause] = {}
        self._follows: defaultdict[int, dict[int, int]] = defaultdict(dict)
        """By stream, the last sample of each other stream that it has named as a cause."""
        self._related: set[str] = set()

    async def read(self, brokers: Brokers, is_used: Callable[[str], bool]) -> None:
        async with header_reader(brokers) as reader:
            while True:
                try:
                    return await self._read_topics(reader, is_used)
                except kafka().KafkaException as failure:
                    if is_denied(failure.args[0]):
                        raise
                await asyncio.sleep(RETRY_S)

    async def _read_topics(self, reader: HeaderReader, is_used: Callable[[str], bool]) -> None:
        unread = set(await reader.partitions())
        keys = {key for key in unread if is_used(key[0])}
        while keys:
            count = max(TAIL_RECORDS // len(keys), TAIL_RECORDS_MIN)
            ends = await reader.ends(keys)
            ranges = {key: range(max(0, end - count), end) for key, end in ends.items()}
            await reader.read(ranges, self._include)
            unread -= keys
            related = {kafka_name(each) for each in self._related if "*" not in each}
            keys = {key for key in unread if key[0] in related}

    def _include(self, partition: int, header: RecordHeader) -> None:
        sample = Cause(header.stream, header.sequence, header.topic, header.stamp)
        self._last[header.stream] = max(sample, self._last.pop(header.stream, sample))
        follows = self._follows[header.stream]
        for cause in header.causes:
            follows[cause.stream] = max(cause.sequence, follows.get(cause.stream, 0))
            self._related.add(cause.topic)

    def in_order(self) -> tuple[Cause, ...]:
        last = self._last
        earlier = {
            stream: [
                other
                for other, sequence in self._follows[stream].items()
                if other in last and sequence >= last[other].sequence
            ]
            for stream in last
        }
        try:
            return tuple(last[each] for each in TopologicalSorter(earlier).static_order())
        except CycleError:
            return tuple(last.values())


async def find_last_samples(
    brokers: Brokers,
    is_used: Callable[[str], bool],
    found: Callable[[tuple[Cause, ...]], None],
    *,
    awaits_brokers: bool,
) -> None:
    """Call `found` with each recent stream's last sample, oldest first.

    This reads the Kafka topics that are used, and those that their records refer to. Unless it
    `awaits_brokers`, it stops at the first connection error.
    """
    tail = _Tail()
    deadline = time.monotonic() + STALLED_S
    reading = asyncio.create_task(tail.read(brokers, is_used))
    try:
        while not reading.done() and time.monotonic() < deadline:
            if brokers.failing and not awaits_brokers:
                break
            await asyncio.wait([reading], timeout=_POLL_S)
        if problem := reading.exception() if reading.done() else f"no response from {brokers}":
            _LOG.warning(
                "cannot read the end of the log: %s. Only offsets and timestamps place the new "
                "group's samples after the logged ones",
                problem,
            )
        found(tail.in_order())
    finally:
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)
