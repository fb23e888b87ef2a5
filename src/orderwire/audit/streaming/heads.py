"""The streaming audit's progress in the timeline of each incarnation."""

import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import END, SEND, TIME_MIN, Columns, group_starts
from orderwire.audit.kernels.lives import LIFE_BITS, life_in
from orderwire.audit.kernels.wellformed import STRETCHES, Head


def move_heads(heads: dict[int, Head], past: dict[str, Head], new: Columns) -> None:
    """Advance each process's head past its new events.

    The heads of earlier incarnations move to `past`, which is keyed by "process,incarnation".
    """
    life = life_in(new.position)
    start = np.flatnonzero(group_starts(new.process, life)).tolist()
    for at, stop in zip(start, [*start[1:], len(new)], strict=False):
        process, begin = int(new.process[at]), int(life[at]) << LIFE_BITS
        head = heads.get(process, Head())
        if head.position < begin:  # a new incarnation, with its own counters
            if head.position:
                past[f"{process},{head.position >> LIFE_BITS}"] = head
            head = Head(position=begin, number=begin)
        sends = np.flatnonzero(new.kind[at:stop] == SEND)
        heads[process] = Head(
            position=int(new.position[stop - 1]) + 1,
            number=int(new.number[at + sends[-1]]) + 1 if len(sends) else head.number,
            time_ns=int(new.time_ns[stop - 1]),
            ended=head.ended or bool(new.kind[stop - 1] == END),
        )


def stretches_of(heads: dict[int, Head], past: dict[str, Head]) -> pa.Table:
    """Return one row of `STRETCHES` per incarnation, from its start to its head."""
    every = [(int(life.split(",")[0]), head) for life, head in past.items()]
    rows = []
    for process, head in (*every, *sorted(heads.items())):
        begin = head.position >> LIFE_BITS << LIFE_BITS
        numbers = (begin if head.number > begin else -1, head.number - 1)
        rows.append((TIME_MIN, process, begin, head.position - 1, *numbers, head.ended, True))
    columns = zip(*rows, strict=True) if rows else [()] * len(STRETCHES)
    arrays = [pa.array(c, field.type) for c, field in zip(columns, STRETCHES, strict=True)]
    return pa.table(arrays, schema=STRETCHES)
