"""The order in which a reader's `Merge` releases complete logs, in a form that tasks can share.

`Replay` makes the decisions of `records.merge.Merge`, which is its reference in the tests. It
differs in three ways. It can stop before any step and continue elsewhere from a small
`ReplayState`. It needs only the rows of the steps that it takes. And a waiting stream sleeps until
its cause is released, so the cost does not grow with the number of streams that wait.

A row is *scanned* when it is the oldest among the heads of the logs. It is then released or *held*.
Held rows are released in rounds: first topic by topic, by timestamp, for the streams that are
*joined*; then stream by stream for the others. Both go in the order in which they began to wait.
A stream is joined if it is spread over logs, or has ever waited together with one that is.
"""

from collections import Counter, defaultdict, deque
from heapq import heapify, heappop, heappush, heapreplace
from math import inf
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from orderwire.base.tabular.arrays import I64, integers
from orderwire.pipeline.queries.order.blocks import OrderLayout, causes_of

UNLIMITED = 2**63 - 1
IDLE = -2
ROUND = -1
"""`ReplayState.step` has `IDLE` or `ROUND`, or else the topic or lane where a round stopped."""


class ReplayState(NamedTuple):
    """Everything that a `Replay` remembers. All zeros is the beginning, except for `step`."""

    position: I64
    """By log: the rows scanned."""
    delivered: I64
    """By stream: the last number released or skipped."""
    logged: I64
    """By lane: the highest number scanned."""
    newest: I64
    """By writer: its latest stream, plus one."""
    joined: I64
    skewed: I64
    """By stream: whether a deadlock has shown that its timestamps contradict its causes."""
    finished: I64
    """By Kafka topic: whether all its rows had been scanned at the last fetch."""
    former: I64
    """By stream, until it releases a row: its writer's previous stream, plus one."""
    former_number: I64
    """By stream: the number that the former stream must have delivered first."""
    awaits: I64
    """By stream: whether some log may have further rows of the former stream."""
    since: I64
    """By topic, and then by lane: how many rows had been scanned when it began to wait."""
    stale: I64
    """By lane: the number of its first held row, if another lane has delivered that number."""
    step: I64
    """The log and index of the row that began the current run, the round, and a pending fetch."""

    @classmethod
    def first(cls, layout: OrderLayout) -> "ReplayState":
        """Return the state before the first row."""
        streams = len(layout.ids)
        lanes = len(layout.log)
        sizes = dict.fromkeys(cls._fields, streams) | {
            "position": len(layout.size),
            "finished": layout.kafka_topic.max() + 1,
            "since": layout.topic.max() + 1 + lanes,
            "logged": lanes,
            "stale": lanes,
        }
        zeros = cls(**{name: np.zeros(size, np.int64) for name, size in sizes.items()})
        return zeros._replace(step=np.array([-1, 0, IDLE, 0]))

    def floors(self, layout: OrderLayout) -> I64:
        """Return, by lane, the number above which its scanned rows are held."""
        return np.where(self.stale > 0, self.stale - 1, self.delivered[layout.stream])


class Box(NamedTuple):
    """Where a `Replay` stops: before it would look at, or release, a row beyond these limits."""

    ends: I64
    """By log: the first index that it does not have."""
    goals: I64
    """By stream: the highest number of a held row that it may release."""

    @classmethod
    def whole(cls, layout: OrderLayout) -> "Box":
        """Return a box that holds all rows."""
        return cls(layout.size, np.full(len(layout.ids), UNLIMITED))


def _view(column: I64) -> Any:
    """Return a column that is fast to index from Python."""
    return np.ascontiguousarray(column, np.int64).data


class Replay:
    """Releases prepared rows, which are sorted by log and index, from a state to a box's limit.

    The rows are those to scan and, of each lane, the held ones up to the first beyond the box. A
    reader fetches `fetch` rows of a log at a time, which ends a run and updates
    `ReplayState.finished`. `keys` replaces the timestamps and numbers that choose among the heads
    of the logs.

    `advance` repeatedly takes the first of these steps that applies:

    1. Continue the run that began at the row `_run`.
    2. Release held rows, unless `_round` is `IDLE`.
    3. Fetch if `_refetch` is set, which starts a round.
    4. Stop if `_starved` is set, or the steps are used up.
    5. Scan the oldest head. That may begin a run, and starts a round if rows are held.
    6. Break a deadlock if rows are held. Otherwise all rows are done.
    """

    def __init__(
        self,
        layout: OrderLayout,
        rows: pa.Table,
        start: ReplayState,
        box: Box,
        fetch: int,
        keys: tuple[I64, I64] | None = None,
    ) -> None:
        self.released: list[int] = []
        self.position: list[int] = start.position.tolist()
        self._scanned = sum(self.position)
        self._fetch = fetch
        self._steps_max = inf
        self._ends = box.ends.tolist()
        self._goals = box.goals.tolist()
        self._load_layout(layout)
        self._load_state(layout, start)

        lane, index, number, stamp, fresh = (
            integers(rows, name) for name in ("lane", "index", "number", "stamp", "fresh")
        )
        stream = layout.stream[lane]
        log = layout.log[lane]
        self._lane = _view(lane)
        self._number = _view(number)
        self._stamp = _view(stamp)
        self._fresh = _view(fresh)
        self._index = _view(index)
        time, tiebreak = keys or (stamp, number * layout.spread[stream])
        self._time = _view(time)
        self._tiebreak = _view(tiebreak)
        self._bounds, self._cited, self._cited_number = map(_view, causes_of(rows))
        self._seek(layout, start, box, log, index)

        self._held: dict[int, deque[int]] = {}
        """Lane → its held rows, in order. No entry is empty."""
        self._firsts: defaultdict[int, list[tuple[int, int, int]]] = defaultdict(list)
        """Joined stream → heap of the number, negated lane and row of its lanes' first rows."""
        self._waiting = [0] * self._topics
        """By topic: the lanes of joined streams that hold rows."""
        self._awake: defaultdict[int, list[tuple[int, int, int]]] = defaultdict(list)
        """Topic → heap of the timestamp, stream and first row of streams that may be due."""
        self._queue: list[tuple[int, tuple[bool, int, int]]] = []
        """Heap of the round and priority of the topics and lanes that may release rows."""
        self._queued: set[int] = set()
        self._current_entry: tuple[int, tuple[Any, ...]] = 0, ()
        self._forced = -1
        """The length of `released` when a stream that is not joined last broke a cycle."""
        self._sleepers: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
        """Stream → heap of the awaited number and the stream that waits for it."""
        self._watchers: dict[int, list[int]] = {}
        """Lane → the streams whose first row must not overtake this lane's."""
        beginning_sources = np.unique(layout.source[stream[number == 1]]).tolist()
        self._oldest: dict[int, list[tuple[int, int]]] = {
            source: [] for source in beginning_sources
        }
        """Source with a stream still to begin → heap of its lanes' first held rows, by time."""

        scanned = index < start.position[log]
        unreleased = number > start.floors(layout)[lane]
        held = (fresh > 0) & scanned & unreleased
        self._restore(np.flatnonzero(held).tolist(), start.since.tolist())

    def _load_layout(self, layout: OrderLayout) -> None:
        """Copy the layout into lists, which are faster to index than arrays."""
        self._size = layout.size.tolist()
        self._stream = layout.stream.tolist()
        self._log = layout.log.tolist()
        self._lane_bounds = np.searchsorted(layout.stream, np.arange(len(layout.ids) + 1)).tolist()
        self._topic = layout.topic.tolist()
        self._source = layout.source.tolist()
        self._writer = layout.writer.tolist()
        self._spread = layout.spread.tolist()
        self._kafka_topic = layout.kafka_topic.tolist()
        self._changed = layout.changed.tolist()
        self._partition_counts = Counter(self._kafka_topic)
        self._topics = int(layout.topic.max()) + 1

    def _load_state(self, layout: OrderLayout, start: ReplayState) -> None:
        """Copy the parts of a state that do not refer to rows."""
        self._delivered = [*start.delivered.tolist(), 0]  # the last is for absent streams
        self._logged = start.logged.tolist()
        self._newest = start.newest.tolist()
        self._joined = (start.joined | layout.spread).tolist()
        self._skewed = start.skewed.tolist()
        self._finished = start.finished.tolist()
        self._former = start.former.tolist()
        self._former_number = start.former_number.tolist()
        self._awaits = start.awaits.tolist()
        self._since = [0] * len(start.since)
        begun = np.bincount(layout.stream, start.logged > 0) > 0
        self._begun = (begun | (layout.ids < 0)).tolist()  # plain records have no incarnations
        awaiting = np.flatnonzero(start.awaits * start.former).tolist()
        self._successors = {self._former[stream] - 1: stream for stream in awaiting}

    def _seek(
        self, layout: OrderLayout, start: ReplayState, box: Box, log: I64, index: I64
    ) -> None:
        """Find the next row of each log, and the row that began the current run."""
        log_base = np.append(0, np.cumsum(layout.size))
        row_keys = log_base[log] + index
        self._cursor = np.searchsorted(row_keys, log_base[:-1] + start.position).tolist()
        """By log: the next row to scan."""

        unfinished = start.position < layout.size
        self._unfinished = Counter(layout.kafka_topic[unfinished].tolist())
        """By Kafka topic: its logs that have rows left to scan."""
        self._exhausted = [topic for topic in self._partition_counts if not self._unfinished[topic]]
        """The Kafka topics without any, which the next fetch marks as finished."""
        at_limit = start.position >= box.ends
        self._starved = bool(np.any(unfinished & at_limit))
        """Whether a log has further rows beyond the box, so that the oldest head is unknown."""

        self._heads: list[tuple[int, int, int]] = []
        """Heap of the time and tiebreak of each log's next row, and the log."""
        for open_log in np.flatnonzero(~at_limit).tolist():
            row = self._cursor[open_log]
            self._heads.append((self._time[row], self._tiebreak[row], open_log))
        heapify(self._heads)

        run_log, run_index, self._round, self._refetch = start.step.tolist()
        self._run = -1
        """The row that began the current run, or -1."""
        if run_log >= 0:
            self._run = int(np.searchsorted(row_keys, log_base[run_log] + run_index))

    def _restore(self, held: list[int], since: list[int]) -> None:
        """Rebuild the queues of held rows, and resume an interrupted round."""
        for row in held:
            lane = self._lane[row]
            if lane in self._held:
                self._held[lane].append(row)
            else:
                self._hold(lane, row)
        for unit, waits in enumerate(self._since):
            if waits:
                self._since[unit] = since[unit] or -1  # only a guessed state lacks the time
        if self._round >= 0:
            self._current_entry = 0, self._priority(self._round)
            self._queue.append(self._current_entry)
        for lane in self._held:
            self._wake(self._stream[lane])

    def state(self) -> ReplayState:
        """Return the state. Two replays at the same step return equal ones."""
        stale = [0] * len(self._log)
        for lane, rows in self._held.items():
            first_number = self._number[rows[0]]
            if first_number <= self._delivered[self._stream[lane]]:
                stale[lane] = first_number
        run_log = -1
        run_index = 0
        if self._run >= 0:
            run_log = self._log[self._lane[self._run]]
            run_index = self._index[self._run]
        return ReplayState(
            position=np.array(self.position, np.int64),
            delivered=np.array(self._delivered[:-1], np.int64),
            logged=np.array(self._logged, np.int64),
            newest=np.array(self._newest, np.int64),
            joined=np.array(self._joined, np.int64),
            skewed=np.array(self._skewed, np.int64),
            finished=np.array(self._finished, np.int64),
            former=np.array(self._former, np.int64),
            former_number=np.array(self._former_number, np.int64),
            awaits=np.array(self._awaits, np.int64),
            since=np.array(self._since, np.int64),
            stale=np.array(stale, np.int64),
            step=np.array([run_log, run_index, self._round, self._refetch], np.int64),
        )

    def advance(self, steps: float = inf) -> bool:
        """Scan or release about this many rows at most. Return whether all rows are done."""
        self._steps_max = self._scanned + len(self.released) + steps
        while True:
            if self._run >= 0 and not self._continue_run():
                return False
            if self._round != IDLE and not self._release_held():
                return False
            if self._refetch:
                self._fetched()
            elif self._starved or self._scanned + len(self.released) >= self._steps_max:
                return False
            elif self._heads:
                self._scan()
            elif not self._held:
                return True
            elif not self._break_deadlock():
                return False

    def _take_oldest_head(self) -> int:
        """Advance the log with the oldest head, and return that row."""
        log = self._heads[0][2]
        row = self._cursor[log]
        following = row + 1
        self._cursor[log] = following
        position = self.position[log] + 1
        self.position[log] = position
        self._scanned += 1
        if position < self._ends[log]:
            heapreplace(self._heads, (self._time[following], self._tiebreak[following], log))
            self._refetch = not position % self._fetch
            return row  # type: ignore[no-any-return]
        heappop(self._heads)
        if position < self._size[log]:
            self._starved = True
            self._refetch = not position % self._fetch
        else:
            self._refetch = not self._heads
            topic = self._kafka_topic[log]
            self._unfinished[topic] -= 1
            if not self._unfinished[topic]:
                self._exhausted.append(topic)
        return row  # type: ignore[no-any-return]

    def _fetched(self) -> None:
        if self._exhausted:
            for topic in self._exhausted:
                self._finished[topic] = True
            self._exhausted.clear()
            for topic in self._awake:
                self._enqueue(topic)
        self._refetch = False
        self._round = ROUND

    def _scan(self) -> None:
        row = self._take_oldest_head()
        lane = self._lane[row]
        number = self._number[row]
        stream = self._stream[lane]
        if not self._begun[stream]:
            self._begin(stream)
        if stream in self._successors:
            self._delay_successor(stream, row)
        waiting = self._waiting[self._topic[stream]]
        if waiting and not self._joined[stream]:
            self._join(stream, lane)
        if not self._fresh[row]:
            return
        awaits = self._awaits[stream]
        if awaits and not self._logged[lane]:
            self._wake(stream)
        self._logged[lane] = number
        last = self._delivered[stream]
        if number <= last:
            return
        if lane in self._held:
            self._held[lane].append(row)
            return
        joined = self._joined[stream]
        if joined and (waiting or awaits or number != last + 1):
            self._hold(lane, row)
            if self._firsts[stream][0][2] == row:
                self._wake(stream)
        elif self._is_due(stream, row):
            self._release(stream, row)
            if self._held and not joined:
                self._run = row
        else:
            self._hold(lane, row)
        if self._held:
            self._round = ROUND

    def _continue_run(self) -> bool:
        """Release the successors of a row that have its causes, ahead of all held rows."""
        first = self._run
        heads = self._heads
        bounds = self._bounds
        lane = self._lane[first]
        stream = self._stream[lane]
        log = self._log[lane]
        causes = slice(bounds[first], bounds[first + 1])
        while not self._refetch:
            if self._starved:
                return False
            row = self._cursor[log]
            if (
                not heads
                or heads[0][2] != log
                or self._lane[row] != lane
                or self._number[row] != self._delivered[stream] + 1
                or (len(heads) > 1 and heads[0][0] >= min(heads[1:3])[0])
            ):
                break
            own = slice(bounds[row], bounds[row + 1])
            if own.start < own.stop and (
                self._cited[own] != self._cited[causes]
                or self._cited_number[own] != self._cited_number[causes]
            ):
                break
            self._logged[lane] = self._number[row]
            self._release(stream, self._take_oldest_head())
        self._run = -1
        return True

    def _begin(self, stream: int) -> None:
        """Place a stream after the scanned rows of its writer's previous incarnation."""
        self._begun[stream] = True
        former = self._newest[self._writer[stream]] - 1
        if former >= 0 and not self._joined[former]:
            rows = self._held.get(self._lane_bounds[former])
            if rows and stream in self._cited[self._bounds[rows[0]] : self._bounds[rows[0] + 1]]:
                return  # this is the earlier one, which another member has appended late
        self._newest[self._writer[stream]] = stream + 1
        if former >= 0:
            self._former[stream] = former + 1
            self._former_number[stream] = max(self._logged_by_lane(former))
            if self._joined[stream] or self._joined[former]:
                self._joined[stream] = self._awaits[stream] = True
                self._successors[former] = stream

    def _logged_by_lane(self, stream: int) -> list[int]:
        first = self._lane_bounds[stream]
        end = self._lane_bounds[stream + 1]
        logged: list[int] = self._logged[first:end]
        return logged

    def _delay_successor(self, stream: int, row: int) -> None:
        """Make the next incarnation also wait for this row, unless that refutes their order."""
        successor = self._successors[stream]
        log = self._log[self._lane[row]]
        lanes = range(self._lane_bounds[successor], self._lane_bounds[successor + 1])
        if not self._awaits[successor]:
            del self._successors[stream]
        elif (
            any(self._log[lane] == log and self._logged[lane] for lane in lanes)
            or successor in self._cited[self._bounds[row] : self._bounds[row + 1]]
        ):
            self._newest[self._writer[stream]] = stream + 1
            self._former[successor] = self._former_number[successor] = self._awaits[successor] = 0
            self._wake(successor)
        elif self._number[row] > self._former_number[successor]:
            self._former_number[successor] = self._number[row]

    def _join(self, stream: int, lane: int) -> None:
        self._joined[stream] = True
        rows = self._held.get(lane)
        if rows:
            self._hold(lane, rows[0])
            self._held[lane] = rows
            self._wake(stream)

    def _hold(self, lane: int, row: int) -> None:
        """Create a lane's queue of held rows, with this row as its first."""
        stream = self._stream[lane]
        now = self._scanned
        self._held[lane] = deque((row,))
        self._since[self._topics + lane] = now
        if self._joined[stream]:
            heappush(self._firsts[stream], (self._number[row], -lane, row))
            topic = self._topic[stream]
            self._waiting[topic] += 1
            self._since[topic] = self._since[topic] or now
        oldest = self._oldest.get(self._source[stream])
        if oldest is not None:
            heappush(oldest, (self._stamp[row], row))

    def _pop(self, stream: int, lane: int) -> None:
        """Remove a lane's first held row, which must be the first of its stream."""
        rows = self._held[lane]
        rows.popleft()
        if rows:
            row = rows[0]
            if self._joined[stream]:
                heapreplace(self._firsts[stream], (self._number[row], -lane, row))
            oldest = self._oldest.get(self._source[stream])
            if oldest:
                heappush(oldest, (self._stamp[row], row))
        else:
            del self._held[lane]
            self._since[self._topics + lane] = 0
            if self._joined[stream]:
                heappop(self._firsts[stream])
                topic = self._topic[stream]
                self._waiting[topic] -= 1
                if not self._waiting[topic]:
                    self._since[topic] = 0
        if lane in self._watchers:
            for watcher in self._watchers.pop(lane):
                self._wake(watcher)

    def _is_due(self, stream: int, row: int) -> bool:
        """Whether a stream's first row can be released. If not, the stream sleeps until it may."""
        delivered = self._delivered
        cited = self._cited
        numbers = self._cited_number
        last = delivered[stream]
        number = self._number[row]
        delivered[stream] = number - 1  # earlier rows that are absent will not appear
        for at in range(self._bounds[row], self._bounds[row + 1]):
            if delivered[cited[at]] < numbers[at]:
                heappush(self._sleepers[cited[at]], (numbers[at], stream))
                break
        else:
            former = self._former[stream]
            if former and delivered[former - 1] < self._former_number[stream]:
                heappush(self._sleepers[former - 1], (self._former_number[stream], stream))
            elif number > 1 or not self._overtakes(stream, row):
                delivered[stream] = last
                return True
        if last < number - 1:
            self._notify(stream)
        return False

    def _overtakes(self, stream: int, row: int) -> bool:
        """Whether an older row waits that may be of this source's previous incarnation."""
        oldest = self._oldest[self._source[stream]]
        while oldest and oldest[0][0] < self._stamp[row] and not self._skewed[stream]:
            older = oldest[0][1]
            lane = self._lane[older]
            rows = self._held.get(lane)
            if rows and rows[0] == older:
                self._watchers.setdefault(lane, []).append(stream)
                return True
            heappop(oldest)
        return False

    def _release(self, stream: int, row: int) -> None:
        self.released.append(row)
        self._delivered[stream] = self._number[row]
        if self._former[stream]:
            self._former[stream] = self._former_number[stream] = 0
        if self._sleepers.get(stream):
            self._notify(stream)

    def _notify(self, stream: int) -> None:
        sleepers = self._sleepers[stream]
        delivered = self._delivered[stream]
        while sleepers and sleepers[0][0] <= delivered:
            _, sleeper = heappop(sleepers)
            self._wake(sleeper)

    def _wake(self, stream: int) -> None:
        if not self._joined[stream]:
            lane = self._lane_bounds[stream]
            if lane in self._held:
                self._enqueue(self._topics + lane)
            return
        firsts = self._firsts[stream]
        if firsts:
            row = firsts[0][2]
            topic = self._topic[stream]
            heappush(self._awake[topic], (self._stamp[row], stream, row))
            self._enqueue(topic)

    def _priority(self, unit: int) -> tuple[bool, int, int]:
        """Return a unit's sort key in a round: topics before lanes, then the longest wait first.

        A unit is a topic or a lane, numbered as in `ReplayState.since`.
        """
        return unit >= self._topics, self._since[unit], unit

    def _enqueue(self, unit: int) -> None:
        if unit not in self._queued and self._since[unit]:
            self._queued.add(unit)
            priority = self._priority(unit)
            round_number, current_priority = self._current_entry
            if priority <= current_priority:  # the current round has already passed this unit
                round_number += 1
            heappush(self._queue, (round_number, priority))

    def _release_held(self) -> bool:
        """Run rounds until nothing is due. Return False if they stop at a limit."""
        while self._queue:
            if self._queue[0][0] and len(self.released) == self._forced:
                # After a forced release, stop if the first round has released nothing.
                self._queue = []
                self._queued = set()
                break
            self._current_entry = heappop(self._queue)
            _, (_, _, unit) = self._current_entry
            self._round = unit
            self._queued.discard(unit)
            if unit < self._topics:
                completed = self._release_topic(unit)
            else:
                completed = self._release_lane(unit - self._topics)
            if not completed:
                heappush(self._queue, self._current_entry)
                return False
        self._current_entry = (0, ())
        self._round = IDLE
        return True

    def _must_stop(self, stream: int, row: int) -> bool:
        steps = self._scanned + len(self.released)
        return self._number[row] > self._goals[stream] or steps >= self._steps_max

    def _release_lane(self, lane: int) -> bool:
        stream = self._stream[lane]
        rows = self._held.get(lane)
        while rows and not self._joined[stream]:
            row = rows[0]
            if not self._is_due(stream, row):
                break
            if self._must_stop(stream, row):
                return False
            self._pop(stream, lane)
            self._release(stream, row)
        return True

    def _release_topic(self, topic: int) -> bool:
        """Release a topic's held rows by timestamp, up to the oldest gap."""
        awake = self._awake[topic]
        while awake:
            head = heappop(awake)
            _, stream, row = head
            firsts = self._firsts[stream]
            if not firsts or firsts[0][2] != row:
                continue
            ahead = self._number[row] - self._delivered[stream]
            if ahead > 0:
                awaits_former = self._awaits[stream] and self._keeps_awaiting(stream, row)
                if awaits_former or (ahead > 1 and self._spread[stream]):
                    heappush(awake, head)
                    break
                if not self._is_due(stream, row):
                    continue
            if self._must_stop(stream, row):
                heappush(awake, head)
                return False
            self._pop(stream, self._lane[row])
            if ahead > 0:
                self._release(stream, row)
            if firsts:
                following = firsts[0][2]
                heappush(awake, (self._stamp[following], stream, following))
        return True

    def _keeps_awaiting(self, stream: int, row: int) -> bool:
        """Return whether a stream still awaits a former stream.

        It stops once this stream is in every log, or all logs are scanned.
        """
        topic = self._kafka_topic[self._log[self._lane[row]]]
        if self._finished[topic] or self._is_in_every_log(stream, topic):
            self._awaits[stream] = False
        return bool(self._awaits[stream])

    def _is_in_every_log(self, stream: int, kafka_topic: int) -> bool:
        scanned_lanes = sum(map(bool, self._logged_by_lane(stream)))
        return scanned_lanes >= self._partition_counts[kafka_topic]

    def _deadlock_priority(self, lane: int) -> tuple[int, int]:
        """Return the timestamp of a lane's first held row, and when the lane began to wait."""
        row = self._held[lane][0]
        return self._stamp[row], self._since[self._topics + lane]

    def _break_deadlock(self) -> bool:
        """Drop the rules that rest on timestamps. In a cycle of causes, release the oldest row."""
        streams = {self._stream[lane] for lane in self._held}
        if all(self._skewed[stream] for stream in streams):
            lane = min(self._held, key=self._deadlock_priority)
            stream = self._stream[lane]
            row = self._firsts[stream][0][2] if self._joined[stream] else self._held[lane][0]
            if self._must_stop(stream, row):
                return False
            self._pop(stream, self._lane[row])
            self._release(stream, row)
            self._forced = -1 if self._joined[stream] else len(self.released)
        for lane in self._held:
            stream = self._stream[lane]
            self._skewed[stream] = True
            if self._joined[stream] or self._changed[self._log[lane]]:
                self._former[stream] = self._former_number[stream] = 0
            self._wake(stream)
        self._round = ROUND
        return True
