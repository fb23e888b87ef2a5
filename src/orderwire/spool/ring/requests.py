"""Reads a source's requests from the log. The robot only makes outgoing connections.

It polls the topic's end offset. A waiting consumer would cost more on a metered link, because
librdkafka keeps looking for the coordinator of a group that an enrolled robot may not use.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any

from orderwire.kafka.clients.reader import NO_END, KafkaReader
from orderwire.records.records import PARTITION
from orderwire.records.requests import decode_request, requests_topic
from orderwire.spool.ring.ledger import RequestPosition, Window
from orderwire.spool.ring.recorder import Ring
from orderwire.spool.status.run import RunStatus
from orderwire.spool.upload.brokers import REQUEST_S, Brokers, is_denied, kafka
from orderwire.spool.upload.worker import worker_for

_LOG = logging.getLogger(__name__)

CHECK_S = 3.0
"""Interval between two queries for the end of the topic. A consumer exists only for new records."""
IDLE_CHECK_S = 15.0
"""The same once the bridge has recorded nothing for this long."""
RECREATED_S = 600.0
"""A topic that was recreated with as many records as before is noticed within this time."""
READ_MAX = 16
"""Requests per check."""


class RequestPoller:
    """Polls the log for a source's requests, and adds a window to the ring for each.

    A request that is read again, as after a crash or a restored log, uploads nothing twice.
    """

    def __init__(
        self,
        ring: Ring,
        status: RunStatus,
        brokers: Brokers,
        describe_topic: Callable[[str], Awaitable[Any]],
        end_offsets: Callable[[str, Iterable[int]], Awaitable[dict[int, int]]],
    ) -> None:
        self._ring = ring
        self._topic = requests_topic(status.source)
        self._brokers = brokers
        self._status = status
        self._describe_topic = describe_topic
        self._end_offsets = end_offsets
        self._has_warned = False
        self._loop = asyncio.get_running_loop()
        self._caught_up_at = -math.inf
        """When the topic's id and end last showed that all requests were read."""
        self._caught_up_end = 0

    async def follow(self, is_verified: asyncio.Event) -> None:
        """Give new requests to the ring while the log is the spool's, until cancelled."""
        while True:
            await is_verified.wait()
            try:
                if not self._ring.is_busy:
                    await self._check()
            except kafka().KafkaException as failure:  # also until the first request creates it
                self._caught_up_at = -math.inf
                if is_denied(failure.args[0]) and not self._has_warned:
                    self._has_warned = True
                    _LOG.warning(
                        "`orderwire fleet fetch` needs this bridge to have Read on Kafka topic %r; "
                        "for an enrolled robot, that command grants it",
                        self._topic,
                    )
            await self._pause()

    async def _pause(self) -> None:
        """Sleep until the next check for requests.

        An outage or a new sample ends the long pause of an idle bridge.
        """
        until = self._loop.time() + IDLE_CHECK_S
        disconnections = self._brokers.disconnections
        while self._loop.time() < until:
            await asyncio.sleep(CHECK_S)
            if self._brokers.disconnections != disconnections:
                self._caught_up_at = -math.inf
                return
            if self._status.idle_s < IDLE_CHECK_S:
                return

    async def _end(self) -> int:
        return (await self._end_offsets(self._topic, [PARTITION]))[PARTITION]

    async def _check(self) -> None:
        is_known = self._loop.time() < self._caught_up_at + RECREATED_S
        if is_known and await self._end() == self._caught_up_end:
            return
        self._caught_up_at = -math.inf
        topic_id = str((await self._describe_topic(self._topic)).topic_id)
        end = await self._end()
        position = self._ring.position
        start = position.offset if position.topic_id == topic_id and position.offset <= end else 0
        if start >= end:
            self._caught_up_at = self._loop.time()
            self._caught_up_end = end
            return
        for message in await self._read(start):
            self._ring.position = RequestPosition(topic_id, message.offset() + 1)
            if (request := decode_request(message.value())) is None:
                _LOG.error(
                    "ignoring the unreadable request %d in %r", message.offset(), self._topic
                )
                continue
            times = request.start_ns, request.end_ns
            window = Window(request.id, *times, is_trigger=False, topics=request.topics)
            self._ring.add_window(window, is_urgent=True)

    async def _read(self, start: int) -> list[Any]:
        """Return some records from this offset on, or none if the link is too slow for now."""
        reader = self._brokers.client(KafkaReader, {"fetch.wait.max.ms": 50})
        ranges = {(self._topic, PARTITION): range(start, NO_END)}
        records = list[Any]()
        async with worker_for(reader):
            scan = reader.scan(ranges, stalled_s=15 * REQUEST_S)
            with suppress(TimeoutError):
                while scan.positions and not records:
                    records = await scan.poll_async(READ_MAX)
        return records
