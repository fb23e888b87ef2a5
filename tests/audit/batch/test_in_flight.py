"""A message without a lifetime may be in flight when its destination closes."""

import pytest

from orderwire.audit.batch.audit import audit
from orderwire.audit.batch.source import TableSource
from orderwire.base import ms
from orderwire.trace import MemorySink, RunSettings, Tracer


@pytest.mark.parametrize(
    ("slack_ms", "closed_ms", "verdict", "outcome"),
    [
        (100, 300, "UNKNOWN", "unfinished"),
        (100, 1_100, "INVALID", "unaccounted"),
        (0, 300, "INVALID", "unaccounted"),
    ],
)
def test_only_a_recent_message_is_excused(slack_ms, closed_ms, verdict, outcome):
    sink = MemorySink()
    settings = RunSettings(algorithm="fifo", members=2, timer_slack_ns=ms(slack_ms))
    writer, reader = (Tracer("run", process, sink, settings, 0) for process in range(2))
    writer.send(ms(1), 0, ms(1), 0b10, 0, 1)
    for tracer in (writer, reader):
        tracer.close(ms(closed_ms))
    (run,) = audit(TableSource(sink.table()))[0].runs
    assert (run.verdict.value, run.accounting[outcome]) == (verdict, 1)
