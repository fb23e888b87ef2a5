"""Decides which backlogs need a search of the log before their upload, and shares the searches.

An upload can end without seeing the acknowledgement of its last records. Before the next one
begins, `scan` finds each stream's last record in the log, starting at the backlog's offsets.

A record that the search misses is appended twice, but none is lost. That happens if the writer may
not read the topic, or if the record becomes readable more than `IN_FLIGHT_S` late.
"""

import asyncio
import logging
import secrets
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence

from orderwire.spool.backlog import Backlog
from orderwire.spool.scan import STREAMS_MAX, TopicSearch, last_logged
from orderwire.spool.upload.brokers import Brokers, kafka

_LOG = logging.getLogger(__name__)

IN_FLIGHT_S = 1.0
"""Time for an earlier upload's last requests to arrive, before the log is searched for them."""
SEARCHES_MAX = 8
RECENT_RECORDS = 256
"""A copy of the spool may have finished its upload a moment ago, so these are searched too."""


class Searches:
    """One search serves all streams that earlier processes have left for a Kafka topic."""

    def __init__(
        self,
        brokers: Brokers,
        end_offsets: Callable[[str, Iterable[int]], Awaitable[dict[int, int]]],
    ) -> None:
        """`end_offsets` returns those of some partitions of a Kafka topic."""
        self._brokers, self._end_offsets = brokers, end_offsets
        self._claimant = secrets.token_hex(8)
        """Distinguishes this process from others that upload a copy of the same spool."""
        self._slots = asyncio.Semaphore(SEARCHES_MAX)
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._unsearched: defaultdict[str, list[Backlog]] = defaultdict(list)
        """By Kafka topic, the inherited backlogs that no search has covered yet."""
        self._results: dict[Backlog, tuple[str, dict[int, int]]] = {}
        """The id of the Kafka topic that was searched, and what it had."""

    def add(self, backlog: Backlog) -> None:
        """Include an earlier process's backlog in the first search of its Kafka topic."""
        self._unsearched[backlog.source.kafka_topic].append(backlog)

    async def logged(
        self, backlog: Backlog, topic_id: str, partitions: int, *, has_claims: bool
    ) -> dict[int, int]:
        """Return a backlog's last logged sample by partition. Raises `KafkaException`.

        `has_claims`: the brokers let only one copy of a spool upload at a time.
        """
        name = backlog.source.kafka_topic
        async with self._locks[name]:
            while backlog in (unsearched := self._unsearched[name]):
                group = unsearched[:STREAMS_MAX]
                is_spread = any(each.source.router for each in group)
                claimed = range(partitions if is_spread else 1) if has_claims else ()
                found = await self._search(group, topic_id, claimed)
                for each in group:
                    self._results[each] = topic_id, found.get(each.source.id, {})
                del unsearched[: len(group)]
        searched_id, logged = self._results.pop(backlog, (None, {}))
        if searched_id == topic_id:
            return logged
        return (await self._search([backlog], topic_id, ())).get(backlog.source.id, {})

    async def _search(
        self, backlogs: Sequence[Backlog], topic_id: str, claimed: Sequence[int]
    ) -> dict[int, dict[int, int]]:
        """`claimed`: the partitions to which a copy of the spool may be about to upload."""
        name = backlogs[0].source.kafka_topic
        doubtful = [each for each in backlogs if each.may_be_in(topic_id)]
        if not (doubtful or claimed):
            return {}
        ends = await self._end_offsets(name, claimed)
        starts = {partition: max(0, end - RECENT_RECORDS) for partition, end in ends.items()}
        for backlog in doubtful:
            for partition, offset in (backlog.offsets or {}).items():
                starts[partition] = min(offset, starts.get(partition, offset))
        if doubtful:
            await asyncio.sleep(IN_FLIGHT_S)
        times_ms = [each.arrival_limit_ms for each in doubtful]
        search = TopicSearch(
            kafka_topic=name,
            streams=frozenset(each.source.id for each in backlogs),
            offsets=starts,
            ends=await self._end_offsets(name, starts),
            until_ms=max(times_ms) if times_ms and all(times_ms) else None,
            quiet_s=IN_FLIGHT_S if claimed else 0,
            claimant=self._claimant if claimed else "",
        )
        try:
            async with self._slots:
                return await last_logged(self._brokers, search)
        except kafka().KafkaException as failure:
            if failure.args[0].name() != "TOPIC_AUTHORIZATION_FAILED":
                raise
        if doubtful:
            _LOG.warning(
                "cannot check which spooled samples Kafka topic %r already has, so some may be "
                "appended twice; allow Read on it",
                name,
            )
        return {}


def skip_idle_ranges(backlogs: Sequence[Backlog]) -> None:
    """Let the search for a rarely written stream start at the other streams' latest records."""
    reached: dict[tuple[str, str], dict[int, int]] = {}
    for backlog in backlogs:
        offsets = reached.setdefault((backlog.source.kafka_topic, backlog.topic_id), {})
        for partition, offset in (backlog.offsets or {}).items():
            offsets[partition] = max(offset, offsets.get(partition, 0))
    for backlog in backlogs:
        backlog.skip_to(reached[backlog.source.kafka_topic, backlog.topic_id])
