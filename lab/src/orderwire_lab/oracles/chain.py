"""Evidence for a causal order violation: the chain of events from one send to a later one.

Chains are computed on demand, for the few violations that are shown, in time linear in the events.
"""

import msgspec
import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import NEEDED, SEND, Columns, columns_of
from orderwire.audit.kernels.matching import match
from orderwire.audit.kernels.replay import replay_order, steps_of
from orderwire.audit.kernels.wellformed import drop_repeats


class ChainLink(msgspec.Struct, frozen=True, kw_only=True):
    """One event of a causal chain: a send, or a delivery."""

    process: int
    position: int
    kind: str
    time_ns: int
    source: int
    number: int


def causal_chain(
    table: pa.Table, earlier: tuple[int, int], later: tuple[int, int], members: int
) -> list[ChainLink]:
    """Return the sends and deliveries that lead from the send of `earlier` to that of `later`.

    Messages are (source, number). `table` holds one run's events, or at least those between the two
    sends. The result is empty unless these events show that `earlier` happened before `later`.
    """
    columns, _ = drop_repeats("", columns_of(table.select(list(NEEDED))))
    matches = match(columns, members)
    steps = steps_of(columns, matches)
    order = replay_order(steps, columns.time_ns[steps.rows])
    before: dict[int, int] = {}
    """Row of an event of the chain → row of the event before it."""
    first_dependent: dict[int, int] = {}
    """Process → row of its first event that has the earlier message in its past."""
    successor_sends: dict[int, int] = {}
    """Message index → row of its send, for `earlier` and each message that causally follows it."""
    for step in order.tolist():
        row, process, send = int(steps.rows[step]), int(steps.process[step]), int(steps.send[step])
        if steps.is_send[step]:
            name = (int(columns.source[row]), int(columns.number[row]))
            if name == earlier:
                first_dependent.setdefault(process, row)
                successor_sends[send] = row
            elif process in first_dependent:
                successor_sends[send] = row
                before[row] = first_dependent[process]
            if name == later:
                return (
                    _walked(columns, before, row)
                    if send in successor_sends and row in before
                    else []
                )
        elif process not in first_dependent and send in successor_sends:
            first_dependent[process] = row
            before[row] = successor_sends[send]
    return []


def _walked(columns: Columns, before: dict[int, int], row: int) -> list[ChainLink]:
    rows = [row]
    while rows[-1] in before:
        rows.append(before[rows[-1]])
    return [
        ChainLink(
            process=int(columns.process[row]),
            position=int(columns.position[row]),
            kind="send" if columns.kind[row] == SEND else "deliver",
            time_ns=int(columns.time_ns[row]),
            source=int(columns.source[row]),
            number=int(columns.number[row]),
        )
        for row in np.array(rows[::-1]).tolist()
    ]
