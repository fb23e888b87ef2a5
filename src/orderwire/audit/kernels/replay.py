"""Orders sends and deliveries for a replay, with every cause before its effects.

The steps are sorted by time. If that order proves inconsistent with causality, they are sorted
topologically, in linear time. A replay computes the same vector clocks in any such order.
"""

import heapq
from array import array
from dataclasses import dataclass

import numpy as np

from orderwire.audit.kernels.columns import DELIVER, Columns
from orderwire.audit.kernels.matching import Matches, first_of
from orderwire.base.tabular.arrays import I64, Bools


@dataclass(frozen=True, slots=True)
class Steps:
    """Sends and first deliveries, by process and position."""

    rows: I64
    """Row of each step, ascending."""
    process: I64
    send: I64
    """Index of the message's send among the matches."""
    is_send: Bools


def steps_of(columns: Columns, matches: Matches) -> Steps:
    """Return the events that create causality: sends, and first deliveries at each destination.

    Discards create none. Deliveries whose send is outside the slice are omitted.
    """
    delivered = columns.kind[matches.rows] == DELIVER
    rows, send = matches.rows[delivered], matches.send[delivered]
    first = first_of(send, columns.process[rows], matches.members)
    message = np.full(len(columns), -1, np.int64)
    message[rows[first]] = send[first]
    message[matches.send_rows] = np.arange(len(matches.send_rows))
    is_send = np.zeros(len(columns), np.bool_)
    is_send[matches.send_rows] = True
    rows = np.flatnonzero(message >= 0)
    return Steps(rows, columns.process[rows], message[rows], is_send[rows])


def replay_order(steps: Steps, time_ns: I64) -> I64:
    """Return the steps' indices in an order that puts every cause before its effects.

    `time_ns` is the time of each step.  In a trace whose happened-before has a cycle, which no
    real run has, deliveries on the cycle come before their sends.
    """
    order = np.argsort(time_ns, kind="stable")
    rank = np.empty(len(order), np.int64)
    rank[order] = np.arange(len(order))
    same = steps.process[1:] == steps.process[:-1]
    local = bool(np.all(rank[1:][same] > rank[:-1][same]))
    sent = np.empty(int(np.count_nonzero(steps.is_send)), np.int64)
    sent[steps.send[steps.is_send]] = rank[steps.is_send]
    carried = bool(np.all(sent[steps.send[~steps.is_send]] < rank[~steps.is_send]))
    if local and carried:
        return order
    return _topological(steps, time_ns)


def _topological(steps: Steps, time_ns: I64) -> I64:
    """Run every process until it waits for a message whose send is still to come."""
    process, send, is_send = steps.process.data, steps.send.data, steps.is_send.data
    count = len(process)
    sent, freed = bytearray(count), bytearray(count)
    waiting: dict[int, list[int]] = {}
    ready: list[int] = np.flatnonzero(np.diff(steps.process, prepend=-1))[::-1].tolist()
    blocked: set[int] = set()
    oldest: list[tuple[int, int]] = []  # only a cycle moves blocked steps here
    order = array("q")
    while ready or blocked or oldest:
        if not ready:
            while blocked:
                heapq.heappush(oldest, (int(time_ns[at := blocked.pop()]), at))
            _, at = heapq.heappop(oldest)
            if freed[at]:
                continue
            freed[at] = True
        else:
            at = ready.pop()
        if not is_send[at] and not sent[send[at]] and not freed[at]:
            waiting.setdefault(send[at], []).append(at)
            blocked.add(at)
            continue
        order.append(at)
        if is_send[at]:
            sent[send[at]] = True
            for waiter in waiting.pop(send[at], ()):
                if not freed[waiter]:
                    freed[waiter] = True
                    blocked.discard(waiter)
                    ready.append(waiter)
        if at + 1 < count and process[at + 1] == process[at]:
            ready.append(at + 1)
    assert len(order) == count, f"replayed {len(order)} of {count} steps"
    return np.array(order, np.int64)
