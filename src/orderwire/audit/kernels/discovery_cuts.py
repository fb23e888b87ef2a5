"""Finds timelines without a recorded end: the process was killed, or its trace is truncated.

Such a timeline may have ended at any time between its last event and the process's next START.
"""

from collections.abc import Callable
from itertools import pairwise

import pyarrow as pa

from orderwire.audit.kernels.columns import END, GONE, KINDS, START, TIME_MAX, TIME_MIN
from orderwire.audit.kernels.discovery_columns import discovery_columns_of
from orderwire.audit.kernels.discovery_facts import TRUTH_KINDS
from orderwire.base.tabular.arrays import I64

TOLD_KINDS = (*TRUTH_KINDS, KINDS[START], KINDS[END])
"""The events that record a participant's own state, and the start and end of its timelines."""


def cuts_of(told: pa.Table, times_of: Callable[[int], I64]) -> tuple[tuple[int, int], ...]:
    """Return (process, time of the last event) for each timeline without a recorded end.

    `told` holds one run's events of the kinds `TOLD_KINDS`, renumbered by `lined_up`. A timeline
    lasts from one START to the next. Its end is recorded if that period has an END of the process,
    or a GONE that names it.
    """
    columns = discovery_columns_of(told)
    starts: dict[int, list[int]] = {}
    ends: dict[int, list[int]] = {}
    for process, kind, time_ns, source in zip(
        columns.process.tolist(),
        columns.kind.tolist(),
        columns.time_ns.tolist(),
        columns.source.tolist(),
        strict=True,
    ):
        starts.setdefault(process, [])
        if kind == START:
            starts[process].append(time_ns)
        elif kind == END:
            ends.setdefault(process, []).append(time_ns)
        elif kind == GONE:
            ends.setdefault(source, []).append(time_ns)
    cuts = []
    for process, mine in sorted(starts.items()):
        edges = [TIME_MIN, *sorted(mine)[1:], TIME_MAX]
        for low, high in pairwise(edges):
            if not any(low <= time_ns < high for time_ns in ends.get(process, ())):
                times = times_of(process)
                inside = times[(times >= low) & (times < high)]
                if len(inside):
                    cuts.append((process, int(inside.max())))
    return tuple(cuts)
