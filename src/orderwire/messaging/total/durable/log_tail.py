"""Finds the last samples in the log, which the first samples of a new group must follow."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable
from graphlib import CycleError, TopologicalSorter

from orderwire.messaging.persistent.fetching import Key
from orderwire.messaging.total.durable.log_access import STALLED_S, HeaderReader, header_reader
from orderwire.records.names import kafka_name
from orderwire.records.records import Cause, RecordHeader
from orderwire.spool.upload.brokers import RETRY_S, Brokers, is_denied, kafka

_LOG = logging.getLogger(__name__)

TAIL_RECORDS = 1_024
TAIL_RECORDS_MIN = 16
"""The partitions share `TAIL_RECORDS`, down to this number each."""
_WIDENING = 16
"""A range without a sample is followed by an earlier one that is this much longer."""


class _Tail:
    def __init__(self, group: bytes) -> None:
        self._group = group
        self._last: dict[int, Cause] = {}
        """By stream, its last sample in the log."""
        self._follows: defaultdict[int, dict[int, int]] = defaultdict(dict)
        """By stream, the last sample of each other stream that it has named as a cause."""
        self._related: set[str] = set()
        """The topics that records name in their causes. They are searched too."""

    async def read(self, brokers: Brokers, is_used: Callable[[str], bool]) -> None:
        async with header_reader(brokers, "read_committed") as reader:
            while True:
                try:
                    return await self._read_topics(reader, is_used)
                except kafka().KafkaException as failure:
                    if is_denied(failure.args[0]) or brokers.rejection is not None:
                        raise
                except TimeoutError:
                    pass
                await asyncio.sleep(RETRY_S)

    async def _read_topics(self, reader: HeaderReader, is_used: Callable[[str], bool]) -> None:
        unread = set(await reader.partitions())
        keys = {key for key in unread if is_used(key[0])}
        while keys:
            for header in await self._last_records(reader, keys):
                self._include(header)
            unread -= keys
            related = {kafka_name(each) for each in self._related if "*" not in each}
            keys = {key for key in unread if key[0] in related}

    async def _last_records(self, reader: HeaderReader, keys: set[Key]) -> list[RecordHeader]:
        """Return the last records of some partitions, without those that readers find foreign."""
        found: list[tuple[RecordHeader, bytes]] = []
        filled: set[Key] = set()

        def add(partition: int, header: RecordHeader, group: bytes) -> None:
            found.append((header, group))
            filled.add((header.kafka_topic, partition))

        count = max(TAIL_RECORDS // len(keys), TAIL_RECORDS_MIN)
        ends = await reader.ends(keys)
        while ends:  # aborted transactions and plain records may fill a range
            ranges = {key: range(max(0, end - count), end) for key, end in ends.items()}
            await reader.read(ranges, add)
            ends = {key: it.start for key, it in ranges.items() if it.start and key not in filled}
            count *= _WIDENING
        marked = {header.kafka_topic for header, group in found if group and group == self._group}
        return [it for it, group in found if group == self._group or it.kafka_topic not in marked]

    def _include(self, header: RecordHeader) -> None:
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
    group: bytes = b"",
) -> None:
    """Call `found` with each recent stream's last committed sample, oldest first.

    This reads the Kafka topics that are used, and those that their records refer to. It waits for
    the brokers, unless they refuse. `group` is the mark of the group's records, if they have one.
    """
    tail = _Tail(group)
    reading = asyncio.create_task(tail.read(brokers, is_used))
    try:
        if not (await asyncio.wait([reading], timeout=STALLED_S))[0]:
            _LOG.warning(
                "a new group's persistent samples wait for the end of the log on %s", brokers
            )
            await asyncio.wait([reading])
        if problem := reading.exception():
            _LOG.warning(
                "cannot read the end of the log: %s. Readers stop where its offsets do not place "
                "the new group's samples after the logged ones; allow Read on its Kafka topics",
                problem,
            )
        found(tail.in_order())
    finally:
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)
