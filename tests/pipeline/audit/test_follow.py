"""`follow_audit` and its command, on topics in memory."""

import json
import tarfile
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner
from lake_harness.memory_client import MemoryClient, MemoryMessage

from orderwire.audit.batch.audit import audit
from orderwire.audit.batch.source import TableSource
from orderwire.audit.report import example_rows
from orderwire.audit.verdict import Verdict
from orderwire.cli.audit import follow as command
from orderwire.cli.main import main
from orderwire.pipeline import PipelineError, TopicChangedError, follow_audit
from orderwire.pipeline.analysis.audit import follow, trace_cursor
from orderwire.pipeline.analysis.audit.live import AuditProgress, LiveAudit
from orderwire.pipeline.log.offsets import TopicPartition, Watermarks
from orderwire.pipeline.storage.lake_files import exclusive
from orderwire.trace.reader import record_bytes
from orderwire_lab.generators.synthetic import (
    SyntheticFaults,
    SyntheticSettings,
    synthetic_table,
)

SOURCE = "trace@memory:1"
MEMBERS = 3
FIXTURE = Path(__file__).with_name("checkpoint-1.tar.xz")
"""A checkpoint of format version 1 after the first half of FAULTY."""


def trace_of(**settings):
    settings = {"events": 600, "members": MEMBERS, "fan_out": 2, **settings}
    return synthetic_table(SyntheticSettings(interval_ns=5_000_000, **settings))


GOOD = trace_of()
FAULTY = trace_of(faults=SyntheticFaults(delayed=0.05, doubled=0.01, vanished=0.01))


class Polls:
    """Stands for `stop`: takes one step each time the audit waits, and is set after the last."""

    def __init__(self, *steps):
        self.steps = list(steps)

    def is_set(self):
        return not self.steps

    def wait(self, seconds):
        if self.steps and (step := self.steps.pop(0)):
            step()
        return False


@pytest.fixture
def broker(monkeypatch):
    client = MemoryClient()
    client.create("trace", MEMBERS)
    monkeypatch.setattr(follow, "KafkaClient", lambda settings: client)
    return client


def publish(broker, trace):
    for process in range(MEMBERS):
        name = TopicPartition("trace", process)
        for batch in trace.filter(pc.field("process") == process).to_batches(max_chunksize=20):
            low, high = broker.marks[name]
            time_ms = batch["time_ns"][-1].as_py() // 1_000_000
            broker.logs[name].append(MemoryMessage(high, record_bytes(batch), None, time_ms))
            broker.marks[name] = Watermarks(low, high + 1)


def followed(*steps, **options):
    lines = []
    found = follow_audit(
        SOURCE, Polls(*steps), on_update=lambda update: lines.extend(update.violations), **options
    )
    return found, lines


def assert_like_batch(found, lines, trace):
    report, violations = audit(TableSource(trace))
    assert violations.num_rows > 2
    assert found.violations.to_pylist() == violations.to_pylist()
    assert sorted(map(str, lines)) == sorted(map(str, example_rows(violations)))
    assert found.report.verdict is report.verdict
    assert found.report.runs[0].accounting == report.runs[0].accounting


def test_restarts_neither_miss_nor_repeat_a_violation(broker, tmp_path):
    def fail(update):
        raise BrokenPipeError

    lines = []
    for start in range(0, FAULTY.num_rows, 250):
        publish(broker, FAULTY.slice(start, 250))
        with pytest.raises(BrokenPipeError):
            follow_audit(SOURCE, Polls(), on_update=fail, checkpoint=tmp_path)
        found, new = followed(checkpoint=tmp_path)
        lines += new
    assert_like_batch(found, lines, FAULTY)
    again, new = followed(checkpoint=tmp_path)
    assert (again.report, again.records, new) == (found.report, found.records, [])


def test_a_checkpoint_of_version_1_continues(broker, tmp_path):
    with tarfile.open(FIXTURE) as archive:
        archive.extractall(tmp_path, filter="data")
    publish(broker, FAULTY.slice(0, 300))
    publish(broker, FAULTY.slice(300))
    lines = example_rows(LiveAudit(tmp_path).violations())
    found, new = followed(checkpoint=tmp_path)
    assert_like_batch(found, lines + new, FAULTY)
    assert found.records == sum(map(len, broker.logs.values()))


def test_a_backlog_is_read_in_the_order_of_time(broker, monkeypatch):
    monkeypatch.setattr(trace_cursor, "BATCH_EVENTS_MAX", 150)
    trace = synthetic_table(  # lasts longer than a member may lag
        SyntheticSettings(
            events=600,
            members=MEMBERS,
            fan_out=2,
            interval_ns=200_000_000,
            faults=SyntheticFaults(doubled=0.03),
        )
    )
    publish(broker, trace)
    found, lines = followed(None)
    assert_like_batch(found, lines, trace)
    assert found.unchecked_events == 0


def test_an_idle_run_is_checked_and_can_resume(broker, monkeypatch):
    monkeypatch.setattr(follow, "POLL_SECONDS", 20)
    trace = trace_of(events=60, faults=SyntheticFaults(doubled=0.2))
    is_end = pc.field("kind") == "end"
    ends = trace.filter(is_end)
    at = ends.schema.get_field_index("time_ns")
    ends = ends.set_column(at, ends.schema.field(at), pc.add(ends["time_ns"], 10**11))
    publish(broker, trace.filter(~is_end))
    updates = []
    found = follow_audit(
        SOURCE, Polls(None, lambda: publish(broker, ends)), on_update=updates.append
    )
    assert [(update.ended, bool(update.violations)) for update in updates] == [
        (False, True),
        (True, False),
    ]
    assert_like_batch(found, updates[0].violations, pa.concat_tables([trace.filter(~is_end), ends]))


def test_stopping_checks_the_rest_of_an_unfinished_run(broker):
    publish(broker, FAULTY.slice(0, 400))
    assert_like_batch(*followed(), FAULTY.slice(0, 400))


def test_whatever_was_not_checked_is_counted_and_prevents_valid(broker, monkeypatch, caplog):
    def outcome(**options):
        found, _ = followed(**options)
        return found.report.verdict, found.bad_records, found.unread_records, found.unchecked_events

    publish(broker, GOOD)
    broker.append("trace", 0, None, gap=2)  # a tombstone and transaction markers
    assert outcome() == (Verdict.VALID, 0, 0, 0)
    whole = record_bytes(GOOD.to_batches()[0])
    broker.append("trace", 1, b"", b"text", whole[: len(whole) // 2])
    assert outcome(skip_bad_records=True) == (Verdict.UNKNOWN, 3, 0, 0)
    assert "skipped 3 record(s); the first: record trace/1@" in caplog.text

    broker.delete("trace")
    broker.create("trace", MEMBERS)
    publish(broker, GOOD)
    for partition in range(MEMBERS):
        broker.trim("trace", partition, 1)
    assert outcome() == (Verdict.UNKNOWN, 0, 0, GOOD.num_rows - 20 * MEMBERS)
    assert followed()[0].deleted_records == MEMBERS
    assert "its start events are missing" in caplog.text

    broker.delete("trace")
    broker.create("trace", MEMBERS)
    publish(broker, GOOD)
    monkeypatch.setattr(trace_cursor, "BATCH_EVENTS_MAX", GOOD.num_rows)
    broker.logs[TopicPartition("trace", 0)].append(MemoryMessage(99, whole, None, 2**50))
    unread = 100 - broker.marks[TopicPartition("trace", 0)].high
    broker.marks[TopicPartition("trace", 0)] = Watermarks(0, 100)
    assert outcome() == (Verdict.UNKNOWN, 0, unread, 0)


def test_an_outage_is_retried_up_to_a_limit(broker, monkeypatch):
    def fail():
        broker.silent.add(TopicPartition("trace", 0))

    found, _ = followed(fail, broker.silent.clear, lambda: publish(broker, GOOD))
    assert found.report.verdict is Verdict.VALID
    monkeypatch.setattr(follow, "OUTAGE_SECONDS_MAX", -1)
    with pytest.raises(PipelineError, match="leader of trace/0 is unavailable"):
        followed(fail, broker.silent.clear)


def test_unusable_checkpoints_are_refused(broker, tmp_path):
    def refused(why, source=SOURCE, checkpoint=tmp_path / "audit", **options):
        with pytest.raises(PipelineError, match=why):
            follow_audit(source, Polls(), checkpoint=checkpoint, **options)

    publish(broker, GOOD)
    followed(checkpoint=tmp_path / "audit")
    refused("is for topic 'trace', not 'other'", "other@memory:1")
    refused("is for expect None, not 'fifo'", expect="fifo")
    refused("is not an audit's checkpoint", checkpoint=tmp_path)
    with exclusive(tmp_path / "audit/lock", "test", 0):
        refused("another streaming audit is running")
    LiveAudit(tmp_path / "spark").commit(AuditProgress(batch=0), [])
    refused("belongs to a Spark query", checkpoint=tmp_path / "spark")
    with pytest.raises(PipelineError, match="a Spark query cannot continue"):
        LiveAudit(tmp_path / "audit").take(None, 0)
    next(tmp_path.glob("audit/states/*/*")).write_bytes(b"\x93")
    refused("is missing or corrupt")
    broker.marks[TopicPartition("trace", 1)] = Watermarks(0, 1)
    with pytest.raises(TopicChangedError, match="trace/1 ends at offset 1"):
        followed(checkpoint=tmp_path / "audit")
    progress = tmp_path / "audit/progress.json"
    progress.write_text(progress.read_text().replace('"version":1', '"version":2'))
    refused("has format version 2")
    progress.write_text("")
    refused("is missing or corrupt")


@pytest.fixture
def cli(broker, monkeypatch):
    monkeypatch.setattr(command, "log_to_stderr", lambda: None)
    monkeypatch.setattr(
        follow, "follow_audit", lambda source, _, **more: follow_audit(source, Polls(), **more)
    )
    return lambda *more: CliRunner().invoke(main, ["audit", SOURCE, *map(str, more)])


def test_json_lines_and_exit_status(broker, cli, tmp_path):
    assert cli("--follow").exit_code == 1  # nothing to check
    publish(
        broker, trace_of(algorithm="unordered", faults=SyntheticFaults(delayed=0.05), run_id="free")
    )
    result = cli("--follow", "--json")
    assert result.exit_code == 0
    assert [json.loads(line)["type"] for line in result.stdout.splitlines()] == ["run", "summary"]
    result = cli("--follow", "--json", "--expect=jang-delta", "--violations", tmp_path / "rows")
    *lines, run, summary = map(json.loads, result.stdout.splitlines())
    assert (result.exit_code, run["verdict"], summary["verdict"]) == (1, "INVALID", "INVALID")
    rows = example_rows(pq.read_table(tmp_path / "rows"))
    assert lines == [{"type": "violation", **row} for row in rows] != []


def test_run_names_stay_text(broker, cli):
    publish(
        broker, trace_of(run_id="[red]\x1b[2J\nx", events=60, faults=SyntheticFaults(doubled=0.2))
    )
    printed = cli("--follow").stdout
    assert "\x1b" not in printed
    assert "[red]\\u001b[2J\\nx: C1 (" in printed
    assert "[red]\\u001b[2J\\nx ended: INVALID" in printed


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("--follow --waiting", "--waiting does not apply to --follow"),
        ("--follow --engine spark", "--engine spark does not apply to --follow"),
        ("--follow other", "--follow takes one topic"),
        ("--checkpoint folder", "--checkpoint does not apply to an audit without --follow"),
    ],
)
def test_conflicting_options(cli, arguments, error):
    result = cli(*arguments.split())
    assert result.exit_code == 2
    assert error in result.stderr
