"""The console's audits of total-order traces and replication histories."""

from random import Random

import pyarrow.parquet as pq
from broker_harness.replication_histories import broken, history

from orderwire.verify.generators.group_synthetic import GroupTraceSettings, synthetic_group
from orderwire.verify.replicated.history import write_history
from orderwire.web.audits import run_audit


def test_total_order_violations_are_drawn(tmp_path):
    settings = GroupTraceSettings(messages=40, members=4, swapped=1, dropped=1)
    pq.write_table(synthetic_group(settings), path := tmp_path / "trace.parquet")
    result = run_audit(path)
    assert b"in opposite order" in result.diagram("group", "T1", 0)
    assert b"not delivered" in result.diagram("group", "T3", 0)
    assert result.diagram("group", "T1", 999) is result.diagram("other", "T1", 0) is None


def test_a_replication_history_lists_its_violations(tmp_path):
    events = broken("I1", history(Random(1)), Random(1))
    write_history(path := tmp_path / "history.parquet", {("run", "log", 0): events})
    result = run_audit(path)
    assert result.summary["verdict"].value == "INVALID"
    rows, total = result.violations("replication", "I1", 0, 1)
    assert (total > 0, rows[0]["text"][:7], rows[0]["drawable"]) == (True, "log-0: ", False)
