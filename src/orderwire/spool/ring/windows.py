"""Turns windows into transfers and losses, and describes the ring for the status records.

Each stamp of a kept stream is scheduled at most once, however many windows include it. That makes
overlapping triggers, repeated requests and the replay of an open window after a crash harmless.
"""

import math
import secrets
from collections import Counter
from collections.abc import Container, Iterator
from typing import NamedTuple

from orderwire.base import NS_PER_S
from orderwire.base.intervals import Interval, difference, union
from orderwire.base.names import overlap
from orderwire.base.time import UNSET_BEFORE_NS
from orderwire.records.status.records import OVERWRITTEN, Drop, KeptInterval, WindowStatus
from orderwire.spool.ring.files import RingExtent, RingFiles
from orderwire.spool.ring.ledger import (
    KeptHistory,
    RingLedger,
    RingTransfer,
    TransferProgress,
    Window,
    offset_ns,
)
from orderwire.spool.segment import FrameSegment

LINGER_NS = NS_PER_S
"""A window stays open this long after its end, so that the next trigger can extend it."""
FINISHED_MAX = 32
"""The finished triggers that the status still lists, and as many requests."""
PAST_STREAMS_MAX = 256
PAST_INTERVALS_MAX = 256
"""Of overwritten samples, the ledger remembers this many streams, and windows per stream."""
KEPT_INTERVALS_MAX = 2_048
"""With more, the status has one interval per topic."""


def new_id() -> int:
    """Return the id of a stream or a window."""
    return secrets.randbelow(2**63 - 1) + 1


class _Waiting(NamedTuple):
    """An unfinished transfer, with the record times of the windows that may wait for it."""

    start_ns: int
    end_ns: float
    history: KeptHistory
    samples: int
    size: int


class WindowScheduler:
    """Schedules the uploads of windows, by changing a ledger in memory.

    A window is in one of three states:

    1. *Open* (`is_open`): it gets further samples, until `LINGER_NS` after its end.
    2. *Waiting:* it has closed, but the log lacks samples of a transfer that overlaps it.
    3. *Finished:* the status still lists it, until `trim` forgets it.

    `add` with a later end opens it again.

    Its methods may read segments, and raise OSError.
    """

    def __init__(self, ledger: RingLedger, files: RingFiles, patterns: tuple[str, ...]) -> None:
        self._ledger = ledger
        self._files = files
        self._patterns = patterns

    def add(self, window: Window) -> None:
        """Accept a new window, or the later end of a known one."""
        ledger = self._ledger
        if (known := ledger.windows.get(window.id)) is not None:
            if window.end > known.end:
                known.end = window.end
                known.is_open = True
            return
        ledger.windows[window.id] = window
        forgotten_ns = ledger.forgotten_ns
        if not window.is_trigger and forgotten_ns is not None and window.start <= forgotten_ns:
            end_ns = min(window.end, forgotten_ns)
            for pattern in self._patterns:
                if _selects(window, pattern):
                    ledger.losses.append(
                        Drop(pattern, OVERWRITTEN, window.start, end_ns, count=None)
                    )

    def open_windows(self) -> list[Window]:
        """Return the windows that may get more samples."""
        return [each for each in self._ledger.windows.values() if each.is_open]

    def schedule(self, window: Window, stored_ns: int | None = None) -> None:
        """Add the transfers and losses for a window's samples so far.

        `stored_ns` is a record time. No sample that is stored later is older than that.
        """
        transfers = self._ledger.transfers.values()
        growing = {(each.stream, each.end + 1): each for each in transfers if self.can_grow(each)}
        for history in self._ledger.streams.values():
            if (stamps := _stamps_of(window, history)) is None:
                if stored_ns is not None:
                    _request_pause(window, history, stored_ns)
                continue
            window.has_match = True
            known = history.last_stamp
            if stored_ns is not None:
                known = max(known, stored_ns - offset_ns(history.timeline))
            for piece in difference([(stamps[0], min(stamps[1], known))], history.requested):
                adjacent = growing.get((history.id, piece[0]))
                if adjacent is None or not self._extend_transfer(window, adjacent, piece[1]):
                    self._add_transfers(window, history, *piece)
                    self._add_losses(history, *piece)
                history.requested = union([*history.requested, piece])

    def schedule_latched(self, window: Window, *, is_final: bool) -> None:
        """Request each latched writer's last samples before a window that has started.

        This ignores the window's topics, because a camera's frames need its calibration.
        """
        start_ns = window.start + offset_ns(window.timeline)
        for history, depth in reversed(list(self._valid_latched(window))):
            start = start_ns - offset_ns(history.timeline)
            window.has_match |= bool(window.topics) and _selects(window, history.name)
            if not self._schedule_last(window, history, start, depth) and is_final:
                end_ns = window.end + offset_ns(window.timeline)
                self._ledger.losses.append(
                    Drop(history.name, OVERWRITTEN, start_ns, end_ns, count=None)
                )

    def _valid_latched(self, window: Window) -> Iterator[tuple[KeptHistory, int]]:
        """Yield the streams with valid samples at a window's start, newest first, and their depths.

        A writer's earlier stream supplies only what its later ones lack.
        """
        start_ns = window.start + offset_ns(window.timeline)
        later: Counter[tuple[str, str]] = Counter()
        for stream_id, latch in reversed(self._ledger.latches.items()):
            history = self._ledger.streams[stream_id]
            start = start_ns - offset_ns(history.timeline)
            is_valid = history.first_stamp < start and (latch.end is None or start <= latch.end)
            depth = latch.depth - later[history.name, latch.writer]
            if not (is_valid and depth > 0 and _is_comparable(window, history)):
                continue
            yield history, depth
            if history.last_stamp < start:
                later[history.name, latch.writer] += history.last
            elif latch.depth > 1 and (stream := self._files.streams.get(stream_id)):
                later[history.name, latch.writer] += stream.last_until(start - 1)

    def _schedule_last(self, window: Window, history: KeptHistory, before: int, depth: int) -> bool:
        """Schedule the upload of a stream's last `depth` samples before the stamp `before`.

        Return False if one of them was overwritten without an upload.
        """
        end = min(before - 1, history.last_stamp)
        stream = self._files.streams.get(history.id)
        present = [each for each in stream.present() if each.start <= end] if stream else []
        gone = [each for each in self._files.overwritten(history) if each.start <= end]
        found = 0
        is_whole = True
        for extent in sorted(present + gone, reverse=True):
            until = min(end, extent.end)
            if extent in gone:
                is_whole &= history.is_requested(until)
                found += extent.last - extent.first + 1
            else:
                assert stream is not None
                count = min(depth - found, stream.last_until(until) - extent.first + 1)
                stamps = stream.stamp_before(until + 1, count), until
                for piece in difference([stamps], history.requested):
                    self._add_transfers(window, history, *piece)
                    history.requested = union([*history.requested, piece])
                found += count
            if found >= depth:
                break
        return is_whole

    def can_grow(self, transfer: RingTransfer) -> bool:
        """Return whether a transfer may get further samples."""
        window = self._ledger.windows.get(transfer.window)
        return window is not None and window.is_open

    def _extend_transfer(self, window: Window, transfer: RingTransfer, end: int) -> bool:
        stream = self._files.streams[transfer.stream]
        if not stream.parts_with(range(transfer.last, transfer.last + 2)):
            return False
        last = max(transfer.last, stream.last_until(end))
        window.samples += last - transfer.last
        transfer.window = window.id
        transfer.last = last
        transfer.end = end
        return True

    def _add_transfers(self, window: Window, history: KeptHistory, start: int, end: int) -> None:
        if (stream := self._files.streams.get(history.id)) is None:
            return
        transfers = []
        for extent in stream.present():
            if extent.end < start or end < extent.start:
                continue
            since = max(start, extent.start)
            until = end if extent.last == history.last else min(end, extent.end)
            first = stream.first_from(since)
            last = stream.last_until(until)
            if first <= last:
                ids = (new_id(), history.id, window.id)
                progress = TransferProgress(history.timeline)
                transfers.append(RingTransfer(*ids, first, last, since, until, progress))
        for transfer in transfers:  # only now, so that a read error schedules nothing twice
            self._ledger.transfers[transfer.id] = transfer
            window.samples += len(transfer.waiting)

    def _add_losses(self, history: KeptHistory, start: int, end: int) -> None:
        by_ns = offset_ns(history.timeline)
        forgotten_ns = self._ledger.forgotten_ns
        for extent in self._files.overwritten(history):
            since = max(start, extent.start)
            until = min(end, extent.end)
            if since > until:
                continue
            count, is_exact = _samples_within(extent, since, until, history.longest_pause_ns)
            if forgotten_ns is not None and since + by_ns <= forgotten_ns:
                count = 0  # they may have been uploaded
            times = since + by_ns, until + by_ns
            loss = Drop(
                history.name, OVERWRITTEN, *times, count or None, is_lower_bound=not is_exact
            )
            self._ledger.losses.append(loss)

    def pinned(self) -> set[FrameSegment]:
        """Return the segments with samples that wait for their upload, and cannot be spared."""
        return {
            part.segment
            for transfer in self._ledger.transfers.values()
            for part in self._files.streams[transfer.stream].parts_with(transfer.waiting)
            if transfer.stream not in self._ledger.latches or transfer.waiting[0] != part.span.last
        }

    def trim(self, unlisted: Container[int]) -> None:
        """Forget finished transfers, and the oldest finished windows and overwritten streams.

        The `unlisted` transfers stay, so that the run after a crash can put them into its status.
        The oldest overwritten intervals of each stream's `requested` are forgotten too.
        """
        ledger = self._ledger
        for transfer in list(ledger.transfers.values()):
            if not (transfer.waiting or self.can_grow(transfer) or transfer.id in unlisted):
                del ledger.transfers[transfer.id]
        finished = [each for each in self.statuses() if not (each.is_open or each.waiting)]
        for is_trigger in (False, True):
            for status in [it for it in finished if it.is_trigger == is_trigger][:-FINISHED_MAX]:
                del ledger.windows[status.id]
        in_use = {transfer.stream for transfer in ledger.transfers.values()}
        for stream_id, stream in list(self._files.streams.items()):
            if not stream.parts and stream_id not in in_use:
                del self._files.streams[stream_id]
        past = [each for each in ledger.streams.values() if each.id not in self._files.streams]
        for history in past[:-PAST_STREAMS_MAX]:
            self._forget(history, history.last_stamp)
            del ledger.streams[history.id]
            ledger.latches.pop(history.id, None)
        for history in ledger.streams.values():
            if len(history.requested) <= PAST_INTERVALS_MAX:
                continue
            oldest = next(self._files.overwritten(history), None)
            if oldest is not None and oldest.first == 1:
                gone = [each for each in history.requested if each[1] <= oldest.end]
                for _, end in gone[:-PAST_INTERVALS_MAX]:
                    self._forget(history, end)
                    del history.requested[0]

    def _forget(self, history: KeptHistory, stamp: int) -> None:
        time_ns = stamp + offset_ns(history.timeline)
        self._ledger.forgotten_ns = max(time_ns, self._ledger.forgotten_ns or time_ns)

    def statuses(self) -> Iterator[WindowStatus]:
        """Yield the progress of each window."""
        waiting = list(self._waiting())
        for window in self._ledger.windows.values():
            start_ns = window.start + offset_ns(window.timeline)
            end_ns = window.end + offset_ns(window.timeline)
            overlapping = [
                each
                for each in waiting
                if each.start_ns <= end_ns and start_ns <= each.end_ns
                if each.end_ns == math.inf or _stamps_of(window, each.history)
            ]
            yield WindowStatus(
                id=window.id,
                start_ns=start_ns,
                end_ns=end_ns,
                is_trigger=window.is_trigger,
                is_open=window.is_open,
                has_match=window.has_match,
                samples=window.samples,
                waiting=sum(each.samples for each in overlapping),
                waiting_bytes=sum(each.size for each in overlapping),
            )

    def _waiting(self) -> Iterator[_Waiting]:
        for transfer in self._ledger.transfers.values():
            history = self._ledger.streams[transfer.stream]
            by_ns = offset_ns(history.timeline)
            end_ns = math.inf if history.id in self._ledger.latches else transfer.end + by_ns
            size = self._files.streams[history.id].size_of(transfer.waiting)
            yield _Waiting(transfer.start + by_ns, end_ns, history, len(transfer.waiting), size)

    def unrequested(self) -> list[KeptInterval]:
        """Return the kept time intervals, present or overwritten, that no window has requested."""
        present: list[KeptInterval] = []
        overwritten: list[KeptInterval] = []
        for history in self._ledger.streams.values():
            if stream := self._files.streams.get(history.id):
                present += _unrequested(history, stream.present(), is_overwritten=False)
            if extents := list(self._files.overwritten(history)):
                overwritten += _unrequested(history, extents, is_overwritten=True)
        if len(present) > KEPT_INTERVALS_MAX:
            present = _one_per_topic(present)
        return _one_per_topic(overwritten) + present

    def listed_from_ns(self) -> int | None:
        """Return the record time from which `unrequested` omits nothing, unless the ring is new."""
        starts = [it.first_stamp + offset_ns(it.timeline) for it in self._ledger.streams.values()]
        if not starts:
            return None
        forgotten_ns = self._ledger.forgotten_ns
        return min(starts) if forgotten_ns is None else max(min(starts), forgotten_ns + 1)


def _selects(window: Window, topic: str) -> bool:
    return not window.topics or any(overlap(pattern, topic) for pattern in window.topics)


def _is_comparable(window: Window, history: KeptHistory) -> bool:
    """Return whether a window's times can be compared with a stream's.

    Without a clock, every boot has the same times.
    """
    is_other_boot = window.is_trigger and window.timeline.boot != history.timeline.boot
    return not is_other_boot or window.start + offset_ns(window.timeline) >= UNSET_BEFORE_NS


def _stamps_of(window: Window, history: KeptHistory) -> Interval | None:
    """Return a window in a stream's stamps, if it concerns the samples so far."""
    if not _is_comparable(window, history):
        return None
    by_ns = offset_ns(window.timeline) - offset_ns(history.timeline)
    start = max(window.start + by_ns, history.first_stamp)
    end = window.end + by_ns
    has_overlap = start <= min(end, history.last_stamp)
    return (start, end) if has_overlap and _selects(window, history.name) else None


def _request_pause(window: Window, history: KeptHistory, stored_ns: int) -> None:
    """If a window follows a stream's last sample, record that the time since then needs no upload.

    Otherwise the stream's next sample would make the window look unrequested.
    """
    start_ns, end_ns = (each + offset_ns(window.timeline) for each in (window.start, window.end))
    start = start_ns - offset_ns(history.timeline)
    end = min(end_ns, stored_ns) - offset_ns(history.timeline)
    if history.last_stamp < start <= end and _is_comparable(window, history):
        history.requested = union([*history.requested, (history.last_stamp + 1, end)])


def _samples_within(extent: RingExtent, start: int, end: int, pause_ns: int) -> tuple[int, bool]:
    """Return a lower bound for an overwritten extent's samples from `start` to `end`.

    The second result is whether that count is exact.
    """
    count = extent.last - extent.first + 1
    if (start, end) == (extent.start, extent.end):
        return count, True
    begins_or_ends_at_one = end == extent.end or (start == extent.start and extent.first == 1)
    return min(count, (end - start) // max(1, pause_ns) + begins_or_ends_at_one), False


def _unrequested(
    history: KeptHistory, extents: list[RingExtent], *, is_overwritten: bool
) -> Iterator[KeptInterval]:
    by_ns = offset_ns(history.timeline)
    stamps = [(each.start, each.end) for each in extents]
    for start, end in difference(stamps, history.requested) if history.requested else stamps:
        yield KeptInterval(history.name, start + by_ns, end + by_ns, is_overwritten)


def _one_per_topic(intervals: list[KeptInterval]) -> list[KeptInterval]:
    widest: dict[str, KeptInterval] = {}
    for each in intervals:
        if (known := widest.setdefault(each.topic, each)) is each:
            continue
        times = min(known.start_ns, each.start_ns), max(known.end_ns, each.end_ns)
        widest[each.topic] = KeptInterval(each.topic, *times, each.is_overwritten)
    return list(widest.values())
