"""Every violation of causal order has a chain of events behind it, and it is one."""

from itertools import pairwise
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st
from protocol_harness.random_runs import RandomRun

from orderwire.audit.batch.audit import audit
from orderwire.audit.batch.source import TableSource
from orderwire.audit.kernels.columns import columns_of
from orderwire.audit.kernels.matching import match
from orderwire.audit.kernels.replay import replay_order, steps_of
from orderwire.audit.pages.space_time import MessageKey, causal_chain
from orderwire.trace.events import EventKind
from orderwire.trace.schema import table_from_events


@given(seed=st.integers(0, 2**32))
@settings(max_examples=40)
def test_each_violation_has_a_chain(seed: int) -> None:
    run = RandomRun(Random(seed))
    events = run.run(30)
    table = table_from_events(events)
    columns = columns_of(table)
    steps = steps_of(columns, match(columns, run.settings.members))
    order = replay_order(steps, columns.time_ns[steps.rows])
    replayed = [events[row] for row in steps.rows[order]]
    _, rows = audit(TableSource(table))
    for row in rows.to_pylist():
        if row["check"] != "O1":
            continue
        earlier = MessageKey(row["source"], row["number"])
        later = MessageKey(row["witness_source"], row["witness_number"])
        chain = causal_chain(replayed, earlier, later)
        assert (chain[0], chain[-1]) == (earlier, later)
        for one, two in pairwise(chain):
            timeline = [
                (event.kind, MessageKey(event.source, event.number))
                for event in events
                if event.process == two.source
            ]
            before = timeline[: timeline.index((EventKind.SEND, two))]
            assert (EventKind.SEND, one) in before or (EventKind.DELIVER, one) in before
        assert causal_chain(replayed, later, earlier) == []
