"""The event loop's side of a ring: it queues samples and windows, and starts their uploads."""

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Callable
from copy import copy
from typing import Protocol

from msgspec.structs import asdict, replace

from orderwire.base import BufferFullError, Instant, LocalProtocolError, MessageTooLargeError
from orderwire.base.caches import remember
from orderwire.records.durability import Persistent, SpoolSettings
from orderwire.records.records import RESERVED_HEADERS, encode_header
from orderwire.records.samples import Envelope
from orderwire.records.schemas import Schema
from orderwire.records.status.records import Drop
from orderwire.spool.backlog import Backlog
from orderwire.spool.ring.files import KeptState
from orderwire.spool.ring.ledger import (
    RequestPosition,
    TransferProgress,
    Window,
    offset_ns,
)
from orderwire.spool.ring.store import Moment, RefusedSamples, RingEntry, RingStore, RingView
from orderwire.spool.ring.windows import new_id
from orderwire.spool.status.run import BridgeRole, RunStatus
from orderwire.spool.storage import SpoolStorage
from orderwire.spool.stream import Buffer, Stream
from orderwire.spool.timeline import Timeline
from orderwire.spool.wall_time import WallTime

_LOG = logging.getLogger(__name__)

FOLDER = "ring"
"""Within the spool's directory."""
CHECKPOINT_S = 1.0
"""Interval at which open windows grow and progress is stored. A new window does not wait."""
PIN_S = 1.0
"""How long the spool's samples wait at most until a new window is on disk."""
UNSTORED_BYTES = 4 << 20
"""With more in memory, samples do not wait for the sync interval."""
BUFFER_BYTES_MAX = 128 << 20
WINDOWS_MAX = 256
TRANSFERS_MAX = 16_384
"""The size of the queue of unfinished work. Beyond it, requests wait."""
PREPARING_MAX = 64
"""Uploads that wait for their Kafka topic, each of which polls the appender. With more, only one
starts per checkpoint."""
LATCHED_WRITERS_MAX = 256
"""Per topic. With more, the next sample of the least recently active one starts a new stream."""
SESSION = new_id()
"""Identifies this process. A bridge that joins again gets no latched sample a second time."""
_FRAMING_BYTES = 256
_HEADER_FRAMING_BYTES = 10


class Uploader(Protocol):
    """What a ring needs from the spool's appender."""

    incoming: Buffer

    def window_bytes(self) -> int:
        """Return how much of one backlog may be in flight."""

    def upload_window(self, backlog: Backlog) -> None:
        """Upload a backlog, or continue with its further samples."""

    def hurry(self) -> None:
        """Upload the present samples and the next ones without waiting for a batch."""


class KeptTopic:
    """A topic with one schema, as `Ring.write` takes it."""

    def __init__(self, name: str, stream: Stream) -> None:
        """`stream` has the names and settings for its uploads."""
        self.template = KeptState(name=name, **asdict(Backlog(number=0, source=stream).state()))
        self.group_origin_ns: int | None = None
        """That of the template's timeline. A step of the group time starts a new stream."""
        self.stamp = 0
        """That of its last sample. The next one gets a higher stamp."""
        self._overhead = _FRAMING_BYTES + len(encode_header(stream.header) + stream.schema_header)
        self._writers: dict[str, KeptTopic] = {}
        """By latched writer; see `of_latched`. The least recently used is first."""

    def of_latched(self, writer: str) -> "KeptTopic":
        """Return the topic for one latched writer's samples, which get a stream of their own."""
        if (own := self._writers.get(writer)) is None:
            own = copy(self)
            own.template = replace(self.template, latched_writer=writer, session=SESSION)
            own.group_origin_ns = None
            own._writers = {}
        remember(self._writers, writer, own, LATCHED_WRITERS_MAX)
        return own

    def record_bytes(self, envelope: Envelope) -> int:
        """Return the most that a sample's record can take. Raises if the log would refuse it."""
        size = self._overhead + len(envelope.data) + len(envelope.key or b"")
        for name, value in (envelope.headers or {}).items():
            if name in RESERVED_HEADERS or "\0" in name:
                raise LocalProtocolError(f"the header name {name!r} is reserved or contains NUL")
            size += len(name.encode()) + len(value) + _HEADER_FRAMING_BYTES
        if size > (limit := self.template.durability.record_bytes_max):
            raise MessageTooLargeError(f"a record may have {limit} bytes; raise --record-mib")
        return size


class Ring(SpoolStorage):
    """Queues kept samples and windows, and passes them to a `RingStore` in rounds.

    Each round stores the queued samples. Some rounds end with a checkpoint.

    Checkpoints lead each transfer through these states:

    1. *Stored* (`_backlogs`): the ledger on disk has it, and it waits for its topic's earlier ones.
    2. *Started* (`_started`): the appender uploads it.
    3. *Finished* (`_end_serials`), unless it grows again. It is forgotten once the log has a status
       with its end.
    """

    def __init__(
        self,
        appender: Uploader,
        spool: SpoolSettings,
        role: BridgeRole | None,
        wall: WallTime,
        status: RunStatus,
    ) -> None:
        """Create the ring of a spool.

        Without kept topics in `role`, it only uploads from what earlier runs have kept.
        """
        super().__init__(appender.window_bytes)
        bytes_max = role.ring_bytes if role else 0
        self.patterns = role.kept if role else ()
        self._store = RingStore(spool.directory / FOLDER, bytes_max, self.patterns)
        self._appender = appender
        self._wall = wall
        self._status = status
        self._sync_s = spool.sync_ms / 1_000
        self._clock = Timeline.begin(wall)
        self.position = self._given_position = RequestPosition()
        """After the last request in `add_window`."""
        self.on_loss: Callable[[Drop], None] = lambda _: None
        """Called for each loss that the ring has put into the status."""
        self.on_checkpoint: Callable[[bool], None] = lambda _: None
        """Called after each checkpoint, with whether the ring is closing."""
        self._pinned = asyncio.Event()
        """Clear while an urgent window waits for the disk."""
        self._pinned.set()
        self._pin_timer: asyncio.TimerHandle | None = None
        self.unstored = 0
        """The number of samples that are queued or being stored."""
        self.waiting_bytes = 0
        """The size of the stored samples that wait for their upload."""
        self.is_busy = False
        """Whether the unfinished windows or transfers have reached their limit."""
        self.load = 0.0
        """The share of the ring or of its queue, whichever is higher, that waits for an upload."""
        self.unfinished: set[int] = set()
        """The ids of the windows that are open or wait for their upload."""
        self._entries: list[RingEntry] = []
        self._unstored_bytes = 0
        self._windows: dict[int, Window] = {}
        """By id, the new or extended windows for the next round."""
        self._writers_revision = 0
        """The `WriterTable.revision` that the store has been given."""
        self._backlogs: dict[int, Backlog] = {}
        self._started: set[int] = set()
        self._end_serials: dict[int, int] = {}
        """By finished upload, the serial number of the first heartbeat that has its end."""
        self._problems: dict[str, str] = {}
        """By step, its last error; empty once the step has succeeded."""
        self._losses_serial = 0
        """The serial number of the first heartbeat that has all reported losses, or 0."""
        self._store_at = 0.0
        """The event-loop time at which queued samples are next stored."""
        self._checkpoint_at = 0.0
        self._load_at = 0.0
        """When reads may resume after an error."""
        self._task: asyncio.Task[None] | None = None
        self._is_closing = False

    async def open(self) -> None:
        """Open the ring's files, and start the rounds.

        Raises OSError. Call `close` in either case.
        """
        now = self.now()
        try:
            position = await self.call(
                self._store.open, now.stamp + offset_ns(now.timeline), SESSION
            )
        except OSError as error:
            raise OSError(self._store.describe_error(error)) from None
        self.position = self._given_position = position
        await self._round()
        self._task = self._loop.create_task(self._run())

    async def finish(self) -> None:
        """Store the queued samples and windows, and stop the rounds."""
        self._is_closing = True
        self.wake()
        if self._task is not None:
            await self._task

    async def close(self) -> None:
        """Release the files, after `finish` and the run's last status."""
        try:
            if self._task is not None and (self._losses_serial or self._end_serials):
                await self._checkpoint(self.now())
        finally:
            closing = self.call(self._store.close)
            self._worker.close()
            await asyncio.shield(closing)

    @property
    def problems(self) -> list[str]:
        """Why samples cannot be kept, or windows cannot be stored or read."""
        return list(dict.fromkeys(filter(None, self._problems.values())))

    def now(self) -> Moment:
        """Return the present timeline, the group time, and how long the ring has been open."""
        wall = self._wall
        timeline = replace(self._clock.state(), group_origins=((1, wall.group_origin_ns),))
        return Moment(timeline, wall.clock.now(), wall.clock.monotonic_ns() - wall.opened_ns)

    def topic(
        self,
        name: str,
        stream_name: str,
        source: str,
        durability: Persistent,
        schema: Schema | None,
    ) -> KeptTopic:
        """Return the `KeptTopic` that `write` takes for a topic. Raises `LocalProtocolError`."""
        durability = replace(durability, record_causes=False)
        return KeptTopic(
            name, Stream(stream_name, durability, source, schema, self._appender.incoming)
        )

    def write(self, topic: KeptTopic, envelope: Envelope) -> None:
        """Queue a sample. Raises `BufferFullError`, or another `LocalProtocolError` for good."""
        size = topic.record_bytes(envelope)
        if self._unstored_bytes >= BUFFER_BYTES_MAX:
            raise BufferFullError(f"the disk of the ring {self._store.directory} is too slow")
        if topic.group_origin_ns != self._wall.group_origin_ns:
            topic.group_origin_ns = self._wall.group_origin_ns
            topic.stamp = 0
            topic.template = replace(topic.template, id=new_id(), timeline=self.now().timeline)
        topic.stamp = max(topic.stamp + 1, self._wall.clock.now())
        self._entries.append(RingEntry(topic.template, envelope, Instant(topic.stamp), size))
        self.unstored += 1
        self._unstored_bytes += size
        if len(self._entries) == 1 or self._unstored_bytes >= UNSTORED_BYTES:
            self.wake()

    def add_window(self, window: Window, *, is_urgent: bool) -> None:
        """Queue a new window, or the later end of a known one."""
        self._windows[window.id] = replace(window)
        self.unfinished.add(window.id)
        self._appender.hurry()
        if is_urgent:
            self._checkpoint_at = 0.0
            self.wake()
            if self._pin_timer is not None:
                self._pin_timer.cancel()
            self._pin_timer = self._loop.call_later(PIN_S, self._pinned.set)
            self._pinned.clear()

    @property
    def is_pinning(self) -> bool:
        """Whether new samples must stay in memory, because an urgent window is not on disk yet.

        That way, no stored trigger lacks its window after a power cut.
        """
        return not self._pinned.is_set()

    async def wait_pinned(self) -> None:
        """Wait while `is_pinning` is true."""
        while self.is_pinning:
            await self._pinned.wait()

    def report(self, loss: Drop) -> None:
        """Put a loss with record times into the status."""
        start_ns, end_ns = map(self._status.monotonic_ns, (loss.start_ns, loss.end_ns))
        self._status.drops.add(replace(loss, start_ns=start_ns, end_ns=end_ns))
        self.on_loss(loss)

    async def flush(self) -> None:
        """Wait until the samples and windows so far are stored, or reported."""
        await super().sync()

    async def sync(self) -> None:
        """Like `flush`, but also wait until the progress of the uploads is stored."""
        self._checkpoint_at = 0.0
        await super().sync()

    async def _run(self) -> None:
        is_last = False
        while not is_last:
            await self._pause(self._due_at() - self._loop.time())
            self._wanted.clear()
            is_last = self._is_closing
            if self._loop.time() >= self._due_at():
                finished = self._next_round
                self._next_round = asyncio.Event()
                await self._round()
                finished.set()
            if self.to_load and not is_last and self._loop.time() >= self._load_at:
                try:
                    await self._load(self._store.load)
                    self._set_problem("load", "")
                except Exception as error:
                    self._set_problem("load", self._store.describe_error(error))
                    self._load_at = self._loop.time() + CHECKPOINT_S
        self._next_round.set()

    def _due_at(self) -> float:
        if self._is_awaited or self._is_closing or self._unstored_bytes >= UNSTORED_BYTES:
            return 0.0
        return min(self._checkpoint_at, self._store_at if self._entries else math.inf)

    async def _round(self) -> None:
        began = self._loop.time()
        now = self.now()
        entries = self._entries
        windows = list(self._windows.values())
        pin_timer = self._pin_timer
        self._entries = []
        self._windows = {}
        self._is_awaited = False
        if has_checkpoint := bool(windows) or self._is_closing or began >= self._checkpoint_at:
            self._checkpoint_at = began + CHECKPOINT_S
        if windows or self.position != self._given_position:
            self._given_position = self.position
            await self.call(self._store.add_windows, windows, self.position)
        if (writers := self._status.writers).revision != self._writers_revision:
            self._writers_revision = writers.revision
            by_ns = -self._status.monotonic_ns(0)
            await self.call(self._store.set_writers, [it.shifted(by_ns) for it in writers.latest()])
        if entries:
            self._store_at = began + self._sync_s
            await self._append(entries, now)
        if has_checkpoint:
            await self._checkpoint(now)
            if self._pin_timer is pin_timer:  # no urgent window is newer than this round
                self._pinned.set()
            if windows:  # their triggers have waited for this
                self._appender.hurry()
            self.on_checkpoint(self._is_closing)

    async def _append(self, entries: list[RingEntry], now: Moment) -> None:
        try:
            refused: list[RefusedSamples] = await self.call(self._store.append, entries, now)
        except Exception as error:  # a bug must not end the task unnoticed
            refused = [RefusedSamples(entries, "ring_failed", self._store.describe_error(error))]
        self.unstored -= len(entries)
        self._unstored_bytes -= sum(each.record_bytes for each in entries)
        self._set_problem("append", refused[-1].problem if refused else "")
        times_ns = defaultdict(list)
        by_ns = offset_ns(now.timeline)
        for batch, reason, _ in refused:
            for entry in batch:
                times_ns[entry.template.name, reason].append(entry.stamp + by_ns)
        for (name, reason), own in times_ns.items():
            self.report(Drop(name, reason, min(own), max(own), len(own)))

    async def _checkpoint(self, now: Moment) -> None:
        updated = self.to_update
        self.to_update = {}
        progress = {each.source.id: _progress_of(each) for each in updated}
        logged = self._status.logged_serial
        is_logged = logged >= self._losses_serial
        unlisted = frozenset(
            each for each in self._backlogs if self._end_serials.get(each, math.inf) > logged
        )
        try:
            view: RingView = await self.call(
                self._store.checkpoint,
                now,
                progress,
                has_logged_losses=is_logged,
                unlisted=unlisted,
            )
        except Exception as error:
            self._set_problem("checkpoint", self._store.describe_error(error))
            self.to_update |= updated
            return
        self._set_problem("checkpoint", "")
        for loss in view.losses:
            self._losses_serial = self._status.next_serial
            self.report(loss)
        self._status.set_ring(view.ring, view.kept, view.windows)
        self.unfinished = {each.id for each in view.windows if each.is_open or each.waiting}
        self.unfinished.update(self._windows)
        queue_share = max(len(self.unfinished) / WINDOWS_MAX, len(view.uploads) / TRANSFERS_MAX)
        self.is_busy = queue_share >= 1
        self.load = max(queue_share, view.pinned_share)
        self.waiting_bytes = view.waiting_bytes
        self._update_backlogs(view)
        if not self._is_closing:
            self._start_uploads()

    def _update_backlogs(self, view: RingView) -> None:
        for transfer_id in self._backlogs.keys() - view.uploads.keys():
            finished = self._backlogs.pop(transfer_id)
            finished.may_grow = False
            finished.stop()
            self._started.discard(transfer_id)
            self._end_serials.pop(transfer_id, None)
        for transfer_id, (found, start, may_grow) in view.uploads.items():
            if (backlog := self._backlogs.get(transfer_id)) is None:
                backlog = Backlog.inherited(found, self._appender.incoming, self._wall)
                backlog.oldest_stamp = start
                backlog.source.is_background = True
                assert isinstance(found.state, KeptState)
                backlog.latched_writer = found.state.latched_writer
                start_ns = self._status.monotonic_ns(backlog.oldest_stored_ns)
                self._status.streams.add(backlog.source, backlog, start_ns)
                self._backlogs[transfer_id] = backlog
            source = backlog.source
            source.written = source.ordered = source.acknowledged = found.last
            source.stamp = Instant(found.stamp)
            backlog.may_grow = may_grow
            if backlog.is_finished:
                backlog.stop()
                self._end_serials.setdefault(transfer_id, self._status.next_serial)
            else:
                self._end_serials.pop(transfer_id, None)

    def _start_uploads(self) -> None:
        """Upload each topic's windows in turn, so that the first is whole as early as possible."""
        preparing = sum(not self._backlogs[it].source.prepared.is_set() for it in self._started)
        limit = len(self._started) + max(1, PREPARING_MAX - preparing)
        busy = set()
        for transfer_id, backlog in self._backlogs.items():
            queue = backlog.source.topic, backlog.source.schema, backlog.latched_writer
            is_next = queue not in busy and len(self._started) < limit
            if (is_next or transfer_id in self._started) and backlog.acknowledged < backlog.end:
                busy.add(queue)
                self._started.add(transfer_id)
                self._appender.upload_window(backlog)

    def _set_problem(self, step: str, text: str) -> None:
        if text and text not in self._problems.values():
            _LOG.error("%s", text)
        self._problems[step] = text


def _progress_of(backlog: Backlog) -> TransferProgress:
    state = backlog.state()
    return TransferProgress(*(getattr(state, name) for name in TransferProgress.__struct_fields__))
