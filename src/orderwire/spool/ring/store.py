"""The blocking side of a ring: it stores samples and windows in an order that survives a crash.

A window is scheduled before any segment is overwritten, and again after each commit. A transfer is
shown to the uploader only once the ledger on disk has it. So after a crash, a sample is either in a
known transfer, whose upload continues, or in an open window that has never sent it.
"""

import contextlib
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import asdict, replace

from orderwire.base import Instant
from orderwire.records.samples import Envelope, Kept
from orderwire.records.status.records import (
    Drop,
    KeptInterval,
    RingStatus,
    WindowStatus,
    WriterPresence,
)
from orderwire.spool.ring.files import KeptState, RingFiles
from orderwire.spool.ring.latched import LatchedStreams, Spared
from orderwire.spool.ring.ledger import (
    KeptHistory,
    RequestPosition,
    RingLedger,
    TransferProgress,
    Window,
    offset_ns,
    read_ledger,
    write_ledger,
)
from orderwire.spool.ring.windows import LINGER_NS, WindowScheduler, new_id
from orderwire.spool.samples import into_chunks
from orderwire.spool.segment import FrameSegment
from orderwire.spool.state import Chunk, FoundStream
from orderwire.spool.timeline import TimelineState

UNREADABLE_REASON = "ring_unreadable"
LOSSES_MAX = 1_024
"""Losses that wait for the log. The status in the spool has the older ones too."""

_NO_NUMBER = -1
_NO_PLACE = 0
_NO_RANK = 0
"""The fields of `Kept` that do not apply, because a kept sample is not delivered live."""


class RingEntry(NamedTuple):
    """A sample that is to be stored."""

    template: KeptState
    """Its id identifies the topic, the schema and the origin of the group time."""
    envelope: Envelope
    stamp: Instant
    record_bytes: int


class RefusedSamples(NamedTuple):
    """Samples that were not stored."""

    entries: Sequence[RingEntry]
    reason: str
    problem: str


class Moment(NamedTuple):
    """The clocks at a time before which all samples have been given to the store."""

    timeline: TimelineState
    stamp: int
    running_ns: int
    """How long the ring has been open."""


class Upload(NamedTuple):
    """A transfer as a stream for the spool's appender."""

    found: FoundStream
    start: int
    may_grow: bool


class RingView(NamedTuple):
    """The state of the ring, all of which is on disk."""

    uploads: dict[int, Upload]
    losses: list[Drop]
    """Those that no earlier view had."""
    ring: RingStatus
    kept: list[KeptInterval]
    windows: list[WindowStatus]
    pinned_share: float
    waiting_bytes: int


class RingStore:
    """Keeps a ring's segments and its ledger consistent on disk.

    Its methods block, raise OSError, and must all be called from one thread.
    """

    def __init__(self, directory: Path, bytes_max: int, patterns: tuple[str, ...]) -> None:
        self.directory = directory
        self._patterns = patterns
        self._files = RingFiles(directory, bytes_max)
        self._ledger = RingLedger()
        self._windows = WindowScheduler(self._ledger, self._files, patterns)
        self._latched = LatchedStreams(self._ledger, self._files)
        self._current: dict[int, int] = {}
        """By the id of a template, the stream that its samples continue."""
        self._uploads: dict[int, Upload] = {}
        """By transfer id, those that the ledger on disk has."""
        self._session = 0
        """The `KeptState.session` of this process."""
        self._writers: dict[str, WriterPresence] = {}
        """By GUID, the last period of each of this process's latched writers."""
        self._unlisted = frozenset[int]()
        """The transfers whose end no logged status had at the last checkpoint."""
        self._shown_losses = 0
        """How many of the ledger's losses have been in a `RingView`."""
        self._is_changed = True
        """Whether the next checkpoint has to save the ledger."""

    def open(self, now_ns: int, session: int = 0) -> RequestPosition:
        """Lock the ring, and read the ledger and the segments that earlier processes have left."""
        self._session = session
        stored = read_ledger(self.directory)
        is_whole = self._files.open()
        ledger = self._ledger = stored or RingLedger()
        self._windows = WindowScheduler(ledger, self._files, self._patterns)
        self._latched = LatchedStreams(ledger, self._files)
        # An earlier run may have reported them, and no sample may be counted twice.
        ledger.losses = [replace(each, count=None) for each in ledger.losses]
        for stream_id in self._files.streams:
            history = self._update_history(stream_id)
            if stored is None:  # any of its samples may have been waiting for an upload
                self._add_unreadable(history, history.first_stamp, history.last_stamp)
        self._latched.follow(list(self._files.streams))
        self._follow_writers()
        self._latched.end_other_sessions(session, now_ns)
        if not is_whole:
            ledger.losses += [
                Drop(each, UNREADABLE_REASON, now_ns, now_ns, count=None) for each in self._patterns
            ]
        for transfer in list(ledger.transfers.values()):
            if transfer.stream not in self._files.streams:
                del ledger.transfers[transfer.id]
                if transfer.waiting:
                    history = ledger.streams[transfer.stream]
                    self._add_unreadable(history, transfer.start, transfer.end)
        return ledger.position

    def _add_unreadable(self, history: KeptHistory, start: int, end: int) -> None:
        by_ns = offset_ns(history.timeline)
        loss = Drop(history.name, UNREADABLE_REASON, start + by_ns, end + by_ns, count=None)
        self._ledger.losses.append(loss)

    def close(self) -> None:
        """Release the ring."""
        self._files.close()

    def add_windows(self, windows: Sequence[Window], position: RequestPosition) -> None:
        """Accept triggers and requests. They are durable after `checkpoint`."""
        for window in windows:
            self._windows.add(window)
        self._ledger.position = position
        self._is_changed = True

    def set_writers(self, periods: Sequence[WriterPresence]) -> None:
        """Accept the last period of each of this session's latched writers, in record times."""
        self._writers = {each.writer: each for each in periods}

    def _follow_writers(self) -> None:
        self._is_changed |= self._latched.follow_writers(self._writers, self._session)

    def append(self, entries: Sequence[RingEntry], now: Moment) -> list[RefusedSamples]:
        """Store samples, and return the refused ones with the reasons. It does not raise."""
        self._follow_clock(now.timeline)
        refused = []
        for batch in _batches(entries, self._files.segment_bytes // 2):
            try:
                if self._make_space(sum(each.record_bytes for each in batch)):
                    self._commit(batch, now.timeline)
                else:
                    refused.append(RefusedSamples(batch, "ring_full", self._describe_full()))
            except OSError as error:
                refused.append(RefusedSamples(batch, "ring_failed", self.describe_error(error)))
        return refused

    def describe_error(self, error: Exception) -> str:
        """Return the message for an error of any method."""
        problem = (error.strerror or error) if isinstance(error, OSError) else repr(error)
        return f"cannot use the ring {self.directory}: {problem}"

    def _describe_full(self) -> str:
        if self._files.capacity < self._files.bytes_max:
            reason = "its file system has too little space"
        elif self._windows.pinned():
            reason = "its windows have not been uploaded yet; raise --keep-mib, or shorten them"
        else:
            reason = "a single message exceeds it; raise --keep-mib"
        return f"the ring {self.directory} is full: {reason}"

    def _make_space(self, size: int) -> bool:
        if not self._files.check_presence():
            self._save()
        if not self._files.prepare(size):
            return True
        for window in self._windows.open_windows():
            self._windows.schedule(window)
        self._follow_writers()
        victims = self._choose_victims(size)
        if victims is None:
            return False
        if any(map(self._files.has_newest, victims)):
            with contextlib.suppress(OSError):  # on a full disk, only the removal can help
                self._save()
            self._is_changed = True  # so that the next checkpoint forgets their streams
        for segment in sorted(victims, key=lambda each: len(victims[each])):  # copies need space
            self._overwrite(segment, victims[segment])
        return True

    def _choose_victims(self, size: int) -> dict[FrameSegment, list[Spared]] | None:
        """Return the segments to overwrite, each with the samples that must be spared.

        It takes further segments until there is space also for the spared samples.
        """
        pinned = self._windows.pinned()
        reserve = 0
        while (segments := self._files.victims(size + reserve, pinned)) is not None:
            victims: dict[FrameSegment, list[Spared]] = {each: [] for each in segments}
            spared = self._latched.spared(segments)
            for each in spared:
                victims[each.segment].append(each)
            spared_bytes = sum(each.size for each in spared)
            if spared_bytes <= reserve:
                return victims
            reserve = spared_bytes
        return None

    def _overwrite(self, segment: FrameSegment, spared: list[Spared]) -> None:
        try:
            self._files.shrink(segment, {each.history.id: each.samples for each in spared})
        except OSError:
            if any(each.is_waiting for each in spared):
                raise
            self._files.remove(segment)  # the windows that need them report their loss

    def _commit(self, entries: Sequence[RingEntry], present: TimelineState) -> None:
        by_template = defaultdict(list)
        for entry in entries:
            by_template[entry.template.id].append(entry)
        # After a failed commit the disk may have these numbers, so the streams end there.
        additions = [
            self._numbered(own, self._current.pop(template_id, 0), present)
            for template_id, own in by_template.items()
        ]
        self._files.commit(additions)
        for template_id, (state, _) in zip(by_template, additions, strict=True):
            self._current[template_id] = state.id
            self._update_history(state.id)
        self._latched.follow([state.id for state, _ in additions])

    def _numbered(
        self, entries: list[RingEntry], stream_id: int, present: TimelineState
    ) -> tuple[KeptState, Chunk]:
        template = entries[0].template
        opening_stamp = entries[0].stamp
        history = self._ledger.streams.get(stream_id)
        if history is None:
            timeline = replace(template.timeline, wall_origin_ns=present.wall_origin_ns)
            history = KeptHistory(
                new_id(),
                template.name,
                timeline,
                first_stamp=opening_stamp,
                last_stamp=opening_stamp,
            )
        stamps = [history.last_stamp, *(each.stamp for each in entries)]
        pause_ns = max(later - earlier for earlier, later in pairwise(stamps))
        state = replace(
            template,
            id=history.id,
            timeline=history.timeline,
            first_stamp=history.first_stamp,
            longest_pause_ns=max(history.longest_pause_ns, pause_ns),
            opening_stamp=opening_stamp,
            preceding_stamp=history.last_stamp,
        )
        samples = [
            Kept(sequence, each.envelope, _NO_NUMBER, each.stamp, _NO_PLACE, _NO_RANK)
            for sequence, each in enumerate(entries, history.last + 1)
        ]
        sizes = [each.record_bytes for each in entries]
        return state, Chunk(samples[-1].sequence, samples, [()] * len(samples), sizes)

    def _update_history(self, stream_id: int) -> KeptHistory:
        stream = self._files.streams[stream_id]
        state = stream.state
        span = stream.parts[-1].span
        if (history := self._ledger.streams.get(stream_id)) is None:
            history = KeptHistory(stream_id, state.name, state.timeline, state.first_stamp)
            self._ledger.streams[stream_id] = history
            self._is_changed = True
        if span.last > history.last:
            history.last = span.last
            history.last_stamp = span.stamp
            history.longest_pause_ns = state.longest_pause_ns
            history.timeline = state.timeline
        return history

    def _follow_clock(self, present: TimelineState) -> None:
        """Apply a correction of the wall clock to all times of this boot."""
        dated: list[KeptHistory | Window] = [
            *self._ledger.streams.values(),
            *self._ledger.windows.values(),
        ]
        for each in dated if present.boot else ():
            timeline = each.timeline
            if timeline.boot == present.boot and timeline.wall_origin_ns != present.wall_origin_ns:
                each.timeline = replace(timeline, wall_origin_ns=present.wall_origin_ns)
                self._is_changed = True
        for transfer in self._ledger.transfers.values():
            timeline = self._ledger.streams[transfer.stream].timeline
            if timeline.boot == present.boot:
                transfer.progress = replace(transfer.progress, timeline=timeline)

    def checkpoint(
        self,
        now: Moment,
        progress: Mapping[int, TransferProgress],
        *,
        has_logged_losses: bool,
        unlisted: frozenset[int] = frozenset(),
    ) -> RingView:
        """Bring the ledger on disk up to date.

        `has_logged_losses`: the log has a status with the losses of all earlier views. It has
        none with the end of the `unlisted` uploads.
        """
        ledger = self._ledger
        self._is_changed |= not self._files.check_presence()
        self._follow_clock(now.timeline)
        for transfer_id in progress.keys() & ledger.transfers.keys():
            ledger.transfers[transfer_id].progress = progress[transfer_id]
            self._is_changed = True
        if done := max(0, self._shown_losses - (0 if has_logged_losses else LOSSES_MAX)):
            del ledger.losses[:done]
            self._shown_losses -= done
            self._is_changed = True
        self._follow_writers()
        for window in self._windows.open_windows():
            has_ended = _has_ended(window, now)
            stored_ns = now.stamp + offset_ns(now.timeline)
            samples = window.samples
            if has_ended or window.start + offset_ns(window.timeline) <= stored_ns:
                self._windows.schedule_latched(window, is_final=has_ended)
            self._is_changed |= window.samples > samples
            self._windows.schedule(window, stored_ns if has_ended else None)
            window.is_open = not has_ended
            self._is_changed |= has_ended or window.has_match
        uploads = dict(self._describe_uploads(now.timeline.boot))
        self._is_changed |= not self._unlisted <= unlisted
        self._unlisted = unlisted
        if self._is_changed:
            self._windows.trim(unlisted)
            self._current = {key: it for key, it in self._current.items() if it in ledger.streams}
            self._save()
        self._uploads = uploads
        return self._view()

    def _save(self) -> None:
        self._is_changed = True
        write_ledger(self.directory, self._ledger)
        self._is_changed = False

    def _describe_uploads(self, boot: str) -> Iterator[tuple[int, Upload]]:
        for transfer in self._ledger.transfers.values():
            kept = self._files.streams[transfer.stream].state
            state = replace(kept, id=transfer.id, **asdict(transfer.progress))
            end = transfer.end
            history = self._ledger.streams[transfer.stream]
            if history.timeline.boot != boot:
                # A stream that ended after the reboot would be taken for one with a wrong clock.
                end = min(end, history.last_stamp)
            found = FoundStream(
                number=0, state=state, last=transfer.last - transfer.first + 1, stamp=end
            )
            yield transfer.id, Upload(found, transfer.start, self._windows.can_grow(transfer))

    def _view(self) -> RingView:
        files = self._files
        losses = self._ledger.losses[self._shown_losses :]
        self._shown_losses += len(losses)
        transfers = self._ledger.transfers.values()
        waiting_bytes = sum(files.streams[it.stream].size_of(it.waiting) for it in transfers)
        pinned_bytes = sum(each.size for each in self._windows.pinned())
        return RingView(
            uploads=self._uploads,
            losses=losses,
            ring=RingStatus(
                self._patterns, files.used_bytes, files.capacity, self._windows.listed_from_ns()
            ),
            kept=self._windows.unrequested(),
            windows=list(self._windows.statuses()),
            pinned_share=max(pinned_bytes, waiting_bytes) / max(1, files.capacity),
            waiting_bytes=waiting_bytes,
        )

    def load(self, requests: Sequence[tuple[int, int, int]]) -> list[list[Chunk]]:
        """As `Store.load`, for the uploads of the last view."""
        loaded = []
        for transfer_id, after, size in requests:
            transfer = self._ledger.transfers[transfer_id]
            first = transfer.first
            count = self._uploads[transfer_id].found.last
            samples = self._files.streams[transfer.stream].samples(
                range(first + after, first + count)
            )
            renumbered = (
                (replace(kept, sequence=kept.sequence - first + 1), causes, record_bytes)
                for kept, causes, record_bytes in samples
            )
            loaded.append(into_chunks(renumbered, size))
        return loaded


def _batches(entries: Sequence[RingEntry], bytes_max: int) -> Iterator[Sequence[RingEntry]]:
    start = size = 0
    for index, entry in enumerate(entries):
        if size and size + entry.record_bytes > bytes_max:
            yield entries[start:index]
            start = index
            size = 0
        size += entry.record_bytes
    if entries:
        yield entries[start:]


def _has_ended(window: Window, now: Moment) -> bool:
    is_other_boot = window.is_trigger and window.timeline.boot != now.timeline.boot
    if is_other_boot and now.running_ns > window.end - window.start:
        return True  # whatever the clocks of the two boots show
    end_ns = window.end + offset_ns(window.timeline)
    return now.stamp + offset_ns(now.timeline) > end_ns + LINGER_NS
