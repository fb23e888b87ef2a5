"""Reads the brokers' clock, which decides what timestamps they accept and when records expire.

No Kafka request returns it, except an append to a topic whose timestamps the broker sets.
"""

import asyncio
import contextlib
import logging
from typing import Any

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.records.durability import Persistent
from orderwire.records.names import CLOCK_TOPIC
from orderwire.records.records import PARTITION
from orderwire.spool.upload.brokers import REQUEST_S, RETRY_S, Brokers, kafka
from orderwire.spool.upload.kafka_topics import KafkaTopics
from orderwire.spool.wall_time import WallTime

_LOG = logging.getLogger(__name__)

DIFFERENCE_MAX_NS = 60 * NS_PER_S
"""Clocks that differ by less agree. It exceeds the error of a reading, which is a round trip."""
REFRESH_S = 30.0
"""Interval between readings while timestamps depend on them. The brokers may be corrected too."""
WAIT_S = 5 * REQUEST_S
"""How long records wait for a reading."""
_APPEND_MS = 30_000
CLOCK_DURABILITY = Persistent(retention_ms=3_600_000)
_POLL_S = 0.005


class LogClock:
    """The latest reading, advanced by the local monotonic clock."""

    def __init__(self, brokers: Brokers, topics: KafkaTopics, wall: WallTime) -> None:
        self.wall = wall
        self.origin_ns: int | None = None
        """A lower bound of the brokers' time minus the monotonic clock, if it is known."""
        self.refused_origin_ns: int | None = None
        """The wall clock when the brokers last refused any stream's timestamp."""
        self._brokers, self._topics = brokers, topics
        self._loop = asyncio.get_running_loop()
        self._reading: asyncio.Task[None] | None = None
        self._began_at = 0.0
        self._producer: Any = None
        self._differs = False

    @property
    def is_awaited(self) -> bool:
        """Whether a reading is in progress that is still worth waiting for."""
        if self._reading is None or self._reading.done():
            return False
        return self._loop.time() < self._began_at + WAIT_S

    def refresh(self, age_s: float = REFRESH_S) -> None:
        """Start a reading, unless the last one is more recent than this."""
        now = self._loop.time()
        if self._reading is None or (self._reading.done() and now >= self._began_at + age_s):
            self._began_at, self._reading = now, self._loop.create_task(self._read())

    async def wait(self) -> None:
        """Read the clock if it is unknown, for a limited time."""
        if self.origin_ns is None:
            self.refresh()
            assert self._reading is not None
            left_s = self._began_at + WAIT_S - self._loop.time()
            await asyncio.wait([self._reading], timeout=max(0, left_s))

    def lead_ns(self) -> int:
        """Return how far the brokers are ahead of the wall clock; 0 if they may agree."""
        if self.origin_ns is None:
            return 0
        lead_ns = self.origin_ns - self.wall.origin_ns()
        differed, self._differs = self._differs, abs(lead_ns) > DIFFERENCE_MAX_NS
        if not self._differs:
            return 0
        if not differed:
            _LOG.warning(
                "the wall clock is %.0f s %s the clock of brokers %s. Kafka timestamps follow the "
                "brokers where records could otherwise %s; synchronise both hosts with NTP",
                abs(lead_ns) / NS_PER_S,
                "behind" if lead_ns > 0 else "ahead of",
                self._brokers.servers,
                "expire before retention.ms has passed" if lead_ns > 0 else "be refused",
            )
        self.refresh()
        return lead_ns

    def close(self) -> None:
        """Abandon a reading."""
        if self._reading is not None:
            self._reading.cancel()
        self._release_producer()

    async def _read(self) -> None:
        try:
            await self._topics.ensure(CLOCK_TOPIC, CLOCK_DURABILITY)
            while (record := await self._append()) is None:
                await asyncio.sleep(RETRY_S)
        except kafka().KafkaException as failure:
            _LOG.info("cannot read the brokers' clock in %r: %s", CLOCK_TOPIC, failure.args[0])
            return
        kind, time_ms = record.timestamp()
        if kind == kafka().TIMESTAMP_LOG_APPEND_TIME:
            self.origin_ns = time_ms * NS_PER_MS - self.wall.clock.monotonic_ns()

    async def _append(self) -> Any:
        """Return the appended record, or `None` after a timeout. Raises KafkaException."""
        records: list[Any] = []
        fixed = {"acks": 1, "linger.ms": 0, "message.timeout.ms": _APPEND_MS}
        self._producer = self._brokers.client(kafka().Producer, self._brokers.quiet, fixed)
        try:
            self._producer.produce(
                CLOCK_TOPIC, b"", None, PARTITION, lambda _, record: records.append(record)
            )
            while not records:
                await asyncio.sleep(_POLL_S)
                self._producer.poll(0)
        finally:
            self._release_producer()
        if (error := records[0].error()) is None:
            return records[0]
        if error.name() == "_MSG_TIMED_OUT":
            return None
        raise kafka().KafkaException(error)

    def _release_producer(self) -> None:
        producer, self._producer = self._producer, None
        if producer is not None:
            with contextlib.suppress(kafka().KafkaException):
                producer.purge(blocking=False)
                producer.poll(0)
