"""O1 for thousands of processes, without a vector clock per message.

A delivery is overtaken if its send is in the past of a message that the process delivered earlier.
If both have one sender, that is a FIFO violation. Otherwise the sender of the earlier message had a
delivery after that send, in any replay order. Only deliveries that meet this condition are
suspects, only their senders get a clock entry, and only the steps from their sends to them are
replayed. A clock is shared by consecutive sends and dropped after their last delivery.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from orderwire.audit.kernels.columns import Columns
from orderwire.audit.kernels.replay import Steps
from orderwire.base.tabular.arrays import I64, Bools

CLOCK_BYTES_MAX = 1 << 30
"""If the clocks in use would need more, the senders are divided among several replays."""
_CHUNK_STEPS = 65_536
_NONE = np.iinfo(np.int64).max


class Inversions(NamedTuple):
    """Indices of steps."""

    overtaken: I64
    witness: I64
    """For each overtaken delivery, the first delivery that has it in its past."""
    premature: I64
    """Deliveries that precede one of their causes, leaving out a process's own messages."""


def _highest(values: I64, groups: I64) -> I64:
    """Return the running maximum within each group. Groups ascend, and values are at least -1."""
    shift = groups * (int(values.max(initial=0)) + 2)
    return np.maximum.accumulate(values + shift) - shift


def _lowest_after(values: I64, groups: I64, none: int) -> I64:
    """Return the minimum of the later values of each group, all of which are below `none`."""
    shift = groups * (none + 1)
    lowest = np.minimum.accumulate((values + shift)[::-1])[::-1]
    later: I64 = np.minimum(np.append(lowest[1:], _NONE) - shift, none)[: len(values)]
    return later


def _groups(keys: I64) -> I64:
    return np.cumsum(np.append(False, keys[1:] != keys[:-1]))[: len(keys)]


def _live(starts: I64, stops: I64, length: int) -> I64:
    """Count the closed intervals that contain each index."""
    changes = np.bincount(starts, minlength=length + 1) - np.bincount(stops + 1, None, length + 1)
    return np.cumsum(changes[:length])


class CausalCheck:
    """Finds the inversions of a log whose happened-before has no cycle."""

    def __init__(self, columns: Columns, steps: Steps, order: I64, members: int) -> None:
        """`order` is a replay order of the steps."""
        self._steps, self._order, self._members = steps, order, members
        self._source = columns.source[steps.rows]
        self._sent = np.flatnonzero(steps.is_send)[steps.send]
        """The step of each step's send."""
        self._number = (
            steps.send
            - np.searchsorted(steps.process[steps.is_send], np.arange(members))[self._source]
        )
        """How many messages its sender had sent before."""
        self._rank = np.empty(len(order), np.int64)
        self._rank[order] = np.arange(len(order))
        self._witness = np.full(len(order), _NONE)
        self._premature = np.zeros(len(order), np.bool_)

    def inversions(self) -> Inversions:
        """Run the check."""
        steps, rank, sent = self._steps, self._rank, self._sent
        delivered = np.flatnonzero(~steps.is_send)
        pair = steps.process[delivered] * self._members + self._source[delivered]
        by_pair = np.argsort(pair, kind="stable")
        self._same_sender(delivered[by_pair], _groups(pair[by_pair]))
        # The rank of the last delivery that a step's sender had before the send.
        informed = _highest(np.where(steps.is_send, -1, rank), steps.process)[sent]
        suspect = np.zeros(len(rank), np.bool_)
        reach = _highest(informed[delivered], steps.process[delivered])
        suspect[delivered] = reach > rank[sent[delivered]]
        suspects = delivered[by_pair][suspect[delivered[by_pair]]]
        if len(suspects):
            senders = np.unique(self._source[suspects])
            last_use = np.zeros(len(rank) + 1, np.int64)
            np.maximum.at(last_use, informed[delivered], rank[delivered])
            shared = np.flatnonzero(last_use[:-1])
            clocks = int(_live(shared, last_use[shared], len(rank)).max()) + 3 * self._members
            kind = np.min_scalar_type(int(self._number.max()) + 1)
            passes = -(-clocks * len(senders) * kind.itemsize // CLOCK_BYTES_MAX)
            for some in np.array_split(senders, min(passes, len(senders))):
                self._replay(suspects[np.isin(self._source[suspects], some)], some, kind)
        overtaken = np.flatnonzero(self._witness != _NONE)
        return Inversions(overtaken, self._witness[overtaken], np.flatnonzero(self._premature))

    def _same_sender(self, delivered: I64, pair: I64) -> None:
        number = self._number[delivered]
        none = int(number.max(initial=0)) + 1
        keys = number + pair * none
        highest = np.maximum.accumulate(keys)
        first = np.searchsorted(highest, keys[late := highest > keys], "right")
        self._witness[delivered[late]] = delivered[first]
        remote = self._source[delivered] != self._steps.process[delivered]
        self._premature[delivered] = remote & (_lowest_after(number, pair, none) < number)

    def _replay(self, suspects: I64, senders: I64, kind: np.dtype[Any]) -> None:
        """Check the suspects of these senders, which are sorted by process, sender and step."""
        steps, none = self._steps, np.iinfo(kind).max
        entry = np.full(self._members, -1)
        entry[senders] = np.arange(len(senders))
        process, number = steps.process[suspects], self._number[suspects]
        pair = _groups(cell := process * len(senders) + entry[self._source[suspects]])
        by_number = np.lexsort((number, pair))
        firsts = np.flatnonzero(np.append(True, pair[1:] != pair[:-1]))
        # Per process and sender: the lowest suspect to come, and the lowest without a witness.
        pending = np.full((self._members, len(senders)), none, kind)
        pending.ravel()[cell[firsts]] = number[by_number][firsts]
        unproved = pending.copy()
        then_pending = np.full(len(steps.rows), -1)
        then_pending[suspects] = _lowest_after(number, pair, min(none, len(steps.rows)))
        ordered, numbers, cells = suspects[by_number].data, number[by_number].data, cell.data
        cursors = dict(zip(cell[firsts].tolist(), firsts.tolist(), strict=True))
        witness, premature, own_entry = self._witness.data, self._premature.data, entry.tolist()
        pendings, unproveds = list(pending), list(unproved)
        known: list[Any] = [None] * self._members
        shared = [False] * self._members
        carried: dict[int, Any] = {}
        for step, at, sent, source, count, last, passes_on, then in self._needed(
            suspects, then_pending
        ):
            if step == sent:
                if known[at] is not None and not last:
                    carried[sent], shared[at] = known[at], True
                continue
            clock = carried.pop(sent, None) if last else carried.get(sent)
            column = own_entry[source]
            if then >= 0:
                pendings[at][column] = then
            if clock is not None and (hits := np.count_nonzero(clock > pendings[at])):
                own = own_entry[at]
                if source != at and hits > (own >= 0 and clock[own] > pendings[at][own]):
                    premature[step] = True
                for each in (clock > unproveds[at]).nonzero()[0].tolist():
                    key, limit = at * len(senders) + each, clock.item(each)
                    cursor, lowest = cursors[key], none
                    while cursor < len(cells) and cells[cursor] == key:
                        if numbers[cursor] >= limit:
                            lowest = numbers[cursor]
                            break
                        if (late := ordered[cursor]) > step and step < witness[late]:
                            witness[late] = step
                        cursor += 1
                    cursors[key], unproveds[at][each] = cursor, lowest
            if passes_on and (clock is not None or column >= 0):
                if (mine := known[at]) is None:
                    mine = np.zeros(len(senders), kind) if clock is None else clock.copy()
                elif clock is not None:
                    mine = np.fmax(mine, clock) if shared[at] else np.fmax(mine, clock, mine)
                elif shared[at]:
                    mine = mine.copy()
                if column >= 0 and mine.item(column) <= count:
                    mine[column] = count + 1
                known[at], shared[at] = mine, False

    def _needed(self, suspects: I64, more: I64) -> Iterator[tuple[Any, ...]]:
        """Yield the steps that lie between a suspect's send and its delivery, in replay order.

        With each come its process, send, sender and number; whether it is the last step of its
        message; whether the process sends later; and its element of `more`.
        """
        steps, rank, sent = self._steps, self._rank, self._sent
        needed = self._order[_live(rank[sent[suspects]], rank[suspects], len(rank)) > 0]
        last = np.zeros(len(rank), np.int64)
        np.maximum.at(last, sent[needed], rank[needed])
        last_send = np.full(self._members, -1)
        np.maximum.at(last_send, self._source, sent)
        for start in range(0, len(needed), _CHUNK_STEPS):
            some = needed[start : start + _CHUNK_STEPS]
            process = steps.process[some]
            columns: tuple[I64 | Bools, ...] = (
                *(some, process, sent[some], self._source[some], self._number[some]),
                *(last[sent[some]] == rank[some], some < last_send[process], more[some]),
            )
            yield from zip(*(column.tolist() for column in columns), strict=True)
