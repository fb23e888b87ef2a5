"""One takeover: finds which held samples the log lacks, and appends them as their writer would."""

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Iterator, Sequence
from itertools import chain, islice

from msgspec.structs import replace

from orderwire.base import NS_PER_MS, PersistenceError
from orderwire.messaging.persistent.fetching import Key
from orderwire.messaging.total.durable.held import HeldStream
from orderwire.messaging.total.durable.log_access import (
    STALLED_S,
    HeaderReader,
    LogAccess,
    header_reader,
)
from orderwire.records.records import PARTITION, Cause, RecordHeader, SpreadHeader
from orderwire.records.routing import Route, Router
from orderwire.records.samples import NO_RANK, Kept
from orderwire.spool.scan import TopicSearch, last_logged
from orderwire.spool.stream import STEP_RECORDS_MAX, Stream
from orderwire.spool.timeline import Timeline
from orderwire.spool.upload.appender import Appender
from orderwire.spool.upload.brokers import is_denied, kafka

_LOG = logging.getLogger(__name__)

IN_FLIGHT_S = 0.3
"""The log must have gained none of the samples for this long."""
CLOCK_ERROR_MS = 10_000
"""The search begins this long before the first held sample, or at the writer's last offset."""
STALL_S = 1.0
"""After such a stall of this process, another member may have appended the samples."""
GAP_ATTEMPTS = 3
"""A holder that lacks some samples stops before them this often, so that others can append them."""
_POLL_S = 0.02


class Remainder:
    """The samples of a stream that were held when the takeover began."""

    def __init__(self, held: HeldStream) -> None:
        self.held = held
        self.messages = list(held.messages)
        self.last = self.messages[-1].sequences[-1]
        self.refusal = ""
        self.appended = 0
        self._logged = held.logged
        self.found: set[int] = set()
        """The samples after `held.logged` that the log has."""
        self.indexes: dict[int, int] = {}
        self.highest: dict[int, int] = {}
        """By partition, the `StreamSpread.index` and sequence number of the last record found."""

    @property
    def logged(self) -> int:
        """The sequence number up to which the log has every sample of the stream."""
        self._logged = max(self._logged, self.held.logged)
        while self._logged + 1 in self.found:
            self._logged += 1
        return self._logged

    def missing(self) -> Iterator[tuple[Kept, tuple[Cause, ...]]]:
        """Yield the samples to append."""
        known = logged = self.logged
        # A spool would never fill the gap, because it continues after the last record.
        stops_at_gap = self.held.info.is_spooled or self.held.stops_at_gap < GAP_ATTEMPTS
        for message in self.messages:
            if stops_at_gap and message.sequences[0] > known + 1:
                return
            known = max(known, message.sequences[-1])
            for place, sequence in enumerate(message.sequences):
                if sequence > logged and sequence not in self.found:
                    envelope = message.envelopes[place]
                    kept = Kept(sequence, envelope, message.number, message.stamp, place, NO_RANK)
                    yield kept, () if place else message.causes

    def route(self, router: Router, kept: Kept, causes: tuple[Cause, ...]) -> Route:
        """Choose a partition that has no later sample. That of a key never has one."""
        envelope = kept.envelope
        highest = self.highest
        if envelope.key is None and kept.sequence < max(highest.values(), default=0):
            partition = min(range(router.partitions), key=lambda each: highest.get(each, 0))
            router.restore(replace(router.state(), turn=partition, sticky_bytes=0))
        return router.route(envelope.key, envelope.size, kept.stamp, causes, self.logged)


class Takeover:
    """Completes some streams of one Kafka topic."""

    def __init__(self, log: LogAccess, streams: Sequence[HeldStream], *, fences: bool) -> None:
        """Prepare to take over these streams.

        With `fences`, the broker should refuse the writers' requests from now on.
        """
        self._claimant = secrets.token_hex(16 if fences else 8)
        self.remainders = {each.info.id: Remainder(each) for each in streams}
        self._brokers = log.brokers
        self._wall = log.wall
        self._kafka_topic = streams[0].kafka_topic
        self._searched: dict[Key, int] = {}
        """By partition, the offset up to which the log has been searched."""
        self._can_read = True
        """False once a retry has been denied reading the log."""
        self._running_at = time.monotonic()

    async def run(self) -> None:
        """Search the log, and append the held samples that it lacks.

        Raises KafkaException, TimeoutError, and LocalProtocolError for unusable settings.
        """
        brokers = self._brokers
        brokers.require_encryption(brokers.servers or "", f"Kafka topic {self._kafka_topic!r}")
        async with header_reader(brokers, "read_uncommitted") as reader:
            await self._search(reader)
            lacking = [each for each in self.remainders.values() if next(each.missing(), None)]
            if not lacking:
                return
            appender = Appender(brokers, self._wall)
            try:
                await self._append(reader, appender, lacking)
            finally:
                appender.abandon()

    async def _append(
        self, reader: HeaderReader, appender: Appender, lacking: list[Remainder]
    ) -> None:
        uploads = {each: self._open(appender, each.held) for each in lacking}
        with contextlib.suppress(PersistenceError):  # each upload keeps its failure
            await appender.flush_all(STALLED_S)
        await asyncio.sleep(IN_FLIGHT_S)
        watching = asyncio.create_task(self._watch_stalls())
        try:
            await self._claim()
            while await self._search(reader):
                await asyncio.sleep(IN_FLIGHT_S)
            for remainder, upload in uploads.items():
                await self._upload(appender, remainder, upload)
        finally:
            watching.cancel()

    async def _watch_stalls(self) -> None:
        self._running_at = time.monotonic()
        while self._is_current():
            self._running_at = time.monotonic()
            await asyncio.sleep(_POLL_S)

    def _is_current(self) -> bool:
        return time.monotonic() < self._running_at + STALL_S

    def _open(self, appender: Appender, held: HeldStream) -> Stream:
        info = held.info
        upload = Stream(info.topic, info.durability, held.writer.name, info.schema, appender.buffer)
        upload.id = upload.header.stream = info.id
        upload.header.run = info.run
        upload.header.process = held.writer.member.process
        upload.timeline = Timeline.begin(self._wall)
        appender.guard(upload, self._is_current)
        appender.open(upload)
        return upload

    async def _claim(self) -> None:
        """Claim the streams at the broker.

        On Orderwire's broker, this waits for spools and for holders that are outside the group.
        """
        if self._can_read:
            start = {PARTITION: self._searched.get((self._kafka_topic, PARTITION), 0)}
            streams = frozenset(self.remainders)
            search = TopicSearch(
                self._kafka_topic,
                streams,
                offsets=start,
                ends=start,
                until_ms=None,
                quiet_s=0,
                claimant=self._claimant,
            )
            with self._unless_denied():
                async with asyncio.timeout(STALLED_S):
                    await last_logged(self._brokers, search)

    async def _search(self, reader: HeaderReader) -> bool:
        """Read up to the end of the log; return whether it had further samples of the streams."""
        before = self._found_count()
        if self._can_read:
            with self._unless_denied():
                ends = await reader.ends(await reader.partitions(self._kafka_topic))
                starts = self._searched or await self._starts(reader, ends)
                ranges = {key: range(starts.get(key, 0), end) for key, end in ends.items()}
                await reader.read(ranges, self._include)
                self._searched = ends
        return self._found_count() > before

    def _found_count(self) -> int:
        return sum(len(each.found) for each in self.remainders.values())

    @contextlib.contextmanager
    def _unless_denied(self) -> Iterator[None]:
        """Continue without reading the log if the block is denied access to it.

        The first denial is raised, so that the other holders can try first.
        """
        try:
            yield
        except kafka().KafkaException as failure:
            is_retry = all(each.held.refusals for each in self.remainders.values())
            if not (is_retry and is_denied(failure.args[0])):
                raise
            self._can_read = False
            _LOG.warning(
                "cannot check which samples Kafka topic %r already has, so some may be appended "
                "twice; allow Read on it",
                self._kafka_topic,
            )

    async def _starts(self, reader: HeaderReader, ends: dict[Key, int]) -> dict[Key, int]:
        remainders = self.remainders.values()
        first_ns: int = min(each.messages[0].stamp for each in remainders)
        first_ns += min(0, self._wall.correction_ns())
        by_time = await reader.offsets(ends, max(0, first_ns // NS_PER_MS - CLOCK_ERROR_MS))
        starts = {}
        for key, offset in by_time.items():
            reported = min(each.held.offsets.get(key[1], 0) for each in remainders)
            # Records may have the brokers' time instead, so the last ones are always read.
            recent = ends[key] - STEP_RECORDS_MAX - sum(it.last - it.logged for it in remainders)
            starts[key] = max(reported, recent if offset < 0 else min(offset, recent))
        return starts

    def _include(self, partition: int, header: RecordHeader, group: bytes) -> None:
        if (remainder := self.remainders.get(header.stream)) is not None:
            if remainder.held.logged < header.sequence <= remainder.last:
                remainder.found.add(header.sequence)
            remainder.highest[partition] = header.sequence
            spread = header.spread if isinstance(header, SpreadHeader) else None
            remainder.indexes[partition] = header.sequence if spread is None else spread.index

    async def _upload(self, appender: Appender, remainder: Remainder, upload: Stream) -> None:
        missing = remainder.missing()
        if (first := next(missing, None)) is None:
            return
        if not remainder.held.is_refused:  # the writer's own earlier streams are not known here
            upload.may_overtake = lambda cause: False
        if (router := upload.router) is not None:
            router.restore(replace(router.state(), indexes=remainder.indexes))
        missing = chain([first], missing)
        while not upload.failure and (batch := list(islice(missing, STEP_RECORDS_MAX))):
            samples = [kept for kept, _ in batch]
            routes = [] if router is None else [remainder.route(router, *each) for each in batch]
            sizes = [kept.envelope.size for kept in samples]
            upload.extend(samples, [causes for _, causes in batch], sizes, routes)
            await self._flush(appender, upload)
            appended = samples[: upload.acknowledged - remainder.appended]
            remainder.found.update(kept.sequence for kept in appended)
            remainder.appended = upload.acknowledged
        remainder.refusal = upload.failure.text if upload.failure else ""

    async def _flush(self, appender: Appender, upload: Stream) -> None:
        progress_at = time.monotonic()
        acknowledged = upload.acknowledged
        while upload.sizes:
            if upload.acknowledged > acknowledged:
                progress_at = time.monotonic()
                acknowledged = upload.acknowledged
            if not self._is_current():
                raise TimeoutError("this process has stalled")
            if time.monotonic() > progress_at + STALLED_S:
                raise TimeoutError(appender.backlog)
            with contextlib.suppress(TimeoutError, PersistenceError):
                await appender.flush([upload], STALL_S)
