"""The split audit of a run finds what the audit in one piece finds, in tasks of bounded size."""

from random import Random

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from order_harness.local_tasks import LocalSpread
from protocol_harness import drawn_groups, random_runs

from orderwire.audit.batch.audit import AuditOptions, _audit_run
from orderwire.audit.batch.source import TableSource, settings_of
from orderwire.audit.batch.total_audit import has_total_order
from orderwire.audit.kernels.lives import lives_of
from orderwire.audit.kernels.survey import SURVEYED, survey
from orderwire.audit.kernels.violations import merge
from orderwire.audit.report import TOTAL_ORDER_CHECKS, conclude, tally_found
from orderwire.audit.split.run import SPLIT_NEEDED, audit_split
from orderwire.audit.split.tasks import VIOLATIONS_TABLE, UnsplittableError
from orderwire.audit.split.timelines import EVENTS
from orderwire.trace.schema import table_from_events
from orderwire_lab.generators.group_synthetic import GroupTraceSettings, synthetic_group
from orderwire_lab.generators.synthetic import (
    SyntheticFaults,
    SyntheticSettings,
    synthetic_table,
)

SEEDS = range(100)
HOUR_NS = 3_600 * 10**9


def replaced(table, name, values):
    at = table.schema.get_field_index(name)
    return table.set_column(at, table.schema.field(at), pa.array(values, table[name].type))


def skewed(table, offset_ns, drift=0.0, seed=0):
    """Give each process its own clock."""
    rng, process = np.random.default_rng(seed), table["process"].to_numpy()
    time = table["time_ns"].to_numpy()
    offsets, rates = rng.integers(offset_ns + 1, size=64), rng.uniform(0, drift, 64)
    table = replaced(
        table, "time_ns", time + offsets[process] + (time * rates[process]).astype(int)
    )
    return replaced(table, "detail", pc.replace_substring(table["detail"], '"shared"', '"local"'))


def compare(table, slice_events, expect=None):
    """Assert equal findings; return their checks and kinds, and the rows of the largest task."""
    source = TableSource(table)
    (run,) = survey(source.batches(SURVEYED, None)).values()
    starts = source.starts()
    settings, lives = settings_of(starts, run.run_id)[0], lives_of(starts, run.run_id)
    total = has_total_order(settings, run.views, expect)
    rows = table.select(SPLIT_NEEDED)
    trace = LocalSpread([{EVENTS: rows[: len(rows) // 2]}, {EVENTS: rows[len(rows) // 2 :]}])
    split = audit_split(
        trace,
        run.run_id,
        settings or run.assumed(),
        lives,
        events=len(rows),
        total=total,
        target=slice_events,
    )
    tables = [rows for spread in split.violations for rows in spread.tables(VIOLATIONS_TABLE)]
    found = merge([split.settled.violations, *tables])
    options = AuditOptions(slice_events=10**9, expect=expect)
    report, expected = _audit_run(source, run, starts, options)
    assert found.to_pylist() == expected.to_pylist()
    checked = dict.fromkeys(TOTAL_ORDER_CHECKS[:-1] * total, 0) | split.checked
    counted = tally_found(found)
    assert report == conclude(
        run.run_id, settings, split.settled, counted, checked, expect, departed=split.departed
    )
    return {f"{row['check']} {row['kind']}" for row in found.to_pylist()}, max(trace.reads)


def disturbed(events, chance):
    """Lose and repeat rows of the trace, shuffle them, and skew the clocks."""
    events = [it for it in events if chance.random() > 0.01 or chance.random() < 0.5]
    events += chance.sample(events, len(events) // 20)
    chance.shuffle(events)
    table = table_from_events(events)
    if chance.random() < 0.6:
        table = skewed(table, chance.choice([3, 50, HOUR_NS]), chance.choice([0, 0.5]))
    return table


@pytest.mark.parametrize("seed", SEEDS)
def test_faulty_causal_runs(seed):
    chance = Random(seed)
    events = random_runs.RandomRun(chance, own_lifetimes=seed % 2 == 0).run(120)
    for _ in range(chance.randint(0, 6)):
        events = random_runs.damage(events, chance.choice(random_runs.OWN_FAULTS), chance)
    if seed % 4 == 0 and (both := random_runs.restarted(events, chance)):
        events = both[1]
    table = disturbed(events, chance)
    compare(table, len(table) // chance.randint(3, 9), chance.choice([None, "tachikawa-st"]))


@pytest.mark.parametrize("seed", SEEDS)
def test_faulty_groups(seed):
    chance = Random(seed)
    events = drawn_groups.RandomGroup(chance, lag_max=seed % 3 * 10, changes=0.04).run(100)
    for _ in range(chance.randint(0, 8)):
        events = drawn_groups.broken(events, chance.choice(drawn_groups.FAULTS), chance)
    table = disturbed(events, chance)
    compare(table, len(table) // chance.randint(3, 9))


@pytest.mark.parametrize(("offset_ns", "drift"), [(0, 0), (HOUR_NS, 0.001)])
def test_causal_traffic_is_split_whatever_the_clocks(offset_ns, drift):
    faults = SyntheticFaults(delayed=0.01, lost=0.02, vanished=0.001, doubled=0.001, overtaken=0.01)
    made = SyntheticSettings(events=20_000, members=6, interval_ns=5_000_000, faults=faults)
    kinds, largest = compare(skewed(synthetic_table(made), offset_ns, drift), 1_500)
    assert {"O1 overtaken", "O2 overtaken", "C1 missing", "C2 not-overtaken"} <= kinds
    assert largest <= 20_000 / 8


@pytest.mark.parametrize(
    ("offset_ns", "swapped"),
    [
        (200_000, 150),
        (0, 150),
        (HOUR_NS, 0),
    ],
)
def test_a_group_is_split_in_spite_of_violations(offset_ns, swapped):
    made = GroupTraceSettings(messages=1_500, view_every=400, swapped=swapped, dropped=5)
    table = skewed(synthetic_group(made), offset_ns)
    kinds, largest = compare(table, 1_300)
    assert ({"T1 order", "T2 cycle", "T3 missing"} if swapped else {"T3 missing"}) <= kinds
    assert largest <= len(table) / 8


@pytest.mark.parametrize("seed", SEEDS[1:])
def test_deliveries_before_their_sends(seed):
    table = synthetic_group(GroupTraceSettings(messages=150, members=5, swapped=60, seed=seed))
    compare(skewed(table, [HOUR_NS, 300_000, 0, 1_500_000][seed % 4], seed=seed), 250)


def test_a_late_delivery_and_a_missing_beginning_do_not_widen_the_slices():
    table = synthetic_table(SyntheticSettings(events=20_000, members=5, interval_ns=5_000_000))
    rows = table.to_pandas()
    mine = rows[(rows.process == 1) & (rows.kind == "deliver")].index
    rows.loc[mine[-1], ["source", "number"]] = rows.loc[mine[200], ["source", "number"]]
    rows = rows.drop([mine[200], *range(5, 100)])
    kinds, largest = compare(pa.Table.from_pandas(rows, table.schema, preserve_index=False), 1_500)
    assert {"O1 overtaken", "W1 hole", "W1 numbering", "C1 spurious"} <= kinds
    assert largest <= 20_000 / 8


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"position": 1}, "same position"),
        ({"number": 0}, "do not increase"),
        ({"time_ns": -5}, "earlier than its start"),
    ],
)
def test_contradictory_traces_are_refused(change, reason):
    events = random_runs.RandomRun(Random(1)).run(40)
    at = max(at for at, event in enumerate(events) if event.kind.value == "send")
    events[at] = msgspec.structs.replace(events[at], **change)
    with pytest.raises(UnsplittableError, match=reason):
        compare(table_from_events(events), 40)


def test_disorder_throughout_a_group_goes_to_one_task():
    made = SyntheticSettings(events=5_000, members=5, faults=SyntheticFaults(delayed=0.5))
    kinds, largest = compare(synthetic_table(made), 1_000, "tachikawa-st")
    assert "T2 cycle" in kinds
    assert largest >= 4_000
