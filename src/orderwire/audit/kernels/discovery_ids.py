"""The discovery checks that need only the ground truth: ids, incarnations and versions."""

import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import TIME_MAX, TIME_MIN
from orderwire.audit.kernels.discovery_columns import U64
from orderwire.audit.kernels.discovery_facts import Facts, Tenures
from orderwire.audit.kernels.violations import merge, violation_rows
from orderwire.base.tabular.arrays import I64


def judge_ids(facts: Facts) -> pa.Table:
    """Check the ids and versions that participants record for themselves.

    - D1 `no-id`: a live participant has no id while the run is stable.
    - D4 `not-newer`: an id is reused without a higher incarnation number.
    - D4 `shared`: two participants hold the same id while the run is stable.
    - D4 `version`: the version of a participant's own announcement does not increase.
    """
    return merge([_without_id(facts), _not_newer(facts), _shared(facts), _regressions(facts)])


def conflicts(facts: Facts) -> int:
    """Count the tenures that begin while another participant has the same id."""
    rows, reach = _earlier(facts.tenures)
    return int(np.count_nonzero(reach > facts.tenures.from_ns[rows]))


def _without_id(facts: Facts) -> pa.Table:
    lives = facts.lives
    until = np.minimum(lives.adopted_ns, lives.end_ns)
    instant = facts.stretches.first_in(lives.boot_ns, until)
    rows = np.flatnonzero(instant < TIME_MAX)
    process = lives.process[rows]
    return violation_rows(
        facts.run_id,
        "D1",
        "no-id",
        process=process,
        position=lives.position[rows],
        time_ns=instant[rows],
        source=process,
    )


def _not_newer(facts: Facts) -> pa.Table:
    """Find tenures whose incarnation does not exceed that of every ended tenure of the same id."""
    tenures = facts.tenures
    _, id_code = np.unique(tenures.id, return_inverse=True)
    numbers, number = np.unique(tenures.incarnation, return_inverse=True)
    width = len(numbers) + 1
    # Sort each id's ends and starts by time, ends first on a tie. A running maximum then gives the
    # highest incarnation that ended before each start.
    count = len(tenures)
    time_ns = np.concatenate([tenures.to_ns, tenures.from_ns])
    starts = np.repeat([0, 1], count)
    order = np.lexsort((starts, time_ns, np.concatenate([id_code, id_code])))
    ended = np.concatenate([number + 1, np.zeros(count, np.int64)])
    value = (np.concatenate([id_code, id_code]) * width + ended)[order]
    highest = np.maximum.accumulate(value) if count else value
    largest = np.zeros(2 * count, np.int64)
    largest[order] = highest - np.concatenate([id_code, id_code])[order] * width - 1
    before = largest[count:]
    rows = np.flatnonzero(before >= number)
    return _at_tenures(
        facts, "not-newer", rows, tenures.from_ns[rows], before=numbers[before[rows]]
    )


def _shared(facts: Facts) -> pa.Table:
    tenures = facts.tenures
    rows, reach = _earlier(tenures)
    low, high = tenures.from_ns[rows], np.minimum(tenures.to_ns[rows], reach)
    instant = facts.stretches.first_in(low, np.maximum(low, high))
    wrong = np.flatnonzero((instant < TIME_MAX) & (low < high))
    order = np.argsort(rows[wrong], kind="stable")
    wrong = wrong[order]
    return _at_tenures(facts, "shared", rows[wrong], instant[wrong])


def _earlier(tenures: Tenures) -> tuple[I64, I64]:
    """Sort the tenures by id and start.

    Return that order and, for each tenure in it, the latest end among the earlier tenures of its
    id.
    """
    _, code = np.unique(tenures.id, return_inverse=True)
    rows = np.lexsort((tenures.position, tenures.process, tenures.from_ns, code))
    reach = np.full(len(rows), TIME_MIN)
    if len(rows) < 2:
        return rows, reach
    ends, rank = np.unique(tenures.to_ns[rows], return_inverse=True)
    highest = np.maximum.accumulate(code[rows] * len(ends) + rank)
    same = code[rows][1:] == code[rows][:-1]
    reach[1:][same] = ends[highest[:-1][same] % len(ends)]
    return rows, reach


def _regressions(facts: Facts) -> pa.Table:
    process, position, time_ns, version, before = facts.regressions
    return violation_rows(
        facts.run_id,
        "D4",
        "version",
        process=process,
        position=position,
        time_ns=time_ns,
        source=process,
        number=version,
        details={"before": before},
    )


def _at_tenures(facts: Facts, kind: str, rows: I64, time_ns: I64, **details: U64) -> pa.Table:
    tenures = facts.tenures
    return violation_rows(
        facts.run_id,
        "D4",
        kind,
        process=tenures.process[rows],
        position=tenures.position[rows],
        time_ns=time_ns,
        source=tenures.process[rows],
        details={"peer_id": tenures.id[rows], "incarnation": tenures.incarnation[rows], **details},
    )
