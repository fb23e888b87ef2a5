"""A reader that delivers each writer's history first, and ends with each key's last value.

Histories arrive separately from live samples. The reader holds live samples back while it collects
the histories, and queues those first, in the agreed order or by timestamp. If a history makes no
progress for `STALLED_S`, it warns and continues with the live samples.

It later requests missed samples from the writer's history. A sample that the writer has replaced
meanwhile counts as lost.
"""

import asyncio
import heapq
import logging
import math
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from operator import attrgetter, itemgetter
from typing import Any

from msgspec.structs import replace

from orderwire.base import NS_PER_S, ProcessId
from orderwire.messaging.control import TOPICS_MAX, TRANSIENT_LOCAL
from orderwire.messaging.flow.gaps import WritingMember
from orderwire.messaging.reader import QUEUE_SAMPLES_MAX, Overflow, Reader
from orderwire.messaging.samples import NO_HEADERS, Headers, MemberChange, Sample
from orderwire.messaging.transient.history import META, TAG, HistorySnapshot, origin_of
from orderwire.messaging.transient.last_values import LastValues
from orderwire.messaging.transient.progress import HistoryProgress
from orderwire.records.samples import Kept

_LOG = logging.getLogger(__name__)

MERGE_S = 0.5
"""Maximum wait for the histories of other writers, so that they can be merged by timestamp."""
STALLED_S = 30.0
"""Maximum wait for a connected writer whose history makes no progress."""
REPLAY_QUEUE_SAMPLES_MAX = 1 << 20
"""Replaces the default queue capacity, which is smaller than a full history."""
CLOSED_WRITERS_MAX = 4_096
"""Positions of closed writers are forgotten once this many have accumulated."""
LOSSY_S = 2.0
"""Maximum wait for an announced sample once its writer is known to have lost others."""
GONE_S = 60.0
"""Wait for an announced sample whose writer has vanished, because it may return and repair it."""
RECOVER_MIN_S = 0.001
RECOVER_MAX_S = 0.05
"""Interval of the search for queue space and for overdue samples."""


def _replay_order(entry: tuple[Kept, Sample]) -> tuple[object, ...]:
    kept = entry[0]
    return kept.agreed is None, kept.agreed, kept.stamp


class TransientReader(Reader):
    """Holds all live samples back while a history is due, which preserves their order."""

    durability = TRANSIENT_LOCAL

    def __init__(self, *arguments: Any, joining: Callable[[], bool], **options: Any) -> None:
        """`joining()` is true while a new participant is still connecting to other members."""
        super().__init__(*arguments, **options)
        if self._limit == QUEUE_SAMPLES_MAX:
            self._limit = REPLAY_QUEUE_SAMPLES_MAX
        self._joining = joining
        self._positions: dict[int, HistoryProgress] = {}
        """What has been received of each history, by its id."""
        self._positions_max = CLOSED_WRITERS_MAX
        self._held: deque[Sample | MemberChange] = deque()
        """The live samples and membership changes that wait for histories, in order of delivery."""
        self._held_bytes = 0
        self._due: set[int] = set()
        """Histories that held samples wait for."""
        self._receiving: set[ProcessId] = set()
        self._replay: dict[ProcessId, list[tuple[Kept, Sample]]] = {}
        """By member, the samples of histories that have arrived and are not queued yet."""
        self._replay_bytes = 0
        self._replay_from: dict[int, int] = {}
        """History → the sequence number from which `_replay` has its samples."""
        self._timer: asyncio.TimerHandle | None = None
        """Runs while samples are held back."""
        self._held_at = self._progress_at = 0.0
        self._merge_s = min(MERGE_S, (self._lifetime_ns or float("inf")) / NS_PER_S / 4)
        self.request: Callable[[ProcessId, int, list[tuple[int, int]]], None] = lambda *_: None
        """Internal: requests ranges of a member's history."""
        self._last = LastValues(agreed=self._domain.tells_changes)
        self._incomplete: dict[int, HistoryProgress] = {}
        """Histories with announced samples that have not arrived."""
        self._open: Collection[int] | None = None
        """The histories of the matched writers, if known."""
        self._lossy: set[int] = set()
        """Incarnations whose samples are known to have been lost."""
        self._unnumbered: set[str] = set()
        """Topics with samples outside any history, whose loss only the link can detect."""
        self._queued_at = 0
        """The latest `Sample.delivered` in the queue. A gap is reported after it."""
        self._recovery: asyncio.TimerHandle | None = None
        self._arrival_s = (
            (self._lifetime_ns or math.inf) + self._domain.order.epsilon_ns
        ) / NS_PER_S
        """How long a sample can be in flight."""

    @property
    def holds(self) -> bool:
        """Whether the queue or the held samples are applying backpressure."""
        return super().holds or (self._overflow is Overflow.HOLD and self._holds_too_much())

    async def drain(self) -> None:
        """Wait until every received sample has been consumed, has expired or has been dropped."""
        while True:
            await super().drain()
            if self._timer is None and (self.closed or self._abandoned or not self._last.owed):
                return
            await asyncio.sleep(0.005)

    def close(self) -> None:
        """Unsubscribe. Samples received so far can still be read."""
        if not self.closed:
            self._owner.check()
            self._release()
        super().close()

    def put(self, samples: Sequence[Sample]) -> None:
        """Internal: queue live samples, or hold them back."""
        for sample in samples:
            if origin := origin_of(sample.meta):
                position = self._position(origin[0])
                position.incarnation = sample.incarnation
                if position.live_from is None:
                    self._due.add(origin[0])
                    self._hold()
            if self._timer is None:
                self._pass_on(sample)
                continue
            self._held.append(sample)
            self._held_bytes += len(sample.data)
            while self._overflow is not Overflow.HOLD and self._holds_too_much():
                by_count = len(self._held) > self._limit
                newest = self._overflow is Overflow.DROP_NEWEST
                dropped = self._held.pop() if newest else self._held.popleft()
                if isinstance(dropped, Sample):
                    self._held_bytes -= len(dropped.data)
                    self._lossy.add(dropped.incarnation)
                    if self._domain.tells_changes and (origin := origin_of(dropped.meta)):
                        self._repair(replace(dropped, replayed=True), *origin)
                self.counters.delivered += 1
                self._drop(by_count)

    def tell_change(self, change: MemberChange) -> None:
        """Internal: queue a membership change at its position among the live samples."""
        if self._timer is None:
            super().tell_change(change)
        elif self._wants_changes:
            self._held.append(change)

    def add_history(self, member: ProcessId, snapshot: HistorySnapshot) -> None:
        """Internal: accept a history or a repair, except the samples that were received before."""
        history, position = snapshot.history, self._position(snapshot.history)
        requested, position.requested = position.requested, 0
        position.depth = max(1, snapshot.depth)
        if not position.source and position.end == 1:
            position.end = snapshot.first
        source, end = self._domain.members[member], position.end
        position.incarnation = position.incarnation or self._domain.incarnation_of(member)
        missed = position.settle(requested if snapshot.repair else snapshot.live_from)
        lost = sum(b - a for a, b in missed)
        for kept in snapshot.samples:
            sample, sequence = self._replayed(member, snapshot, kept), kept.sequence
            at = bisect_right(missed, sequence, key=itemgetter(0))
            was_missed = at > 0 and sequence < missed[at - 1][1]
            if sequence >= end and not snapshot.repair:
                self._replay.setdefault(member, []).append((kept, sample))
                self._replay_bytes += len(kept.envelope.data)
                self._replay_from.setdefault(history, end)
                lost -= was_missed
            elif not was_missed and sequence >= self._replay_from.get(history, math.inf):
                continue
            elif self._repair(sample, history, sequence, was_missed):
                lost -= was_missed
        if position.source:
            self._lose(source, position, lost)
        if snapshot.repair:
            if position.live_from is not None and not self._domain.tells_changes:
                # Earlier samples are repaired or counted as lost, even if they still arrive live.
                position.live_from = max(position.live_from, requested)
            self._recover_soon()
            return
        position.member, position.source, position.interrupted = member, source, False
        position.live_from = max(snapshot.live_from, position.live_from or 0)
        self._due.discard(history)
        if self._replay_bytes > self._bytes_max:
            self._queue_replay()

    def _replayed(self, member: ProcessId, snapshot: HistorySnapshot, kept: Kept) -> Sample:
        now, envelope = self._clock.now(), kept.envelope
        return Sample(
            snapshot.topic,
            envelope.data,
            self._domain.members[member],
            kept.number,
            kept.stamp,
            now,
            now,
            place=kept.place,
            key=envelope.key,
            headers=Headers(envelope.headers) if envelope.headers else NO_HEADERS,
            replayed=True,
            meta=envelope.meta or META.pack(TAG, snapshot.history, kept.sequence),
            schema=snapshot.schema,
            incarnation=self._position(snapshot.history).incarnation,
        )

    def on_transfer_progress(self, member: ProcessId, *, complete: bool) -> None:
        """Internal: part of a member's histories has arrived."""
        self._hold()
        self._progress_at = self._loop.time()
        if complete:
            self._receiving.discard(member)
            self._review()
        else:
            self._receiving.add(member)

    def reset(self, member: ProcessId) -> None:
        """Internal: a connection ended; the member sends its histories again on the next one."""
        self._receiving.discard(member)
        if not self._domain.tells_changes:  # total-order samples do not use that connection
            for position in self._positions.values():
                if position.member == member:
                    position.interrupted |= position.live_from is not None
                    position.live_from = None

    def _holds_too_much(self) -> bool:
        count = len(self._held)
        return count > self._limit or (count > 1 and self._held_bytes > self._bytes_max)

    def _position(self, history: int) -> HistoryProgress:
        if (position := self._positions.get(history)) is None:
            position = self._positions[history] = HistoryProgress()
        return position

    def _hold(self) -> None:
        if self._timer is None:
            self._held_at = self._progress_at = self._loop.time()
            self._timer = self._loop.call_later(self._merge_s / 8, self._poll)

    def _poll(self) -> None:
        self._timer = self._loop.call_later(self._merge_s / 8, self._poll)
        self._review()

    def _review(self) -> None:
        """Release the held samples unless a history is still on its way."""
        now = self._loop.time()
        declared = self._domain.matching.histories_of(self)
        if self._receiving or not self._due.isdisjoint(declared):
            if now < self._progress_at + STALLED_S:
                return
            _LOG.warning(
                "reader of %r received no history for %g s and continues with live samples",
                self.pattern.text,
                STALLED_S,
            )
        elif now < self._held_at + self._merge_s and (
            self._due
            or any(self._position(each).live_from is None for each in declared)
            or (self._replay and self._joining())
        ):
            return
        self._release()
        if len(self._positions) > self._positions_max:
            self._positions = {each: self._position(each) for each in declared}
            self._positions_max = len(declared) + CLOSED_WRITERS_MAX

    def _release(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._due.clear()
        self._receiving.clear()
        self._queue_replay()
        while self._held:
            item = self._held.popleft()
            if isinstance(item, Sample):
                self._pass_on(item)
            else:
                super().tell_change(item)
        self._held_bytes = 0
        if self._incomplete:
            self._recover_soon()

    def _queue_replay(self) -> None:
        runs = [sorted(run, key=lambda entry: entry[0].rank) for run in self._replay.values()]
        self._replay, self._replay_from, self._replay_bytes = {}, {}, 0
        replay = [sample for _, sample in heapq.merge(*runs, key=_replay_order)]
        if replay and self._domain.causal and not self._due:
            # One writer's live sample may be the cause of a sample in another's later snapshot.
            stamp = attrgetter("stamp")
            live = sorted((each for each in self._held if isinstance(each, Sample)), key=stamp)
            self._held.clear()
            self._held_bytes = 0
            for sample in heapq.merge(replay, live, key=stamp):
                self._pass_on(sample)
        else:
            for sample in replay:
                self._pass_on(sample)

    def _pass_on(self, sample: Sample) -> None:
        if origin := origin_of(sample.meta):
            history, sequence = origin
            position = self._position(history)
            if not sample.replayed:
                if position.live_from is None:  # its writer closed before it learnt of this reader
                    position.live_from = 0
                if sequence < position.live_from:
                    return
                position.receive(sequence)
            if not self._last.add(sample, history, sequence, position.depth):
                counted = not sample.replayed and sequence < position.settled
                if not (counted or self._last.is_kept(sample, history, sequence, position.depth)):
                    self._lose(sample.source, position, 1)  # a newer one of its key overtook it
                return
            if self._last.owed:
                self._last.cancel(history, sample.key)
        else:
            if len(self._unnumbered) >= TOPICS_MAX:
                self._unnumbered.clear()
            self._unnumbered.add(sample.topic)
        if sample.delivered > self._queued_at:
            self._queued_at = sample.delivered
        dropped = self.counters.dropped
        super().put((sample,))
        if self._overflow is Overflow.DROP_NEWEST and self.counters.dropped != dropped:
            self._owe_if_last(sample)

    # Last values that did not reach the application.

    def _is_kept(self, sample: Sample) -> bool:
        origin = origin_of(sample.meta)
        position = self._positions.get(origin[0]) if origin else None
        return origin is not None and self._last.is_kept(
            sample, *origin, position.depth if position else 1
        )

    def _has_expired(self, sample: Sample) -> bool:
        return super()._has_expired(sample) and not self._is_kept(sample)

    def _outlived(self, sample: Sample) -> Sample | None:
        if self._is_kept(sample):
            return replace(sample, replayed=True)
        return super()._outlived(sample)

    def _discard_oldest(self) -> None:
        oldest = self._queue.popleft()
        if isinstance(oldest, Sample):
            self._bytes_in -= len(oldest.data)
            self._owe_if_last(oldest)

    def _owe_if_last(self, sample: Sample) -> None:
        if (origin := origin_of(sample.meta)) and self._last.is_kept(sample, *origin, 1):
            self._last.owe(replace(sample, replayed=True), origin[0])
            self._recover_soon()

    def _repair(self, sample: Sample, history: int, sequence: int, missed: bool = False) -> bool:
        """Owe a sample unless its key has a newer one. `missed`: no counter includes it yet."""
        position = self._position(history)
        if not self._last.add(sample, history, sequence, position.depth):
            return False
        lose = partial(self._lose, sample.source, position, 1)
        self._last.owe(sample, history, lose if missed else None)
        self._recover_soon()
        return True

    def _lose(self, name: str, position: HistoryProgress, samples: int) -> None:
        if samples:
            self.counters.lost += samples
            super().missed(
                WritingMember(name, position.incarnation), samples, 0, self._queued_at + 1
            )

    def announce(self, member: ProcessId, history: int, end: int) -> None:
        """Internal: a writer has written all samples below `end`."""
        position = self._position(history)
        if position.member in (None, member):
            position.member = member
            position.announce(self._loop.time(), end)
            if position.announced:
                self._is_unmatched(history, position)
                self._incomplete[history] = position
                self._recover_soon()

    def missed(self, source: WritingMember, samples: int, stamp: int, delivered: int) -> None:
        """Internal: also stop waiting for the other missing samples of this source."""
        super().missed(source, samples, stamp, delivered)
        self.expect_gaps(source.incarnation)

    def expect_gaps(self, incarnation: int) -> None:
        """Internal: the link has lost samples of this source, so stop waiting for missing ones."""
        if incarnation not in self._lossy and len(self._lossy) >= self._positions_max:
            self._lossy &= {each.incarnation for each in self._positions.values()}
        self._lossy.add(incarnation)
        self._recover_soon()

    def is_numbered(self, topic: str) -> bool:
        """Internal: whether all samples of a topic so far have belonged to a history."""
        return topic not in self._unnumbered

    def matches_changed(self) -> None:
        """Internal: also count what can no longer be requested."""
        super().matches_changed()
        self._open = None
        if self._incomplete:
            self._recover_soon()

    def _recover_soon(self, pause_s: float = RECOVER_MIN_S) -> None:
        if self._recovery is None and not self.closed:
            self._recovery = self._loop.call_later(pause_s, self._recover, pause_s)

    def _recover(self, pause_s: float) -> None:
        """Queue the samples owed that fit, and request those that will no longer arrive live."""
        self._recovery = None
        if self.closed or self._abandoned:
            return
        waiting = self._request_overdue()
        pause_s = min(2 * pause_s, RECOVER_MAX_S)
        if self._queue_owed():
            pause_s = RECOVER_MIN_S
        if waiting or self._last.owed:
            self._recover_soon(pause_s)

    def _queue_owed(self) -> bool:
        before = self.counters.delivered
        while (
            self._timer is None
            and (sample := self._last.first()) is not None
            and not self._is_full(len(sample.data))
        ):
            self._last.remove_first()
            super().put((sample,))
        return self.counters.delivered != before

    def _is_unmatched(self, history: int, position: HistoryProgress) -> bool:
        """Return whether a history's writer is no longer matched, and update `withdrawn`."""
        matching, member = self._domain.matching, position.member
        if self._open is None:
            self._open = matching.histories_of(self, connected=False)
        unmatched = history not in self._open
        if member is not None and matching.is_known(member):
            position.withdrawn = unmatched
        return unmatched

    def _request_overdue(self) -> bool:
        """Return whether a request may become due later. A closed writer's samples are lost."""
        now, waiting, matching = self._loop.time(), False, self._domain.matching
        for history, position in list(self._incomplete.items()):
            member, closed = position.member, self._is_unmatched(history, position)
            if member is None or (closed and not position.source):
                del self._incomplete[history]
                continue
            if not closed and (position.requested or not matching.is_known(member)):
                continue  # the response follows, or the whole history when it reconnects
            wait_s = self._arrival_s
            if closed and not position.withdrawn:
                wait_s = GONE_S
            elif position.interrupted or position.incarnation in self._lossy:
                wait_s = min(wait_s, LOSSY_S)
            ranges = position.overdue(now - wait_s)
            if not position.announced:
                del self._incomplete[history]
                continue
            waiting |= wait_s < math.inf
            if not ranges or self._timer is not None:
                continue
            if closed:
                lost = sum(b - a for a, b in position.settle(ranges[-1][1]))
                self._lose(position.source, position, lost)
            elif position.live_from is not None and not position.interrupted:
                position.requested = ranges[-1][1]
                self.request(member, history, ranges)
        return waiting
