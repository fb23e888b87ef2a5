"""Timer slack excuses a delivery after the deadline, but does not make it count as in time."""

from pathlib import Path

import msgspec
import pyarrow as pa
import pytest
from click.testing import CliRunner

from orderwire.audit.batch.audit import audit
from orderwire.audit.batch.source import TableSource
from orderwire.audit.streaming.audit import LiveRun
from orderwire.audit.streaming.parts import pack, unpack
from orderwire.audit.verdict import Verdict
from orderwire.base import ms
from orderwire.cli.audit import command
from orderwire.trace import Event, EventKind, RunSettings, table_from_events, write_trace


def trace(delivered_ms: int, own_lifetime_ns: int | None = None) -> pa.Table:
    """One message, sent at time 0, in a run with a lifetime and a timer slack of 250 ms."""
    run = RunSettings(algorithm="fifo", members=2, lifetime_ns=ms(250), timer_slack_ns=ms(250))
    start = (EventKind.START, 0, {"detail": msgspec.json.encode(run).decode()})
    message = {"source": 0, "number": 0, "stamp_ns": 0}
    send = (EventKind.SEND, 0, message | {"destinations": b"\2", "lifetime_ns": own_lifetime_ns})
    deliver = (EventKind.DELIVER, ms(delivered_ms), message | {"arrived_ns": ms(10)})
    return table_from_events(
        Event(run_id="r", process=process, position=at, kind=kind, time_ns=ns, clock_ns=ns, **more)
        for process, step in enumerate((send, deliver))
        for at, (kind, ns, more) in enumerate((start, step, (EventKind.END, ms(900), {})))
    )


@pytest.mark.parametrize(
    ("at_ms", "own_ns", "overdue"), [(250, None, 0), (305, None, 1), (60, ms(50), 1)]
)
def test_batch_and_streaming_audits_count_overdue(
    at_ms: int, own_ns: int | None, overdue: int
) -> None:
    table = trace(at_ms, own_ns)
    live = LiveRun("r")
    live.feed(table)
    for run in (audit(TableSource(table))[0].runs[0], live.report()):
        assert run.verdict is Verdict.VALID
        counts = [run.accounting[name] for name in ("delivered", "in_time", "overdue")]
        assert counts == [1, 1 - overdue, overdue]


def test_audit_command_prints_overdue_separately(tmp_path: Path) -> None:
    write_trace(tmp_path / "t.arrow", trace(305))
    assert "0 in time, 1 overdue" in CliRunner().invoke(command, [str(tmp_path)]).stdout


def test_streaming_state_without_the_overdue_column_still_loads() -> None:
    live = LiveRun("r")
    live.feed(trace(20))
    *state, tables = msgspec.msgpack.decode(live.dump())
    tables["tallies"] = pack(unpack(tables["tallies"]).drop_columns("overdue"))
    assert LiveRun.load("r", msgspec.msgpack.encode([*state, tables])).report() == live.report()
