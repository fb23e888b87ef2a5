"""Compacts one log, in short steps that alternate between the log's thread and a worker.

A run takes the closed segments below the last stable offset. The log must first be synced up to the
high watermark, or a power failure could lose a record whose predecessors are already gone.

A *pass* maps the keys of uncompacted records to their last offsets until the map is full. It then
rewrites all segments up to that point, oldest first, and merges neighbours up to `segment.bytes`.
Further passes cover the rest.

The output is synced under the name `compacting`, and replaces its input in a swap (see
`compaction_state`). A crash, a truncation or a full disk before the swap discards only that output.
Fetches in flight keep reading the old files.
"""

from collections.abc import Callable, Generator, Iterator
from functools import partial

from orderwire.broker.compaction.rewriting import (
    CompactionPass,
    SegmentWriter,
    Work,
    discard_output,
    output_segment,
    read_chunks,
    swap_steps,
)
from orderwire.broker.log import PartitionLog
from orderwire.broker.log.arrival import store_arrival
from orderwire.broker.log.cutting import keep_producers
from orderwire.broker.log.epochs import EpochHistory
from orderwire.broker.log.model import UNLIMITED
from orderwire.broker.log.segment import Segment

KEYS_MAX = 12_000_000
"""The default size of the offset map."""
_GROUP_SEGMENTS_MAX = 256
_EXPIRY_STEPS = 16
"""Passes within this fraction of `delete.retention.ms` share one expiry time."""


class Compaction:
    """One run of the cleaner over one log: as many passes as the size of the map requires."""

    def __init__(
        self,
        log: PartitionLog,
        high_watermark: int,
        now_ms: int,
        *,
        keys_max: int = KEYS_MAX,
        spare_bytes: Callable[[], int] = lambda: UNLIMITED,
    ) -> None:
        """Plan the run. It may start once the log is synced up to `high_watermark`."""
        self.high_watermark = high_watermark
        self.passes = self.read_bytes = self.removed_bytes = 0
        self.is_between_passes = False
        """It holds no map and no unfinished output, so it may wait for other logs."""
        self._log = log
        self._cuts = log.cuts
        """The log's number of truncations when the run was planned. Another one invalidates it."""
        self._now_ms = now_ms
        self._keys_max = keys_max
        self._spare_bytes = spare_bytes
        """Returns the disk space that the next output segment may use."""
        self._limit, dirty = self._plan()
        self.is_due = dirty or self._expired() > 0 or log.compaction.state.swap is not None
        self._steps = self._run()

    def _plan(self) -> tuple[int, bool]:
        """Return the end of the compactable segments, and whether enough of them is dirty."""
        log, now_ms = self._log, self._now_ms
        config, cleaned = log.config, log.compaction.state.cleaned
        stable = log.last_stable_offset(self.high_watermark)
        log.roll_if_older(now_ms - config.max_compaction_lag_ms)
        limit = total = dirty = 0
        overdue = False
        for segment in log.closed_segments:
            if segment.next_offset > cleaned:
                age_ms = segment.age_ms(now_ms, config)
                young = config.min_compaction_lag_ms > max(age_ms, 0)
                if young or segment.next_offset > stable:
                    break
                dirty += segment.size
                overdue |= now_ms - segment.began_ms >= config.max_compaction_lag_ms
            total += segment.size
            limit = segment.next_offset
        return limit, overdue or dirty > total * config.min_cleanable_dirty_ratio

    def _expired(self) -> int:
        """Return the end of the last recorded pass that is `delete.retention.ms` old, or 0."""
        config, now_ms = self._log.config, self._now_ms
        expired = (
            end
            for time_ms, end in self._log.compaction.state.passes
            if config.retention_clock.elapsed_ms(time_ms, now_ms) >= config.delete_retention_ms
        )
        return max(expired, default=0)

    @property
    def is_valid(self) -> bool:
        """False once the log is truncated, closed or no longer to be compacted."""
        log = self._log
        wanted = log.config.compacts or log.compaction.state.swap is not None
        return wanted and log.is_usable and log.cuts == self._cuts

    def step(self, now_ms: int) -> Work | None:
        """Return the next work, or None at the end. The previous work must have succeeded.

        Raises StorageError.
        """
        self._now_ms = now_ms
        return next(self._steps, None) if self.is_valid else None

    def close(self) -> None:
        """Delete unfinished output. No work may be running. Raises StorageError."""
        self._steps.close()
        discard_output(self._log)

    def _run(self) -> Generator[Work, None, None]:
        log, file = self._log, self._log.compaction
        yield from swap_steps(log)
        while True:
            expired = max(file.state.expired, self._expired())
            current = CompactionPass(log, self._limit, self._keys_max, expired)
            while not current.full and (segments := self._segments(current.end, self._limit)):
                yield from self._read(segments[0], current.map, until=current)
            # Ascending, so that a tombstone never disappears before the values that it deletes.
            at = 0
            while segments := self._segments(at, current.end):
                group = self._group(segments)
                del segments
                purge_markers = False
                if group[0].base_offset < max(expired, file.state.purged):
                    purge_markers = yield from self._keep_snapshot(group)
                end = group[-1].next_offset
                if (yield from self._rewrite(group, current, purge_markers=purge_markers)):
                    at = end
            self._record(current, expired)
            yield file.save
            self.passes += 1
            if not current.full:
                return
            del current
            self.is_between_passes = True
            yield file.save
            self.is_between_passes = False

    def _segments(self, start: int, end: int) -> list[Segment]:
        """Return the compactable segments that overlap these offsets."""
        return [
            each
            for each in self._log.closed_segments
            if start < each.next_offset <= self._limit and each.base_offset < end
        ]

    def _group(self, segments: list[Segment]) -> list[Segment]:
        """Choose the leading segments that become one."""
        config = self._log.config
        # Retention deletes whole segments, so merging must not keep old records alive for long.
        span_ms = UNLIMITED if config.retention_ms < 0 else config.retention_ms // 4
        first = segments[0]
        group, size = [first], first.size
        for segment in segments[1:_GROUP_SEGMENTS_MAX]:
            size += segment.size
            if size > config.segment_bytes or segment.began_ms - first.began_ms > span_ms:
                break
            group.append(segment)
        return group

    def _read(
        self, segment: Segment, use: Callable[[bytes], None], until: CompactionPass | None = None
    ) -> Iterator[Work]:
        """Pass a segment to `use` in chunks, stopping early when the map of `until` is full."""
        chunks = read_chunks(segment, EpochHistory(self._log.epochs.entries))
        more = True

        def work() -> None:
            nonlocal more
            chunk = next(chunks, b"")
            self.read_bytes += len(chunk)
            use(chunk)
            more = bool(chunk) and not (until and until.full)

        while more:
            yield work

    def _keep_snapshot(self, group: list[Segment]) -> Generator[Work, None, bool]:
        """Shorten a group until a durable producer snapshot follows it; return whether one does.

        Without a marker, only the next snapshot shows recovery that its transaction ended, and
        merging deletes the snapshots inside the group.
        """
        kept = False

        def work() -> None:
            nonlocal kept
            kept = keep_producers(self._log.storage, group[-1].next_offset)

        yield work
        while not kept and len(group) > 1:
            group.pop()
            yield work
        return kept

    def _rewrite(
        self, group: list[Segment], current: CompactionPass, *, purge_markers: bool
    ) -> Generator[Work, None, bool]:
        """Replace a group of segments. Return False if retention took a part of it meanwhile."""
        log, storage = self._log, self._log.storage
        end = group[-1].next_offset
        new = output_segment(log, group)
        writer = SegmentWriter(new, log.config.index_interval_bytes, self._spare_bytes())

        def finish() -> None:
            writer.close_gap()
            writer.flush()
            assert new.next_offset == end
            store_arrival(new, log.config)
            new.file.sync()
            storage.sync_directory()

        changes = current.changes
        for segment in group:
            copy = partial(current.copy, writer=writer, purge_markers=purge_markers)
            yield from self._read(segment, copy)
        if len(group) == 1 and current.changes == changes:
            return True
        yield finish
        if not log.begin_swap(group, new, mapped=current.end, purged=current.purged):
            return False
        self.removed_bytes += sum(each.size for each in group) - new.size
        del segment
        yield from swap_steps(log)
        yield group.clear  # closing a deleted file frees its blocks, which takes time
        return True

    def _record(self, current: CompactionPass, expired: int) -> None:
        """Advance the cleaned offset, and start the clock of the tombstones that were kept."""
        file, now_ms = self._log.compaction, self._now_ms
        passes = [each for each in file.state.passes if each[1] > expired]
        if current.last_expiring >= (passes[-1][1] if passes else expired):
            step_ms = max(self._log.config.delete_retention_ms // _EXPIRY_STEPS, 1)
            if passes and passes[-1][0] // step_ms == now_ms // step_ms:
                passes.pop()
            passes.append((now_ms, current.end))
        file.update(cleaned=current.end, passes=tuple(passes), expired=expired)
