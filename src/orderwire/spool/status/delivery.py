"""Brings the latest status of this run, and the last one of each earlier run, to the log.

A status consists of pages and a heartbeat, and normally only the changed pages are sent. If the
offsets show that the topic has lost records, all pages are sent again. An outage is retried
indefinitely. A refusal is logged once, and does not affect the recording of samples.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence

from orderwire.base.backoff import Backoff
from orderwire.records.status.records import Page, StatusRecord
from orderwire.spool.status.pages import StatusSnapshot
from orderwire.spool.status.producer import StatusProducer
from orderwire.spool.upload.brokers import RETRY_S, Brokers, is_denied, kafka
from orderwire.spool.upload.kafka_topics import REFUSALS

_LOG = logging.getLogger(__name__)

REFRESH_S = 300.0
"""One unchanged page is sent again at this interval, in case the log has lost it."""
REFUSED_S = 30.0
"""Pause after the brokers have refused a status."""
BATCH_RECORDS = 16
"""Few enough to cross a slow link before they time out."""
_RETRY_MIN_S, _RETRY_MAX_S = 0.02, 1.0
_CREATIONS_MAX = 6
_MISSING = {"UNKNOWN_TOPIC_OR_PART", "_UNKNOWN_TOPIC", "_UNKNOWN_PARTITION"}
_REFUSALS = {*REFUSALS, "INVALID_RECORD", "INVALID_TIMESTAMP", "MSG_SIZE_TOO_LARGE"}


class _RefusedError(Exception):
    """A retry would fail too, until an operator changes something."""


class _DeniedError(_RefusedError):
    """The brokers refuse the topic, whatever the records."""


class StatusDelivery:
    """Has one status in flight. A newer one replaces any that waits."""

    def __init__(
        self, brokers: Brokers, producer: StatusProducer, may_send: Callable[[], bool]
    ) -> None:
        self.refusal = ""
        """Why the brokers refuse this run's status, with the remedy."""
        self.serial = 0
        """The serial number of the last heartbeat that the log has acknowledged."""
        self._brokers, self._producer, self._may_send = brokers, producer, may_send
        self._latest: StatusSnapshot
        self._offered = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._logged: dict[int, int] = {}
        """Page → its serial in the log. The page that was sent longest ago is first."""
        self._repeats: set[int] = set()
        """A change is sent with two heartbeats, so that one lost record costs nothing."""
        self._refresh_at = self._loop.time() + REFRESH_S
        self._offset = -1
        """The offset of the last acknowledged heartbeat, which every later record must exceed."""
        self._warned: set[str] = set()

    def offer(self, snapshot: StatusSnapshot) -> None:
        """Make this the status to send."""
        self._latest = snapshot
        self._offered.set()

    async def wait_for_log(self) -> None:
        """Wait until the brokers may be sent anything."""
        while not self._may_send():
            await asyncio.sleep(_RETRY_MIN_S if not self._brokers.failing else RETRY_S)

    async def relay(self, snapshot: StatusSnapshot) -> None:
        """Send an earlier run's status, unless the brokers refuse it.

        If this run's status would be refused too, it waits for the missing ACL.
        """
        while True:
            try:
                await self._send(snapshot, snapshot.pages)
                self.refusal = ""
                return
            except _RefusedError as error:
                self._warn(topic := snapshot.kafka_topic, error)
                if not isinstance(error, _DeniedError) or topic != self._latest.kafka_topic:
                    return
                self.refusal = _describe(topic, error)
            await asyncio.sleep(REFUSED_S)

    async def run(self) -> None:
        """Send what is offered, until cancelled."""
        while True:
            await self._offered.wait()
            await self.wait_for_log()
            self._offered.clear()
            try:
                await self._send_changes(self._latest)
                self.refusal = ""
            except _RefusedError as error:
                self.refusal = _describe(self._latest.kafka_topic, error)
                self._warn(self._latest.kafka_topic, error)
                await asyncio.sleep(REFUSED_S)

    async def _send_changes(self, snapshot: StatusSnapshot) -> None:
        changed = {p.number for p in snapshot.pages if self._logged.get(p.number) != p.serial}
        due = changed | self._repeats
        if self._logged and self._loop.time() >= self._refresh_at:
            self._refresh_at = self._loop.time() + REFRESH_S
            due.add(next(iter(self._logged)))
        pages = [page for page in snapshot.pages if page.number in due]
        offsets = await self._send(snapshot, pages)
        if min(offsets) <= self._offset:  # the topic was recreated, or has lost records
            pages = list(snapshot.pages)
            offsets = await self._send(snapshot, pages)
        for page in pages:
            self._logged.pop(page.number, None)
            self._logged[page.number] = page.serial
        self._repeats, self._offset, self.serial = changed, offsets[-1], snapshot.heartbeat.serial

    async def _send(self, snapshot: StatusSnapshot, pages: Sequence[Page]) -> list[int]:
        records: list[StatusRecord] = [*map(snapshot.dated, pages), snapshot.dated_heartbeat()]
        offsets = []
        for start in range(0, len(records), BATCH_RECORDS):
            batch = records[start : start + BATCH_RECORDS]
            offsets += await self._append(snapshot.kafka_topic, batch)
        return offsets

    async def _append(self, kafka_topic: str, records: Sequence[StatusRecord]) -> list[int]:
        backoff, creations, is_missing = Backoff(_RETRY_MIN_S, _RETRY_MAX_S), 0, False
        while True:
            try:
                if is_missing:
                    creations += 1
                    await self._producer.create(kafka_topic)
                return await self._producer.append(kafka_topic, records)
            except kafka().KafkaException as failure:
                error = failure.args[0]
            self._producer.close()
            is_missing = error.name() in _MISSING
            if is_denied(error) or creations >= _CREATIONS_MAX:
                raise _DeniedError(error.str())
            if error.name() in _REFUSALS:
                raise _RefusedError(error.str())
            if creations or not is_missing:
                await asyncio.sleep(backoff.next())
            await self.wait_for_log()

    def _warn(self, kafka_topic: str, error: _RefusedError) -> None:
        if kafka_topic not in self._warned:
            self._warned.add(kafka_topic)
            _LOG.warning("%s", _describe(kafka_topic, error))


def _describe(kafka_topic: str, error: _RefusedError) -> str:
    return (
        f"cannot write status records to Kafka topic {kafka_topic!r}: {error}. Recording "
        "continues, but `orderwire lake gaps` and the console lack this source's losses and "
        "backlog; allow Create and Write on that topic"
    )
