"""S1: checks recorded vector clocks, without a shared clock and without slices.

A send event may record its vector clock, which does not count as ordering metadata. Each such clock
must follow from the process's earlier sends and the clocks of the messages that it delivered. If
so, all clocks are correct, by induction over the causal order.
"""

import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import Columns, rows_of
from orderwire.audit.kernels.matching import Matches
from orderwire.audit.kernels.replay import steps_of
from orderwire.audit.kernels.violations import no_violations, violations
from orderwire.base.tabular.arrays import I64, Bools


def recorded_clocks(table: pa.Table, columns: Columns, matches: Matches) -> tuple[I64, Bools]:
    """Return the recorded clock of each send of `matches`, and which sends have a whole one."""
    sends = matches.send_rows
    clocks = table.select(["process", "position", "vector_clock"])
    clocks = clocks.filter(pa.compute.is_valid(clocks.column("vector_clock"))).combine_chunks()
    wanted = zip(columns.process[sends].tolist(), columns.position[sends].tolist(), strict=True)
    place = {key: at for at, key in enumerate(wanted)}
    recorded = np.zeros((len(sends), matches.members), np.int64)
    whole = np.zeros(len(sends), np.bool_)
    at = np.array([place.get(key, -1) for key in rows_of(clocks, "process", "position")], np.int64)
    lists = clocks.column("vector_clock")
    sizes = pa.compute.list_value_length(lists).to_numpy()
    good = np.flatnonzero((at >= 0) & (sizes == matches.members))
    flat = pa.compute.list_flatten(lists.take(pa.array(good))).to_numpy()
    recorded[at[good]] = flat.reshape(len(good), matches.members)
    whole[at[good]] = True
    return recorded, whole


def audit_clocks(
    run_id: str, columns: Columns, matches: Matches, recorded: I64, whole: Bools
) -> pa.Table:
    """Return the sends whose recorded clock does not follow from their process's earlier events.

    Kinds: `forged` (the clock differs), `absent` (this send has no clock although others do).
    """
    if not whole.any():
        return no_violations()
    steps = steps_of(columns, matches)
    inclusive = recorded.copy()
    own = columns.process[matches.send_rows]
    inclusive[np.arange(len(own)), own] += 1
    bad: list[I64] = []
    for process in np.unique(steps.process).tolist():
        mine = np.flatnonzero(steps.process == process)
        send, is_send = steps.send[mine], steps.is_send[mine]
        # Sends and deliveries both merge the message's inclusive clock into the process's clock.
        merged = np.maximum.accumulate(inclusive[send], axis=0)
        before = np.zeros_like(merged)
        before[1:] = merged[:-1]
        differs = is_send & whole[send] & np.any(before != recorded[send], axis=1)
        bad.append(matches.send_rows[send[differs]])
    absent = matches.send_rows[~whole]
    return pa.concat_tables(
        [
            violations(run_id, "S1", "forged", columns, np.concatenate(bad)),
            violations(run_id, "S1", "absent", columns, absent),
        ]
    )
