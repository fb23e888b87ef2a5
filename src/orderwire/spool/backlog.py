"""The unacknowledged samples of one stream: in memory, on disk, and on their way to the log.

A stream numbers its samples from 1, and a backlog tracks how far each step has come:

    acknowledged <= sent <= source.ordered <= source.written
    acknowledged <= source.acknowledged

The samples after `source.acknowledged` are only in memory. Those between `acknowledged` and it are
only on disk, and must be loaded before they are sent. The *window* consists of the chunks between
`acknowledged` and `sent`.

When an upload fails or the process dies, the log may have any part of the window. The next upload
therefore starts after `acknowledged` again, and skips what a search of the log has found (see
`searches`). That works only if each sample gets the same partition again, so the partitioner's
state is stored too. A sample that is corrupt or too large is skipped, and `advance` returns it as a
`SpoolLoss` once the rest of its chunk is in the log. This module does no I/O.
"""

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import Mapping, Sequence
from itertools import accumulate, compress
from typing import Literal, NamedTuple, Self

import msgspec
from msgspec.structs import replace

from orderwire.base import Instant
from orderwire.base.patterns import Pattern
from orderwire.records.names import parse_shared
from orderwire.records.records import PARTITION
from orderwire.records.routing import Route, RouterState
from orderwire.spool.record import NumberedSample
from orderwire.spool.samples import CHUNK_BYTES_MAX, CHUNK_SAMPLES_MAX
from orderwire.spool.state import Chunk, FoundStream, StreamState
from orderwire.spool.stream import Buffer, Stream
from orderwire.spool.timeline import Timeline
from orderwire.spool.wall_time import WallTime
from orderwire.trace.log_progress import LogProgress


class SpoolLoss(NamedTuple):
    """Consecutive samples that can never be uploaded."""

    reason: Literal["spool_corrupt", "too_large"]
    sequences: range
    earliest_stamp: int
    latest_stamp: int


class _Sent(msgspec.Struct, gc=False):
    """A chunk in the window, with the state that applies once the log has it."""

    last: int
    records: int
    """How many records the upload has acknowledged once this chunk is in the log."""
    size: int
    routing: RouterState | None
    losses: list[SpoolLoss]
    stamp: int
    """The timestamp of the last intact sample so far."""


class Backlog:
    """Moves samples from the writers' stream, directly or through the disk, to an upload.

    `source` has no producer. It counts a sample as acknowledged once the disk or the log has it.
    `upload` is an ordinary stream with the same id, which is replaced after a failure.
    """

    def __init__(self, number: int, source: Stream) -> None:
        self.number = number
        """Orders a spool's streams by their creation, also across processes."""
        self.source = source
        self.previous: dict[Backlog, int] = {}
        """Earlier streams of the same topics, and their last samples that must go first."""
        self.is_inherited = False
        """Whether no writer has it: an earlier process wrote it, or it comes from the ring."""
        self.may_grow = False
        """Whether it gets further samples although it is inherited, as an open window does."""
        self.is_on_disk = False
        """Whether the disk has its state, or is being given it."""
        self.stored_bytes = 0
        """The size of its unacknowledged samples on disk."""
        self.oldest_stamp = 0
        """The timestamp of the oldest unacknowledged sample on disk, or of the one before it."""
        self.acknowledged = 0
        """Every sample up to this one is in the log or was reported as lost. It never decreases."""
        self.sent = 0
        """The last sample that the running upload was given or has skipped. It returns to
        `acknowledged` when the upload stops."""
        self.aged = 0
        """The last sample that existed at the appender's previous check. If it is still only in
        memory at the next check, the log is too slow and the stream goes to disk."""
        self.upload: Stream | None = None
        """The running upload. While there is none, the window is empty."""
        self.sent_bytes = 0
        """The total size of the chunks in the window."""
        self.loaded_at: float | None = None
        """When `Pacing` last let it load a window, or `None` while it is not paced."""
        self.busy_until = 0.0
        """When `Pacing` last saw that window in flight."""
        self.stopped = asyncio.Event()
        """Set when an upload ends, so that the appender can start the next one."""
        self.offsets: dict[int, int] | None = None
        """By partition, the offset from which the log may have samples after `acknowledged`. `None`
        means that it has none, so that there is nothing to search for."""
        self.last_offsets: dict[int, int] = {}
        """`offsets` as of the last acknowledgement."""
        self.latched_writer: str | None = None
        """Set if it uploads a latched writer's samples from the ring."""
        self.topic_id = ""
        """The id of the Kafka topic to which `offsets` refer. A recreated topic has another one."""
        self.arrival_limit_ms = 0
        """The time after which no sample sent so far is expected to reach the log; 0 if unknown."""
        self._routing: RouterState | None = None
        """The partitioner's state after sample `acknowledged`; `None` without a partitioner."""
        self._window: deque[_Sent] = deque()
        """The chunks that the log has not fully acknowledged, oldest first."""
        self._logged: dict[int, int] = {}
        """Partition → the last sample that an earlier upload has left there."""
        self._unkeyed_logged: int | None = None
        """After corrupt samples, a sample without a key may get another partition than in the
        earlier upload. It is then skipped only up to this number, which all partitions have
        reached."""
        self._is_whole = True
        """Whether one upload has been given every sample, so that its checksum is the stream's."""
        self._produced = self._checksum = 0
        """For the trace: the number of records produced while `_is_whole`, and their checksum."""
        self._traced = (0, 0, 0)
        """The counts that `progress` last reported: written, produced and acknowledged."""

    @classmethod
    def inherited(cls, found: FoundStream, buffer: Buffer, wall: WallTime) -> Self:
        """Continue a stream of an earlier process."""
        state = found.state
        source = _stream_of(state, buffer)
        source.written = source.ordered = source.acknowledged = found.last
        source.stamp = Instant(found.stamp)
        source.timeline = Timeline.resume(state.timeline, wall)
        self = cls(found.number, source)
        self.is_inherited = self.is_on_disk = True
        self.oldest_stamp = found.stamp
        self.acknowledged = self.sent = state.acknowledged
        self.offsets = state.offsets
        self.topic_id = state.topic_id
        self._routing = state.routing
        self.last_offsets = state.offsets or {}
        self.arrival_limit_ms = state.arrival_limit_ms
        return self

    def state(self) -> StreamState:
        """Return the stream's state, as it is to be stored on disk."""
        source = self.source
        return StreamState(
            id=source.id,
            topic=source.topic,
            durability=source.durability,
            source=source.header.source,
            run=source.header.run,
            process=source.header.process,
            schema=source.schema,
            acknowledged=self.acknowledged,
            offsets=self.offsets,
            topic_id=self.topic_id,
            routing=self._routing,
            timeline=source.timeline.state(),
            arrival_limit_ms=self.arrival_limit_ms,
        )

    @property
    def end(self) -> int:
        """The last sample so far that is to be uploaded."""
        return self.source.acknowledged if self.source.failure else self.source.written

    @property
    def unproduced(self) -> int:
        """The number of samples that a producer has yet to be given."""
        queued = 0 if self.upload is None else self.upload.ordered - self.upload.produced
        return max(0, self.end - self.sent) + queued

    @property
    def oldest_stored_ns(self) -> int:
        """`oldest_stamp` as a record time."""
        return self.source.timeline.record_ns(self.acknowledged + 1, self.oldest_stamp)

    @property
    def is_finished(self) -> bool:
        """Whether the log has all samples, and there will be no more."""
        has_ended = (self.is_inherited and not self.may_grow) or bool(self.source.failure)
        return has_ended and self.acknowledged >= self.end

    def covers(self, other: Stream) -> bool:
        """Return whether this stream's pattern includes the topic of a writer of `topic/**`."""
        if self.source.kafka_topic != other.kafka_topic or self.source.schema != other.schema:
            return False
        outer = parse_shared(self.source.topic)
        inner = parse_shared(other.topic)
        if outer is None or inner is None:
            return False
        topic = inner[0].removesuffix("/**")
        return "*" not in topic and Pattern(outer[0]).matches(topic)

    def is_next(self) -> bool:
        """Return whether the log has the samples of earlier streams that must be uploaded first."""
        for previous, last in list(self.previous.items()):
            if not previous.previous and previous.acknowledged >= last:
                del self.previous[previous]
        return not self.previous

    def cut(self, after: int, size: int, chunk_bytes: int) -> list[Chunk]:
        """Return about `size` bytes of the samples in memory that follow a sequence number."""
        chunks = []
        while after < self.source.ordered and size > 0:
            samples, causes, sizes = self.source.unreleased(after, CHUNK_SAMPLES_MAX)
            wanted = min(size, chunk_bytes, CHUNK_BYTES_MAX)
            if sum(sizes) > wanted:
                count = bisect_left(list(accumulate(sizes)), wanted) + 1
                del samples[count:], causes[count:], sizes[count:]
            after += len(sizes)
            size -= sum(sizes)
            chunks.append(Chunk(after, samples, causes, sizes))
        return chunks

    def release(self, last: int) -> None:
        """Free the memory of the samples up to number `last`, which the disk or the log has."""
        if last > self.source.acknowledged:
            if self.source.acknowledged <= self.acknowledged < last:  # the disk had none
                for oldest in self.source.unreleased(self.acknowledged, 1)[0]:
                    self.oldest_stamp = oldest.stamp
            self.source.acknowledged = last
            self.source.release()

    def skip_logged(self, last: int) -> None:
        """End the upload, because another member has appended the samples up to number `last`."""
        self.stop()
        self.acknowledged = self.sent = last
        self.release(last)

    def new_upload(self, buffer: Buffer) -> Stream:
        """Return a stream for `start`, once the appender has prepared it."""
        upload = _stream_of(self.state(), buffer)
        upload.header = self.source.header
        upload.timeline = self.source.timeline
        upload.is_background = self.source.is_background
        return upload

    def may_be_in(self, topic_id: str) -> bool:
        """Return whether unacknowledged samples may have been sent to this Kafka topic."""
        return self.offsets is not None and topic_id == self.topic_id

    def skip_to(self, offsets: Mapping[int, int]) -> None:
        """With nothing in flight, let a later search start at offsets that the log has reached."""
        if self.upload is not None and self.offsets and not (self._window or self._logged):
            self.offsets = {
                partition: max(offset, offsets.get(partition, 0))
                for partition, offset in self.offsets.items()
            }
            self.upload.offsets = dict(self.offsets)

    def begin_at(self, upload: Stream, topic_id: str, ends: dict[int, int]) -> None:
        """Record the end of a Kafka topic that has none of the unacknowledged samples."""
        self.offsets = ends
        self.topic_id = topic_id
        if upload.router is not None:
            routing = self._routing or upload.router.state()
            self._routing = replace(routing, partitions=upload.router.partitions)

    def start(self, upload: Stream, logged: dict[int, int]) -> None:
        """Send from the first unacknowledged sample, except what `logged` shows in the log."""
        assert self.offsets is not None
        self.upload = upload
        self._logged = logged
        upload.offsets = dict(self.offsets)
        self._unkeyed_logged = None
        self.stopped.clear()

    def stop(self) -> None:
        """End the upload."""
        if self.upload is not None:
            if not (self._window or self._logged):
                self.offsets = None
            self._update_checksum()
            self.upload = None
            self._is_whole = False
        self.sent = self.acknowledged
        self.sent_bytes = 0
        self._window.clear()
        self.stopped.set()

    @property
    def _latest_routing(self) -> RouterState | None:
        return self._window[-1].routing if self._window else self._routing

    @property
    def _has_new_partitions(self) -> bool:
        """Whether the Kafka topic has partitions that the stored routing does not use yet.

        Routes must be reproducible after a crash, so only a new upload may use them.
        """
        if self._routing is None or self._logged or not (self.upload and self.upload.router):
            return False
        return self.upload.router.partitions > self._routing.partitions

    @property
    def can_send(self) -> bool:
        """Whether samples wait for a running upload."""
        running = self.upload is not None and not self.upload.failure
        return running and self.sent < self.source.ordered and not self._has_new_partitions

    def send(self, chunk: Chunk) -> None:
        """Give the next chunk to the upload. Its first samples may have been sent already."""
        upload = self.upload
        assert upload is not None
        first = max(0, len(chunk.samples) - (chunk.last - self.sent))
        samples = chunk.samples[first:]
        causes = chunk.causes[first:]
        sizes = chunk.sizes[first:]
        stamp = self._window[-1].stamp if self._window else self.oldest_stamp
        losses = self._corrupt_before(chunk.last - len(samples) + 1, stamp, samples)
        if samples:
            stamp = samples[-1].stamp
        routes: list[Route] = []
        routing = self._latest_routing
        router = upload.router
        if routing is not None and router is not None:
            available = router.partitions
            router.restore(routing)
            routes = [
                router.route(kept.envelope.key, size, kept.stamp, each, self.acknowledged)
                for kept, each, size in zip(samples, causes, sizes, strict=True)
            ]
            routing = router.state()
            router.partitions = available
        if self._logged or max(sizes, default=0) > upload.record_bytes_max:
            wanted = []
            for at, (kept, size) in enumerate(zip(samples, sizes, strict=True)):
                partition = routes[at].partition if routes else PARTITION
                logged = self._logged.get(partition, 0)
                if kept.envelope.key is None and self._unkeyed_logged is not None:
                    logged = min(logged, self._unkeyed_logged)
                is_new = kept.sequence > logged
                if is_new and size > upload.record_bytes_max:
                    sequences = range(kept.sequence, kept.sequence + 1)
                    losses.append(SpoolLoss("too_large", sequences, kept.stamp, kept.stamp))
                wanted.append(is_new and size <= upload.record_bytes_max)
            samples = list(compress(samples, wanted))
            causes = list(compress(causes, wanted))
            sizes = list(compress(sizes, wanted))
            routes = list(compress(routes, wanted))
        self._is_whole &= not losses
        upload.extend(samples, causes, sizes, routes)
        self.sent = chunk.last
        size = sum(sizes)
        self.sent_bytes += size
        self._window.append(_Sent(chunk.last, upload.written, size, routing, losses, stamp))

    def _corrupt_before(
        self, sequence: int, stamp: int, intact: Sequence[NumberedSample]
    ) -> list[SpoolLoss]:
        """Return the loss of the corrupt samples between the last one sent and `sequence`.

        `stamp` is that of the last sample sent.
        """
        count = sequence - self.sent - 1
        if count and self._logged:
            count = self._skip_gap(count)
        if count <= 0:
            return []
        latest_stamp = intact[0].stamp if intact else self.source.stamp
        return [SpoolLoss("spool_corrupt", range(sequence - count, sequence), stamp, latest_stamp)]

    def _skip_gap(self, corrupt: int) -> int:
        """Return how many of the next samples, which are corrupt, the log may not have."""
        partitions = self.offsets or [PARTITION]
        complete = min(self._logged.get(partition, 0) for partition in partitions)
        self._unkeyed_logged = complete
        return min(corrupt, max(0, self.sent + corrupt - complete))

    def advance(self) -> list[list[SpoolLoss]]:
        """Accept the upload's acknowledgements; return one entry per chunk that is complete."""
        if (upload := self.upload) is None:
            return []
        complete = []
        while self._window and self._window[0].records <= upload.acknowledged:
            sent = self._window.popleft()
            self.acknowledged = sent.last
            self._routing = sent.routing
            self.oldest_stamp = sent.stamp
            self.sent_bytes -= sent.size
            complete.append(sent.losses)
        if complete:
            self.offsets = self.last_offsets = dict(upload.offsets or {})
            self.release(self.acknowledged)
        if self._logged and self.acknowledged >= max(self._logged.values()):
            self._logged = {}
        if upload.failure or self.is_finished or (self._has_new_partitions and not self._window):
            self.stop()
        return complete

    def progress(self, unclaimed: int) -> LogProgress | None:
        """As `Stream.progress`."""
        self._update_checksum()
        source = self.source
        before = self._traced
        counts = source.written, self._produced, self.acknowledged
        self._traced = counts
        if counts == before:
            return None
        return LogProgress(
            version=1,
            stream=source.id,
            kafka_topic=source.kafka_topic,
            written=source.written,
            produced=self._produced,
            acknowledged=self.acknowledged,
            checksum=self._checksum,
            unclaimed=unclaimed,
        )

    def _update_checksum(self) -> None:
        if self._is_whole and self.upload and (sent := self.upload.progress(0)):
            self._produced = sent.produced
            self._checksum = sent.checksum


def _stream_of(state: StreamState, buffer: Buffer) -> Stream:
    stream = Stream(state.topic, state.durability, state.source, state.schema, buffer)
    stream.id = stream.header.stream = state.id
    stream.header.run = state.run
    stream.header.process = state.process
    return stream
