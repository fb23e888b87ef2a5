"""Readers that replay the log, continue live, and fill every gap from the log."""

import asyncio
import logging
from collections.abc import Callable, Sequence, Set
from typing import Any

from msgspec.structs import force_setattr, replace

from orderwire.base import (
    ClosedError,
    ForeignRecordError,
    MissingSamplesError,
    PersistenceError,
    ReaderStoppedError,
    UnknownOrderError,
)
from orderwire.base.errors import TopicRecreatedError
from orderwire.base.patterns import Pattern
from orderwire.messaging.control import PERSISTENT
from orderwire.messaging.persistent.meta import decode_meta, decode_run
from orderwire.messaging.persistent.runs import add_to_journal
from orderwire.messaging.persistent.tail import Tail
from orderwire.messaging.reader import Reader
from orderwire.messaging.samples import JournalCursor, MemberChange, Sample
from orderwire.messaging.subscriber.callbacks import placeholder
from orderwire.messaging.topic_domain import TopicDomain
from orderwire.records.entries import Entry, ReaderCheckpoint
from orderwire.records.merge import ENTRY_BYTES, Merge
from orderwire.records.one_history import NO_STREAM, Stop
from orderwire.records.total_merge import MergeHole
from orderwire.records.unread import Unread

_LOG = logging.getLogger(__name__)

POLL_MIN_S = 0.001
POLL_MAX_S = 0.02
"""Interval at which a reader that is up to date examines the log."""
WAITING_S = 1.0
"""Interval of the check for live samples that wait for the log."""
PAGE_S = 10.0
"""A token's offsets are at most about this much older than its sample's release."""
BUSY_S = 0.0005
"""An event-loop iteration that takes longer has probably left more work."""
LIVE_TURN_S = 0.1
"""How long live traffic may postpone a reader that is near the end of the log."""
LIVE_SHARE = 0.25
"""Before that, other work gets this fraction of the time spent on the log."""
_UNKNOWN_OFFSET = 0
"""A lower bound of any live sample's offset."""
_ONE_SAMPLE = 1
_NOT_SPREAD = None


async def yield_while_busy(now: Callable[[], float], limit_s: float) -> None:
    """Let the event loop run until it is idle, or for about `limit_s`.

    Sockets are read only briefly per iteration. With one iteration per batch of records, live
    samples would expire in the socket, and the reader would stay on the log permanently.
    """
    until = now() + limit_s
    while True:
        began = now()
        await asyncio.sleep(0)
        if not began + BUSY_S < now() < until:
            return


class PersistentReader(Reader):
    """The reader of `Persistent` topics."""

    durability = PERSISTENT
    _persistent = True

    def __init__(
        self,
        domain: TopicDomain,
        pattern: Pattern,
        merge: Merge,
        tail: Tail,
        ignored: Set[int],
        **options: Any,
    ) -> None:
        """Start reading. The application does not want the samples of the `ignored` streams."""
        super().__init__(domain, pattern, **options)
        self._merge = merge
        self._tail = tail
        self._journal = tail.journal
        self._ignored = ignored
        self._past = domain.past if domain.causal else None
        self._issued = Unread() if tail.group else None
        """The entries that a commit must not include yet; None without a `Position`."""
        if self._issued is not None:
            tail.on_diverged = self._issued.diverge
        tail.on_incomplete_start = self._report_incomplete_start
        self._waiting: dict[int, tuple[int, bool]] = {}
        """Stream → its first waiting live sample at the last check, and whether it was reported."""
        self._bounds: dict[int, int] | None = None
        """With a `Position`, the result of `Merge.bounds` at the last release."""
        self._lost_reported = 0
        """The part of `Merge.lost` that has been reported in the queue."""
        self._lost_before_page = 0
        """`Merge.lost` when a loss last ended a page of the journal."""
        self._committing = asyncio.Lock()
        self._released = False
        """Whether `_run` has ended, which closes the consumer."""
        self.running = self._loop.create_task(self._run())

    @property
    def holds(self) -> bool:
        """Always `False`: a slow reader falls back on the log."""
        return False

    @property
    def obstacles(self) -> list[str]:
        """Internal: known reasons why no sample arrives; see `Reader.obstacles`.

        They include brokers that have not responded yet, the replay and corrupt records.
        """
        waiting = list(self._tail.unreadable.values())
        if not self._merge.attached:
            waiting.append(f"still connecting to {self._tail.brokers}")
        elif self._merge.replaying:
            waiting.append(f"still replaying from {self._tail.brokers}")
        return self.incompatible + waiting + list(map(self._describe, self._merge.waiting()[:3]))

    def _describe(self, entry: Entry) -> str:
        return (
            f"the live samples of {entry.source!r} on {entry.topic!r} wait for "
            f"{self._tail.brokers}, because earlier samples may exist only in the log"
        )

    def _warn_of_waiting(self) -> None:
        merge = self._merge
        before = self._waiting
        self._waiting = {}
        if (self.pending or merge.replaying) and not self._tail.brokers.failing:
            return
        for entry in merge.waiting():
            sequence, warned = before.get(entry.stream, (0, False))
            if (stuck := sequence == entry.sequence) and not warned:
                _LOG.warning("reader of %r: %s", self.pattern.text, self._describe(entry))
            self._waiting[entry.stream] = entry.sequence, stuck

    def close(self) -> None:
        """See `Reader.close`."""
        super().close()
        self._tail.release_position()

    def expire(self) -> None:
        """Internal: persistent samples are marked as replayed instead of expiring."""

    def put(self, samples: Sequence[Sample]) -> None:
        """Internal: queue live samples that are next in order, and keep the others waiting."""
        merge = self._merge
        issued = self._issued
        journal = self._journal
        if merge.behind:
            return
        if journal.space <= 0:
            journal.turn_page()
        queue = self._queue
        if (
            len(samples) > 1
            and issued is None
            and merge.lost == self._lost_reported
            and len(queue) + len(samples) <= self._limit
            and self._bytes_in - self._bytes_out < self._bytes_max
            and (run := decode_run(samples))
            and merge.advance(
                run[0], run[1], run[3], _UNKNOWN_OFFSET, len(samples), samples[0].stamp
            )
        ):
            copies = list(map(replace, samples))  # other local readers share the samples
            add_to_journal(journal, copies, run[0], run[1])
            Reader.put(self, copies)
            return
        for shared in samples:
            if (meta := decode_meta(shared.meta)) is None or not meta[0]:
                continue
            stream, sequence, previous, causes = meta
            sample = replace(shared)
            offset = _UNKNOWN_OFFSET
            if issued is not None:
                self._tail.sightings.live.add(stream)
                if (home := merge.homes.get(sample.topic)) is not None:
                    offset = merge.low_water(home)
            room = not queue or (
                len(queue) < self._limit and self._bytes_in - self._bytes_out < self._bytes_max
            )
            is_plain = room and merge.lost == self._lost_reported
            released = is_plain and merge.advance(
                stream, sequence, causes, offset, _ONE_SAMPLE, sample.stamp
            )
            if released:
                index = journal.add(stream, sequence, sequence)
                force_setattr(sample, "cursor", JournalCursor(journal.page, index, sequence))
                self.counters.delivered += 1
                self._bytes_in += len(sample.data)
                queue.append(sample)
                self._notify()
                if issued is None:
                    continue
            size = ENTRY_BYTES + len(sample.data)
            entry = Entry(
                stream,
                sequence,
                sample.topic,
                sample.source,
                sample.stamp,
                causes,
                size,
                offset,
                sample,
                _NOT_SPREAD,
                self._bounds,
            )
            if not released:
                merge.defer(entry, previous)
                if room and merge.delivered.get(stream, 0) == sequence - 1:
                    self._release()
            elif issued is not None:
                issued.append(entry)

    def _add_to_journal(self, entries: list[Entry]) -> None:
        page = self._journal.page
        add = self._journal.add
        for entry in entries:
            if type(entry.sample) is MergeHole:
                self._add_hole(entry)
                continue
            if type(entry.sample) is Stop:
                self._add_stop(entry)
                continue
            sequence = entry.sequence
            if entry.preceding:
                first = sequence - len(entry.preceding)
                entry.preceding[0].cursor.page.release(page, add(entry.stream, first, sequence - 1))
            index = add(entry.stream, sequence, sequence)
            if entry.sample is not None:
                force_setattr(entry.sample, "cursor", JournalCursor(page, index, sequence))

    def _add_hole(self, entry: Entry) -> None:
        """Add a hole to the journal, and replace it with what the application gets."""
        hole = entry.sample
        entry.sample = None
        self._journal.add(entry.stream, hole.last + 1, hole.last)
        if not hole.is_explained:
            entry.sample = self._missing(
                entry.topic,
                f"the log lacks samples of {entry.topic!r} that the group delivered before one "
                f"from {entry.source!r} (stream {entry.stream}, up to number {hole.last})",
            )

    def _add_stop(self, entry: Entry) -> None:
        """Add a `Stop` to the journal, and replace it with its error."""
        kind, sample = entry.sample
        stopped = f"the reader of {self.pattern.text!r} has stopped"
        error: ReaderStoppedError
        if kind == "foreign":
            self._journal.add(entry.stream, entry.sequence, entry.sequence)
            error = ForeignRecordError(
                f"{stopped} at a record of {entry.source!r} on {sample.topic!r} (offset "
                f"{entry.offset}), because its group has not ordered that; write this topic only "
                "through the group, and call reader.skip() to continue without the record"
            )
            error.sample = sample
        elif kind == "unordered":
            error = UnknownOrderError(
                f"{stopped} before a sample of {entry.source!r} on {entry.topic!r}, because the "
                "log does not show that it follows the previous one, so replicas may differ; "
                "rebuild all from one snapshot, or call reader.skip() to continue with that sample"
            )
            error.sample = placeholder(entry.topic, self._clock.now())
        else:
            self._journal.end_page()
            error = MissingSamplesError(
                f"{stopped}, because its token or position is ahead of the log, which lacks "
                "samples that were consumed before it; start from an older snapshot or from "
                "'earliest', or call reader.skip() to keep a state that other replicas lack"
            )
            error.sample = placeholder(self.pattern.text, self._clock.now())
            entry.stamp = error.sample.stamp
        entry.sample = error

    def _release(self) -> bool:
        """Move samples from the merge to the queue; return whether there were any."""
        if self._tail.schemas.pending:
            return False
        merge = self._merge
        counters = self.counters
        if self._issued is not None:
            self._bounds = merge.bounds()
        self._check_losses()
        if self._journal.space <= 0:
            self._journal.turn_page()
        entries = merge.take(
            min(self._limit - len(self._queue), self._tail.batch_records),
            self._bytes_max - self._bytes_in + self._bytes_out,
        )
        if merge.out_of_order and not (counters.out_of_order or merge.agreed):
            _LOG.warning(
                "reader of %r: a sample reached the log after later ones", self.pattern.text
            )
        counters.out_of_order = merge.out_of_order
        counters.lost = merge.lost + merge.missing
        if not entries:
            return False
        self._add_to_journal(entries)
        if self._past is not None:
            self._past.extend(entries)
        if merge.lost > self._lost_reported:
            entries = self._report_losses(entries)
        self._queue_entries(entries)
        return True

    def _queue_entries(self, entries: list[Entry]) -> None:
        entries = [e for e in entries if e.sample is not None and e.stream not in self._ignored]
        if self._issued is not None:
            self._issued.extend(entries)
            for entry in entries if self._bounds else ():
                if entry.stream != NO_STREAM:
                    entry.bounds = self._bounds
        samples: list[Sample] = []
        for entry in entries:
            if entry.preceding:
                samples += entry.preceding
            if type(entry.sample) is Sample:
                samples.append(entry.sample)
            else:
                self._queue_samples(samples)
                self._queue.append(entry.sample)
                samples = []
        self._queue_samples(samples)

    def _queue_samples(self, samples: list[Sample]) -> None:
        if self._status is not None and self._status.deadline_s is not None:
            self._status.arrived(samples)  # they may have had no live writer
        Reader.put(self, samples)

    def _check_losses(self) -> None:
        """Handle the records that were lost since the last release."""
        merge = self._merge
        if merge.agreed and merge.lost > self._lost_reported:
            self._queue_entries([self._lost_records(merge.lost)])
        if merge.lost != self._lost_before_page:  # later tokens must not need those records
            self._lost_before_page = merge.lost
            self._journal.end_page()

    def _report_losses(self, entries: list[Entry]) -> list[Entry]:
        """Set `dropped_before` of the first sample after each loss, or insert an error there."""
        lost = 0
        reported = []
        for entry in entries:
            lost = max(lost, entry.lost_so_far)
            is_wanted = entry.sample is not None and entry.stream not in self._ignored
            if self._merge.agreed and lost > self._lost_reported:
                reported.append(self._lost_records(lost))
            elif is_wanted and lost > self._lost_reported:
                entry.sample = replace(entry.sample, dropped_before=lost - self._lost_reported)
                self._lost_reported = lost
            reported.append(entry)
        return reported

    def _lost_records(self, lost: int) -> Entry:
        count = lost - self._lost_reported
        self._lost_reported = lost
        entry = self._loss(f"{count} records were deleted or corrupted before it read them")
        partitions = self._journal.page.snapshot.partitions
        entry.bounds = {plain: each.offset for plain, each in partitions.items()}
        return entry

    def _report_incomplete_start(self, why: str) -> None:
        if self._merge.agreed:
            self._queue_entries([self._loss(why)])
        else:
            _LOG.warning("reader of %r: %s; starting at its oldest record", self.pattern.text, why)

    def _loss(self, why: str) -> Entry:
        error = self._missing(self.pattern.text, why)
        return Entry(
            NO_STREAM,
            sequence=1,
            topic="",
            source="",
            stamp=error.sample.stamp,
            causes=(),
            size=0,
            offset=0,
            sample=error,
        )

    def _missing(self, topic: str, why: str) -> MissingSamplesError:
        error = MissingSamplesError(
            f"the reader of {self.pattern.text!r} has stopped, because {why}; start from the token "
            "of a newer snapshot, or call reader.skip() to continue with incomplete state"
        )
        error.sample = placeholder(topic, self._clock.now())
        return error

    async def _run(self) -> None:
        maintaining = self._loop.create_task(self._tail.maintain())
        renewing = self._loop.create_task(self._tail.renew_position())
        pause_s = POLL_MIN_S
        now = self._loop.time
        check_at = 0.0
        page_ends = now() + PAGE_S
        try:
            while not self.closed:
                if maintaining.done():
                    maintaining.result()
                if self._issued is not None:
                    self._issued.keep(len(self._queue) + 1)  # the last one taken may still fail
                if (began := now()) >= check_at:
                    check_at = began + WAITING_S
                    self._warn_of_waiting()
                if began >= page_ends:
                    page_ends = began + PAGE_S
                    self._journal.end_page()
                if self._tail.fetch(self._clock.now()) | self._release():
                    pause_s = 0
                    share_s = (now() - began) * LIVE_SHARE
                    await yield_while_busy(now, share_s if self._tail.lags else LIVE_TURN_S)
                else:
                    pause_s = min(max(2 * pause_s, POLL_MIN_S), POLL_MAX_S)
                    await asyncio.sleep(pause_s)
            await self.stopped()  # the callback may still commit
        except Exception as error:
            _LOG.error(
                "reader of %r stopped: %s",
                self.pattern.text,
                error,
                exc_info=not isinstance(error, PersistenceError),
            )
            is_recreated = isinstance(error, TopicRecreatedError)
            self._lost_error = TopicRecreatedError if is_recreated else PersistenceError
            self.lose(str(error))
        finally:
            self._released = True
            maintaining.cancel()
            renewing.cancel()
            await asyncio.gather(maintaining, renewing, self._tail.close(), return_exceptions=True)

    def _require_log(self) -> None:
        self._owner.check()
        if self._lost:
            raise self._lost_error(self._lost)
        if self._released:
            raise ClosedError(f"the reader of {self.pattern.text!r} is closed")

    async def wait_replayed(self, timeout_s: float | None = None) -> None:
        """See `Reader.wait_replayed`."""
        try:
            async with asyncio.timeout(timeout_s):
                while self._merge.replaying or not self._merge.attached:
                    self._require_log()
                    if self._on_error is None or self._is_full(1):
                        self._raise_unhandled_stop()
                    await asyncio.sleep(POLL_MAX_S / 4)
        except TimeoutError:
            problem = (
                f"the reader of {self.pattern.text!r} is still replaying from {self._tail.brokers} "
                f"after {timeout_s} s, with {self.pending} unread samples in its queue"
            )
            raise TimeoutError("; ".join([problem, *self._tail.unreadable.values()])) from None

    def _checkpoint(self, issued: Unread) -> ReaderCheckpoint | None:
        """Return what to commit, or `None` if any commit would hide an incomplete start."""
        self._check_losses()
        unread = len(self._queue)
        if self._wants_changes:
            unread = sum(not isinstance(each, MemberChange) for each in self._queue.copy())
        issued.keep(unread + 1)
        firsts = issued.firsts(without_oldest=self._stop is None and len(issued) > unread)
        checkpoint = self._merge.checkpoint(firsts)
        for loss in (each for each in firsts if each.stream == NO_STREAM):
            if loss.bounds is None:
                return None
            for partition, offset in checkpoint.low_water.items():
                checkpoint.low_water[partition] = min(offset, loss.bounds.get(partition.plain, 0))
        return checkpoint

    async def commit(self, timeout_s: float | None = None) -> None:
        """See `Reader.commit`."""
        if self._issued is None:
            return await super().commit()
        self._require_log()
        if self._abandoned:
            raise ClosedError(f"the reader of {self.pattern.text!r} has discarded its queue")
        if (checkpoint := self._checkpoint(self._issued)) is None:
            return None
        try:
            async with asyncio.timeout(timeout_s), self._committing:
                while True:
                    self._require_log()
                    if await self._tail.commit(checkpoint):
                        return None
                    await asyncio.sleep(POLL_MAX_S)
        except TimeoutError:
            raise TimeoutError(
                f"position {self._tail.group!r} is not acknowledged by {self._tail.brokers} after "
                f"{timeout_s} s"
            ) from None
