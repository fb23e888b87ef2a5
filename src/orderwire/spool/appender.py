"""The appender of a participant that has a spool.

A sample goes to disk only if the log does not acknowledge it promptly, or if a caller waits for it.
A bridge's samples wait for their batch, so nearly all of them do.
Each stream has its own window of samples in flight, so that no backlog starves another.

Writers need only one of the log and the disk. If the log is unreachable or refuses a topic, the
samples stay on disk and the upload is retried indefinitely. If the disk is full or fails, a topic
without a backlog still goes straight to a responding log, and other writes raise `SpoolFullError`.
A kill loses the samples that neither has confirmed.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from typing import Any

from orderwire.base import NS_PER_MS, ClosedError, PersistenceError, SpoolFullError
from orderwire.base.backoff import Backoff
from orderwire.records.durability import SpoolSettings, SpoolStatus
from orderwire.records.names import parse_shared
from orderwire.records.records import Cause
from orderwire.spool.backlog import Backlog
from orderwire.spool.batches import INTERVAL_S, LINGER_PROPERTIES, Batches
from orderwire.spool.compression import CODEC_PROPERTIES
from orderwire.spool.disk import Disk
from orderwire.spool.earlier_boots import end_ns, move_out_of_future
from orderwire.spool.failures import AppendDeniedError, Failure, Superseded
from orderwire.spool.losses import SpoolLosses
from orderwire.spool.pacing import Pacing
from orderwire.spool.ring.recorder import FOLDER, Ring
from orderwire.spool.ring.requests import RequestPoller
from orderwire.spool.searches import Searches, skip_idle_ranges
from orderwire.spool.series import Interleaver
from orderwire.spool.sockets import MARKER_PROPERTY
from orderwire.spool.state import Chunk
from orderwire.spool.status.run import BridgeRole, RunStatus
from orderwire.spool.storage import SpoolStorage
from orderwire.spool.stream import Buffer, Stream
from orderwire.spool.uplink import WATCH_S, SizeClass, Uplink
from orderwire.spool.upload.appender import (
    BUFFER_BYTES_MAX,
    BUFFER_SAMPLES_MAX,
    LINGER_S,
    POLL_S,
    Appender,
    raise_failures,
)
from orderwire.spool.upload.brokers import REQUEST_S, RETRY_S, Brokers, is_denied, kafka
from orderwire.spool.upload.kafka_topics import RETENTION_FROM
from orderwire.spool.wall_time import WallTime
from orderwire.spool.watch import PROBE_S, LogWatch

_LOG = logging.getLogger(__name__)

WINDOW_BYTES_MAX = 16 << 20
WINDOWS_BYTES_MAX = 32 << 20
"""Limits of the samples in flight: of one stream, and of all."""
DRAIN_BYTES = 8 << 20
"""`drain` waits above this, so that a log that keeps up acknowledges before the disk is needed."""
STALLED_S = 30.0
"""A log that responds, but acknowledges nothing for this long, is reported."""
ARRIVAL_MS = 5_000
"""Records are assumed to reach the log within once or twice this time of its last response."""
REFUSED_MIN_S = 1.0
REFUSED_MAX_S = 30.0
"""Limits of the pause before a refused stream is tried again."""
_DELETED = Failure("it was deleted; creating it again")
_CLOCK_SET = Failure(
    "the clock was set during an outage; sending its records again with the new time"
)
_TIMED_OUT = Failure("a request was still being transmitted at its time limit; retrying")
_RENEWED = Failure("the TLS files were renewed; connecting again")
_RESTARTS = {_DELETED, _CLOCK_SET, _TIMED_OUT, _RENEWED}
"""Reasons for a new upload that are no refusal by the log."""


class SpoolAppender(Appender):
    """An appender that keeps samples on disk until the log has acknowledged them.

    `streams` and `buffer` are those of the uploads. Writers use streams in `incoming`.
    """

    def __init__(
        self,
        brokers: Brokers,
        wall: WallTime,
        settings: SpoolSettings,
        live_count: Callable[[], int],
        status: RunStatus,
        role: BridgeRole | None,
    ) -> None:
        """Create the appender. `start` opens the spool.

        `live_count` returns a number that changes while samples are sent or delivered live.
        """
        self._role = role
        batch_s = 0 if role is None or brokers.sets(*LINGER_PROPERTIES) else INTERVAL_S
        compresses = role is not None and not brokers.sets(*CODEC_PROPERTIES)
        self._batches = Batches(batch_s)
        self._interleaver = Interleaver()
        self._uplink = Uplink(brokers.socket_timeout_s, batch_s, compresses=compresses)
        super().__init__(brokers, wall, self._uplink.classes[0].config)
        self._settings = settings
        self.incoming = Buffer(BUFFER_SAMPLES_MAX, BUFFER_BYTES_MAX, self._start_timer)
        """Counts the samples that neither the disk nor the log has confirmed."""
        self._disk = Disk(
            settings, self.incoming, self.window_bytes, self._held, self._offer, self._wait_pinned
        )
        self.ring: Ring | None = None
        self._log = LogWatch(
            brokers, self._disk, holds_samples=self._holds_samples, replaced=self._leave_cluster
        )
        self._is_verified = self._log.is_verified
        self._pacing = Pacing(live_count, WINDOW_BYTES_MAX)
        self._status = status
        self._losses = SpoolLosses(settings.directory, status)
        self._backlogs: dict[Stream, Backlog] = {}
        """By source stream. An inherited backlog is removed once it is finished."""
        self._pending: dict[Backlog, None] = {}
        """An ordered set of the backlogs that may have samples to upload."""
        self._newest: dict[tuple[str, str], Backlog] = {}
        """By topic and Kafka topic, the backlog that a new stream has to wait for."""
        self._superseded: list[Stream] = []
        """Uploaded streams of former memberships, until their end has been reported."""
        self._number = 0
        """The highest `Backlog.number` so far."""
        self._refusals: dict[str, str] = {}
        """Kafka topic → why its upload has failed."""
        self._too_slow: dict[int, str] = {}
        """Stream id → why its next sample cannot arrive."""
        self._searches = Searches(brokers, self._end_offsets)
        self._has_claims: bool | None = None
        """Whether the brokers make copies of a spool take turns; `None` until that is known."""
        self._progress_at = 0.0
        """The event-loop time at which the uploads last made progress."""
        self._age_at = 0.0
        """When `Backlog.aged` is next advanced."""
        self._is_behind = False
        """Whether the last step has left samples that could be sent."""
        self._is_closing = False
        self._refused = 0
        """The number of samples whose write found the spool full."""
        self._warned: set[str] = set()
        """The topics that were logged as full since the spool was last empty."""

    async def start(self) -> None:
        """Take over the spool, and begin to upload what it has. Raises OSError."""
        role = self._role
        if role is not None and role.upload_bytes_per_s:
            self._uplink.limit(role.upload_bytes_per_s)
        for found in await self._disk.open():
            backlog = Backlog.inherited(found, self.incoming, self._wall)
            self._number = found.number
            self._disk.account(backlog)
            self._pending[backlog] = None
            self._searches.add(backlog)
            self._add(backlog)
        if files := self._disk.store.unreadable:
            self._losses.add_unreadable(files)
        await self._disk.find_oldest(list(self._pending))
        if (role is not None and role.kept) or (self._settings.directory / FOLDER).is_dir():
            await self._open_ring(role)
        self._spawn(self._watch())
        self._spawn(self._watch_sockets())
        self._spawn(self._watch_clock())
        if self._pending:
            _LOG.warning("uploading %s to %s", self._describe(), self._brokers)
            self._start_timer()

    async def _open_ring(self, role: BridgeRole | None) -> None:
        self.ring = Ring(self, self._settings, role, self._wall, self._status)
        await self.ring.open()
        if role is not None:
            queries = self._describe_topic, self._end_offsets
            requests = RequestPoller(self.ring, self._status, self._brokers, *queries)
            self._spawn(requests.follow(self._is_verified))

    def upload_window(self, backlog: Backlog) -> None:
        """Upload a backlog of the ring, or continue with its further samples."""
        if self._is_closing:
            return
        if backlog.source not in self._backlogs:
            self._backlogs[backlog.source] = backlog
            self._spawn(self._upload(backlog))
        self._collect()
        self._pending[backlog] = None
        self._start_timer()

    def hurry(self) -> None:
        """Upload the present samples and the next ones without waiting for a batch."""
        self._batches.hurry(self._loop.time())

    def _close_batch(self) -> None:
        self._collect()
        self._batches.send(self._pending)

    def _storage(self, backlog: Backlog) -> SpoolStorage:
        return self.ring if self.ring is not None and backlog.source.is_background else self._disk

    def open(self, stream: Stream) -> None:
        """Upload a stream of `incoming`, after the earlier ones of its topic."""
        self._number += 1
        self._add(backlog := Backlog(self._number, stream))
        stream.on_logged_elsewhere = partial(self._skip_logged_elsewhere, backlog)

    def _skip_logged_elsewhere(self, backlog: Backlog) -> None:
        backlog.acknowledged = backlog.sent = backlog.source.acknowledged
        self._progress_at = self._loop.time()
        if backlog.acknowledged >= backlog.end:
            self._pending.pop(backlog, None)
        self._wake()

    def backlog_of(self, stream: Stream) -> Backlog:
        """Return the backlog of a stream that has been opened."""
        return self._backlogs[stream]

    def logged(self, stream: Stream) -> tuple[int, dict[int, int]]:
        """See `Appender.logged`. The disk does not count, because it may never be uploaded."""
        if (backlog := self._backlogs.get(stream)) is None:
            return stream.acknowledged, {}
        return backlog.acknowledged, {} if stream.router else dict(backlog.last_offsets)

    def supersede(self, stream: Stream, logged: int, reason: Superseded) -> bool:
        """See `Appender.supersede`. The spool still uploads the samples after `logged`."""
        backlog = self._backlogs[stream]
        if logged > backlog.acknowledged:
            if backlog.upload is not None:
                self.fail(backlog.upload, reason)
            backlog.skip_logged(logged)
            if backlog.is_on_disk:
                self._disk.to_update[backlog] = None
        if stream.acknowledged >= stream.ordered:
            self.fail(stream, reason)
        self.unguard(stream)
        if not self._is_closing:
            self._pending[backlog] = None
            self._start_timer()
        return True

    def inherited(self) -> list[Cause]:
        """Return the last samples of earlier processes that are still to be uploaded."""
        return [
            Cause(source.id, source.written, source.topic, max(source.stamp, end_ns(source)))
            for each in self._pending
            if each.is_inherited and (source := each.source).durability.record_causes
        ]

    def inherited_ends(self) -> dict[int, int]:
        """Return, by stream id, the last sample that an earlier process has left on the disk."""
        return {
            stream.id: stream.written for stream, it in self._backlogs.items() if it.is_inherited
        }

    def waiting_patterns(self) -> set[str]:
        """Return the patterns whose writers have samples to upload."""
        shared = (parse_shared(each.source.topic) for each in self._pending)
        return {pattern for pattern, _ in filter(None, shared)}

    def _add(self, backlog: Backlog) -> None:
        source = backlog.source
        key = source.topic, source.durability.kafka_topic or ""
        earlier = [self._newest[key]] if key in self._newest else []
        if parse_shared(source.topic):
            earlier += [each for each in self._newest.values() if each.covers(source)]
        backlog.previous = {each: each.source.ordered for each in earlier}
        self._backlogs[source] = self._newest[key] = backlog
        if self._role is not None:  # only a bridge's streams are known to share one causal past
            self._interleaver.add(source, backlog.acknowledged, is_inherited=backlog.is_inherited)
        self._status.streams.add(source, backlog, self._status.now_ns())
        self._spawn(self._upload(backlog))

    # Writing.

    def admits(self, stream: Stream) -> bool:
        """Return whether a write fits on the disk, or can go straight to the log."""
        if self._disk.has_space(stream):
            return True
        if not self._is_verified.is_set() or self._disk.topic_bytes[stream.topic]:
            return False
        # Without a running upload, its samples would take the space that is left for other topics.
        backlog = self._backlogs.get(stream)
        return backlog is None or backlog.upload is not None or self._disk.is_exhausted

    def refuse(self, stream: Stream, samples: int) -> SpoolFullError:
        """Count a write that does not fit, and return its error."""
        self._refused += samples
        return SpoolFullError(f"{self._warn_full(stream)}; await writer.drain() and retry")

    def _warn_full(self, stream: Stream) -> str:
        reason = self._disk.failure or self._disk.describe_full()
        problem = f"cannot write to {stream.topic!r}: {reason}"
        if stream.topic not in self._warned and self._disk.shortage:
            self._warned.add(stream.topic)
            _LOG.warning("%s", problem)
        return problem

    @property
    def is_crowded(self) -> bool:
        """Whether `drain` would wait."""
        return self.incoming.full or self.incoming.size >= DRAIN_BYTES

    async def drain(self) -> None:
        """Wait until the disk or the log has taken enough of the samples in memory."""
        if not self._is_verified.is_set():
            self._age(self._loop.time())
        await self._until(lambda: not self.is_crowded)

    async def wait_admitted(self, stream: Stream) -> None:
        """Wait until the spool has space for a stream."""

        def fits() -> bool:
            if not (admitted := self.admits(stream)):
                self._warn_full(stream)
            return admitted

        await self._until(fits)

    async def wait_prepared(self, stream: Stream) -> None:
        """Wait until a stream knows its size limit, unless the log is unreachable."""
        await self._until(
            lambda: stream.prepared.is_set() or self._brokers.failing or self._is_blocked(stream)
        )

    async def store(self, streams: Iterable[Stream], timeout_s: float | None) -> None:
        """Wait until the disk or the log has the samples written so far."""
        targets = {stream: stream.written for stream in streams}

        def unstored() -> list[Stream]:
            return [s for s, end in targets.items() if s.acknowledged < end and not s.failure]

        try:
            async with asyncio.timeout(timeout_s):
                while unstored():
                    self._store_all()
                    await self._disk.sync()
                    if unstored():
                        self._close_batch()
                        self._step()
                        await asyncio.sleep(POLL_S if self._is_verified.is_set() else LINGER_S)
        except TimeoutError:
            raise TimeoutError(f"{self.backlog} after {timeout_s} s; still retrying") from None
        raise_failures(targets)

    def _store_all(self) -> None:
        self._collect()
        for stream in self.incoming.active:
            self._disk.to_store[self._backlogs[stream]] = None

    async def flush(self, streams: Iterable[Stream], timeout_s: float | None) -> None:
        """Wait until the log has the samples written so far. Raises `PersistenceError`."""
        streams = list(streams)
        targets = [(each, each.end) for each in map(self._backlogs.get, streams) if each]
        refusals: dict[str, None] = {}
        self._close_batch()

        def done() -> bool:
            while targets:
                backlog, end = targets[-1]
                source = backlog.source
                if not source.prepared.is_set() or backlog.acknowledged < min(end, backlog.end):
                    if not (
                        refusal := self._log.rejection or self._refusals.get(source.kafka_topic)
                    ):
                        return False
                    refusals[refusal] = None
                targets.pop()
            return True

        try:
            async with asyncio.timeout(timeout_s):
                await self._until(lambda: done() or self._is_closing)
        except TimeoutError:
            raise TimeoutError(
                f"after {timeout_s} s, {self._brokers} have not acknowledged {self._describe()}; "
                "still retrying"
            ) from None
        if targets:
            raise ClosedError(f"the participant was closed before it uploaded {self._describe()}")
        self._losses.raise_new(streams)
        if refusals:
            await self.store(streams, timeout_s)
            raise PersistenceError(f"{'. Also, '.join(refusals)}. Keeping {self._describe()}")

    async def flush_all(self, timeout_s: float | None) -> None:
        """Like `flush` for every stream, including the streams of earlier processes."""
        await self.flush([s for s in self._backlogs if not s.failure_raised], timeout_s)

    async def settle(self, timeout_s: float | None) -> None:
        """Wait until all is uploaded, the log is unavailable or refuses, or the timeout expires."""
        self._close_batch()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._until(lambda: all(map(self._can_wait, self._pending)))

    def _can_wait(self, backlog: Backlog) -> bool:
        return backlog.source.is_background or self._is_blocked(backlog.source)

    async def finish(self) -> None:
        """Upload while the log is available. Raises `PersistenceError` if it refuses."""
        await self.settle(None)
        problems = self._log.rejection, *self._refusals.values(), *self._too_slow.values()
        if refusals := [*filter(None, problems)]:
            raise PersistenceError(f"{'. Also, '.join(refusals)}. Keeping {self._describe()}")

    async def close(self, timeout_s: float) -> None:
        """Upload for a while, and store the rest. Raises `PersistenceError` for any loss.

        The spool stays locked until `release`.
        """
        try:
            await self.settle(timeout_s)
        finally:
            self._is_closing = True
            self._is_verified.clear()
            self._store_all()
            for backlog in self._backlogs.values():
                backlog.stop()
                if backlog.is_on_disk:
                    self._storage(backlog).to_update[backlog] = None
            tasks = list(self._preparing)
            self._uplink.watch(self._loop.time())
            self._release_clients()
            try:
                await self._disk.finish()
                if self.ring is not None:
                    await self.ring.finish()
            finally:
                reason = Failure(self._disk.failure or "the participant closed")
                for stream in list(self.incoming.active):
                    self.fail(stream, reason)
                self.warn_of_backlog()
            if tasks:
                await asyncio.wait(tasks, timeout=REQUEST_S)
        self._losses.raise_new([each for each in self._backlogs if not each.failure_raised])

    async def release(self) -> None:
        """Unlock the spool, after `close`."""
        try:
            if self.ring is not None:
                await self.ring.close()
        finally:
            await self._disk.close()

    def warn_of_backlog(self) -> None:
        """Log how many samples this process leaves behind, and where."""
        if samples := self._samples():
            _LOG.warning(
                "%d samples remain in the spool %s; the next process with it uploads them",
                samples,
                self._disk.store.directory,
            )

    # Reporting.

    def status(self) -> SpoolStatus:
        """Return the current state."""
        store = self._disk.store
        problems = [self._log_problem(), *self._refusals.values(), *self._too_slow.values()]
        problems += [self._disk.deletion, self._disk.shortage]
        problems += self.ring.problems if self.ring else []
        problems += self._brokers.certificate_problems()
        failed = sum(
            each.written - each.acknowledged
            for each in self._backlogs
            if each.failure and not isinstance(each.failure, Superseded)
        )
        return SpoolStatus(
            directory=store.directory,
            samples=self._samples(),
            size_bytes=store.used_bytes,
            bytes_max=store.bytes_max,
            refused=self._refused,
            lost=self._losses.count + failed,
            problems=tuple(filter(None, problems)),
            sync_ms=self._settings.sync_ms,
        )

    @property
    def backlog(self) -> str:
        """Describes the samples in memory, for error messages."""
        shortage = self._disk.shortage
        return (
            f"{self.incoming.samples} samples wait for the disk{shortage and f' ({shortage})'} or "
            f"for {self._brokers}"
        )

    @property
    def disk(self) -> Disk:
        """The spool's files."""
        return self._disk

    @property
    def backlog_bytes(self) -> int:
        """See `Appender.backlog_bytes`."""
        in_ring = self.ring.waiting_bytes if self.ring else 0
        return self._disk.stored_bytes + self.incoming.size + in_ring

    @property
    def accepts_log(self) -> bool:
        """Whether the brokers that last responded are the spool's cluster."""
        return self._log.verified_at > 0 and not (self._log.rejection or self._log.outage)

    @property
    def is_cut_off(self) -> bool:
        """See `Appender.is_cut_off`."""
        return bool(self._log.rejection or self._log.outage) or (
            self._is_closing and not self.accepts_log
        )

    def _samples(self) -> int:
        return sum(each.end - each.acknowledged for each in self._backlogs.values())

    def _describe(self) -> str:
        return f"{self._samples()} samples in the spool {self._disk.store.directory}"

    def _log_problem(self) -> str:
        if problem := self._log.rejection or self._log.outage:
            return problem
        waits = self._pending and self._is_verified.is_set()
        progress_at = max(self._progress_at, self._log.verified_at, self._uplink.progress_at)
        if waits and self._loop.time() > progress_at + STALLED_S:
            return f"{self._brokers} have acknowledged nothing for over {STALLED_S:g} s"
        return ""

    def _is_blocked(self, stream: Stream) -> bool:
        is_refused = stream.kafka_topic in self._refusals or stream.id in self._too_slow
        return is_refused or bool(self._log_problem())

    # Moving samples.

    def _tick(self) -> None:
        if self._step():
            pause_s = 0.0
        else:
            pause_s = 5 * POLL_S if self._is_behind and not self._log_problem() else LINGER_S
        self._timer = None
        if self._pending:
            self._timer = self._loop.call_later(pause_s, self._tick)
        elif self._disk.to_update:
            self._disk.wake()

    def _step(self) -> bool:
        if self._is_closing:
            return False
        self._collect()
        self._is_behind = False
        now = self._loop.time()
        batches = self._batches
        spare_bytes = self._disk.spare_bytes
        window = self.window_bytes()
        batches.select(self._pending, now, spare_bytes=spare_bytes, window_bytes=window)
        unacknowledged = self.buffer.samples
        self._poll()
        if self.buffer.samples < unacknowledged:
            self._brokers.recovered()
        more = False
        # Acknowledgements count only once they are known to be from the right cluster.
        if self._log.is_confirmed:
            for backlog in batches.in_transit:
                self._accept(backlog)
            for backlog in batches.due:
                self._feed(backlog)
                self._is_behind |= backlog.can_send
        for backlog in batches.due:
            upload = backlog.upload
            if upload is not None and upload.sizes and upload.producer is not None:
                more |= self._advance(upload)
        for upload, error in self._interleaver.produce(time.monotonic()):
            self._handle_produce_error(upload, error)
        for backlog in list(batches.in_transit):
            batches.update(backlog)
        if now >= self._age_at:
            self._age(now)
        return more

    def _poll(self) -> None:
        super()._poll()
        self._uplink.collect(self._loop.time())

    def _produce(self, stream: Stream) -> bool:
        if stream.produced == stream.ordered or not self._is_verified.is_set():
            return False
        size_class = self._uplink.class_for(stream)
        producer = stream.producer
        config = self._uplink.config_for(stream, size_class)
        if producer.config != config:
            stream.attach(self._producer(producer.limit, producer.client_id, config))
        more = self._uplink.produce(stream, size_class, self._loop.time())
        self._is_behind |= stream.produced < stream.ordered
        return more

    def _collect(self) -> None:
        if not self._pending:
            self._progress_at = self._loop.time()
        for stream in self.incoming.active:
            self._pending[self._backlogs[stream]] = None

    def _age(self, now: float) -> None:
        """Store the samples that have had one interval to be acknowledged."""
        self._age_at = now + 0.9 * LINGER_S  # a timer may fire early
        disk = self._disk
        for stream in list(self.incoming.active):
            backlog = self._backlogs[stream]
            if stream.ending is not None and stream.acknowledged >= stream.ending[0]:
                self.fail(stream, stream.ending[1])
            elif stream.acknowledged < backlog.aged or not self._is_verified.is_set():
                disk.to_store[backlog] = None
            backlog.aged = stream.ordered
        if disk.to_store or disk.to_update:
            disk.wake()

    def _accept(self, backlog: Backlog) -> None:
        if complete := backlog.advance():
            self._interleaver.acknowledge(backlog.source.id, backlog.acknowledged)
            self._progress_at = self._loop.time()
            self._refusals.pop(backlog.source.kafka_topic, None)
            self._too_slow.pop(backlog.source.id, None)
            if backlog.is_on_disk:
                self._storage(backlog).to_update[backlog] = None
            for loss in chain.from_iterable(complete):
                self._losses.add(backlog.source, loss)
        if backlog.acknowledged >= backlog.end:
            self._pending.pop(backlog, None)

    def _feed(self, backlog: Backlog) -> None:
        """Fill a stream's window from memory, or request that from the disk."""
        window = self.window_bytes()
        if not backlog.can_send:
            return
        if backlog.sent < backlog.source.acknowledged:
            pauses = self._pacing.pauses(backlog, self._loop.time())
            if not pauses and backlog.sent_bytes <= window // 2:
                self._storage(backlog).to_load[backlog] = None
                self._storage(backlog).wake()
            return
        if self.ring is not None and self.ring.is_pinning:
            return
        for chunk in backlog.cut(backlog.sent, window - backlog.sent_bytes, window):
            backlog.send(chunk)

    async def _wait_pinned(self) -> None:
        if self.ring is not None:
            await self.ring.wait_pinned()

    def _held(self) -> Iterable[Backlog]:
        return filter(self._batches.holds, map(self._backlogs.__getitem__, self.incoming.active))

    def _offer(self, backlog: Backlog, chunks: list[Chunk]) -> None:
        """Fill a stream's window with samples that go to the disk, to save reading them back."""
        self._pending[backlog] = None
        if not self._is_verified.is_set() or backlog.sent < backlog.source.acknowledged:
            return
        window = self.window_bytes()
        for chunk in chunks:
            if backlog.can_send and backlog.sent < chunk.last and backlog.sent_bytes < window:
                backlog.send(chunk)

    def window_bytes(self) -> int:
        """Return how much of one stream may be in flight."""
        return min(WINDOW_BYTES_MAX, WINDOWS_BYTES_MAX // (len(self._pending) or 1))

    # Starting uploads.

    async def _upload(self, backlog: Backlog) -> None:
        source = backlog.source
        backoff = Backoff(REFUSED_MIN_S, REFUSED_MAX_S)
        while not backlog.is_finished:
            await self._is_verified.wait()
            if await move_out_of_future(source, self._backlogs, self._log_clock):
                self._store_timelines()
            upload = backlog.new_upload(self.buffer)
            upload.needs_authorisation = source.needs_authorisation and not source.prepared.is_set()
            self.streams.append(upload)
            try:
                await self._prepare(upload, None)
                if not upload.failure:
                    source.record_bytes_max = upload.record_bytes_max
                    source.prepared.set()
                    await self._resume(backlog, upload)
            except kafka().KafkaException as failure:
                if is_denied(failure.args[0]):
                    self.fail(upload, Failure(failure.args[0].str()))
                await asyncio.sleep(RETRY_S)
            finally:
                self.streams.remove(upload)
            reason = upload.failure
            if upload.needs_authorisation and reason and reason.kind is AppendDeniedError:
                self.fail(source, reason)
            elif reason and not isinstance(reason, Superseded):
                if self._is_verified.is_set() and reason not in _RESTARTS:
                    self._refusals[source.kafka_topic] = (
                        f"cannot append {source.topic!r} to Kafka topic {source.kafka_topic!r}: "
                        f"{reason}"
                    )
                await asyncio.sleep(backoff.next())
        backlog.previous.clear()
        if isinstance(source.failure, Superseded):
            self._superseded.append(source)
            self._forget_superseded()
        if backlog.is_inherited:
            del self._backlogs[source]
        if source.is_background:
            self._own.discard(source.id)

    def _forget_superseded(self) -> None:
        for stream in list(self._superseded):
            if stream.failure_raised and stream.id not in self._guards:
                self._superseded.remove(stream)
                del self._backlogs[stream]

    def _recreate_topic(self, stream: Stream) -> None:
        self.fail(stream, _DELETED)  # the next upload also records the new topic's id

    async def _resume(self, backlog: Backlog, upload: Stream) -> None:
        """Find where the log ends, and upload from there until the backlog stops."""
        while not backlog.is_next():
            await asyncio.sleep(RETRY_S)
            await self._is_verified.wait()
        name = upload.kafka_topic
        ends = None
        description = await self._describe_topic(name)
        topic_id = str(description.topic_id)
        if not backlog.may_be_in(topic_id):
            partitions = upload.router.partitions if upload.router else 1
            ends = await self._end_offsets(name, range(partitions))
        has_claims = backlog.is_inherited and await self._supports_claims(name)
        logged = await self._searches.logged(
            backlog, topic_id, len(description.partitions), has_claims=has_claims
        )
        await self._is_verified.wait()
        if upload.failure:
            return
        if ends is not None:
            if backlog.topic_id not in ("", topic_id):
                _LOG.warning(
                    "Kafka topic %r was deleted and recreated; it gets only the samples that are "
                    "still in the spool %s",
                    name,
                    self._disk.store.directory,
                )
            backlog.begin_at(upload, topic_id, ends)
        backlog.arrival_limit_ms = self._arrival_limit_ms()
        if backlog.is_on_disk:  # a successor must know where to search
            self._storage(backlog).to_update[backlog] = None
            await self._storage(backlog).sync()
        if backlog.acknowledged >= backlog.end:
            self._refusals.pop(name, None)
        self._interleaver.adopt(upload)
        backlog.start(upload, logged)
        self._pending[backlog] = None
        self._start_timer()
        await backlog.stopped.wait()

    async def _supports_claims(self, name: str) -> bool:
        """Return whether the brokers are Orderwire's, of a release that searches for streams."""
        if self._has_claims is None:
            resource = kafka().admin.ConfigResource("topic", name)
            try:
                config = await self._request(self._admin.describe_configs, resource)
            except kafka().KafkaException as failure:
                if is_denied(failure.args[0]):
                    return False
                raise
            self._has_claims = RETENTION_FROM in config
        return self._has_claims

    async def _end_offsets(self, name: str, partitions: Iterable[int]) -> dict[int, int]:
        def latest(wanted: list[Any], **options: Any) -> Any:
            specs = dict.fromkeys(wanted, kafka().admin.OffsetSpec.latest())
            return self._admin.list_offsets(specs, **options)

        return {
            number: (await self._request(latest, kafka().TopicPartition(name, number))).offset
            for number in partitions
        }

    # Watching the log.

    async def _watch(self) -> None:
        while True:
            waiting_since = self._progress_at if self._pending else None
            await self._log.check(lambda: self._admin, waiting_since)
            self._narrow_searches()
            samples = sum(each.end - each.acknowledged for each in self._pending)
            self._pacing.observe(samples, self._disk.store.used_bytes, is_behind=self._is_behind)
            if not samples:
                self._warned.clear()
                self._losses.warn_again()
            await asyncio.sleep(PROBE_S)

    def _narrow_searches(self) -> None:
        """Keep the range of offsets and time current in which a successor has to search."""
        running = [each for each in self._backlogs.values() if each.upload is not None]
        skip_idle_ranges(running)
        limit_ms = self._arrival_limit_ms()
        for backlog in running:
            if backlog.is_on_disk and backlog.arrival_limit_ms != limit_ms:
                self._storage(backlog).to_update[backlog] = None
            backlog.arrival_limit_ms = limit_ms

    def _arrival_limit_ms(self) -> int:
        origin_ns = self._log_clock.origin_ns or self._wall.origin_ns()
        now_ms = (origin_ns + self._wall.clock.monotonic_ns()) // NS_PER_MS
        return (now_ms // ARRIVAL_MS + 2) * ARRIVAL_MS

    async def _watch_sockets(self) -> None:
        while True:
            now = self._loop.time()
            self._uplink.watch(now)
            for size_class in self._uplink.large:
                for stream, problem in size_class.too_slow(now):
                    if stream.id not in self._too_slow:
                        _LOG.error("%s", problem)
                    self._too_slow[stream.id] = problem
                if size_class.is_overdue(now):  # librdkafka would retry it ahead of all others
                    self._restart_uploads(_TIMED_OUT, [size_class])
            await asyncio.sleep(WATCH_S)

    def _restart_uploads(self, reason: Failure, size_classes: Iterable[SizeClass]) -> None:
        """Discard the producers of the given size classes, with their records in flight.

        A search of the log then looks for those records.
        """
        for size_class in size_classes:
            for upload in size_class.flights:
                self.fail(upload, reason)
            for producer in self._producers:
                if producer.config[MARKER_PROPERTY] == size_class.marker:
                    producer.stopped = True
                    producer.client.purge(blocking=False)
            size_class.disconnect()
        self._poll()

    def _replace_producers(self) -> None:
        self._restart_uploads(_RENEWED, self._uplink.classes)

    async def _watch_clock(self) -> None:
        """Store a correction of the wall clock, which cannot be reconstructed after a reboot."""
        stored_ns = None
        while True:
            if (origin_ns := self._wall.origin_ns()) != stored_ns:
                if stored_ns is not None and self._log.outage:
                    self._restart_uploads(_CLOCK_SET, self._uplink.classes)
                stored_ns = origin_ns
                self._store_timelines()
            await asyncio.sleep(PROBE_S / 4)

    def _store_timelines(self) -> None:
        for backlog in self._backlogs.values():
            if backlog.is_on_disk:
                self._storage(backlog).to_update[backlog] = None
                self._disk.wake()

    def _holds_samples(self, only_inherited: bool) -> bool:
        return any(each.is_inherited or not only_inherited for each in self._pending)

    def _leave_cluster(self) -> None:
        for upload in self.streams:
            self.fail(
                upload, Failure(f"brokers {self._brokers.servers} now belong to another cluster")
            )
        for backlog in self._backlogs.values():
            backlog.stop()
        for producer in self._producers:
            producer.stopped = True
            producer.poll()
        self._stored_schemas.clear()
        self._has_claims = None
