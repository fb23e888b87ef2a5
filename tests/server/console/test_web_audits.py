"""The console's audits of traces, replication histories and other systems' logs."""

import asyncio
from functools import partial
from itertools import count
from random import Random

import pyarrow.parquet as pq
import pytest
from broker_harness.replication_histories import broken, history
from confluent_kafka import Producer
from polling import DEADLINE_S
from web_harness.console import console

from orderwire import DeltaCausal, Participant, Topic, Trace, Unordered
from orderwire.audit.replicated.history import write_history
from orderwire.base import LocalProtocolError
from orderwire.pipeline.analysis.named_source import NamedTopic
from orderwire.server.broker import BrokerProcess
from orderwire.server.console import audits
from orderwire.server.console.audits import run_audit
from orderwire.trace.errors import TraceError
from orderwire.trace.reader import record_bytes, write_trace
from orderwire_lab.generators import discovery_synthetic as discovery
from orderwire_lab.generators.group_synthetic import GroupTraceSettings, synthetic_group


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


def test_discovery_and_trace_format_violations_are_drawn(tmp_path):
    faults = discovery.DomainFaults(**dict.fromkeys(discovery.DomainFaults.__struct_fields__, 0.3))
    table = discovery.synthetic_domain(discovery.SyntheticDomain(participants=20, faults=faults))
    pq.write_table(table, tmp_path / "domain.parquet")
    table = synthetic_group(GroupTraceSettings(messages=10, members=4))
    pq.write_table(
        table.take([at for at in range(table.num_rows) if at != 20]), tmp_path / "group.parquet"
    )
    result = run_audit(tmp_path)
    for run, check, text, title in (
        ("domain", "D1", "process 0 did not list the live peer", b"process 0: missing"),
        ("domain", "D3", "at process", b">process "),
        ("group", "W1", "hole at process 2", b"process 2: hole"),
    ):
        (row,), _ = result.violations(run, check, 0, 1)
        assert (row["drawable"], text in row["text"]) == (True, True), row
        assert title in result.diagram(run, check, 0)


class SlowPathToCarl:
    def fate(self, to, data):
        return [1_000_000_000 if to == 2 else 0]


async def chat(order, trace):
    """Run the tutorial's program, in which an answer can overtake its question."""
    asked, answered = Topic("chat/questions", order), Topic("chat/answers", order)
    async with (
        Participant("ana", wish=0, trace=trace, impairment=SlowPathToCarl()) as ana,
        Participant("ben", wish=1, trace=trace) as ben,
        Participant("carl", wish=2, trace=trace) as carl,
    ):
        questions, answers = ana.writer(asked), ben.writer(answered)
        inbox, both = ben.reader(asked), carl.reader("chat/*", order=order)
        await questions.wait_matched(2)
        await answers.wait_matched(1)
        questions.write(b"Is the valve shut?")
        await inbox.read()
        answers.write(b"It is.")
        return [(await both.read()).topic for _ in range(2)]


@pytest.mark.network
def test_the_tutorials_traces_are_valid_current_and_explained_by_name(tmp_path):
    with (
        BrokerProcess.start(tmp_path) as broker,
        console(f"--brokers={broker.address}") as api,
    ):
        trace = partial(Trace, brokers=broker.address, topic="trace")
        asyncio.run(chat(DeltaCausal(lifetime_ms=60_000), trace(run="causal")))
        first = api.get("audit", source="trace")
        assert (first["verdict"], first["scope"]["Runs"]) == ("VALID", 2)
        assert "--no-discovery" not in str(first)
        assert api.get("audit", source="trace") == first
        for runs in count(2):  # on a stalled machine, the question can arrive first
            read = asyncio.run(chat(Unordered(lifetime_ms=60_000), trace(run=f"unordered{runs}")))
            if read[0] == "chat/answers":
                break
        second = api.get("audit", source="trace")
        assert second["scope"]["Runs"] == 2 * runs
        (check,) = (each for each in second["checks"] if each["id"] == "O1" and each["violations"])
        where = {"source": "trace", "run": check["run"], "check": "O1"}
        (row,) = api.get("audit/violations", **where)["rows"]
        assert row["text"].startswith(
            "carl delivered message 0 of ana on chat/questions after message 0 of ben on "
            "chat/answers"
        )
        assert b"carl read ben #0" in api.request("api/audit/diagram", **where)[2]


def test_another_systems_log_is_audited_and_a_change_is_noticed(tmp_path, monkeypatch):
    lines = ["process,event,message", "shop,send,order", "billing,deliver,order"]
    (path := tmp_path / "shop.csv").write_text("\n".join(lines))
    assert run_audit(path).summary["verdict"].value == "VALID"
    versions = [audits.version_of(each) for each in (path, tmp_path)]
    lines += ["billing,send,paid", "shipping,deliver,paid", "shipping,deliver,order"]
    path.write_text("\n".join(lines))
    assert {audits.version_of(each) for each in (path, tmp_path)}.isdisjoint(versions)
    result = run_audit(tmp_path)
    (row,), _ = result.violations("log", "O1", 0, 5)
    assert "line 6: shipping delivered order after paid" in row["text"]
    assert b"shipping read paid" in result.diagram("log", "O1", 0)
    monkeypatch.setattr(audits, "LOG_MIB_MAX", 0)
    with pytest.raises(LocalProtocolError, match="orderwire audit"):
        run_audit(path)


@pytest.mark.network
def test_a_source_beyond_the_limit_is_refused(tmp_path, monkeypatch):
    table = synthetic_group(GroupTraceSettings(messages=10, members=4))
    files = [tmp_path / "trace.parquet", tmp_path / "trace.arrow"]
    for path in files:
        write_trace(path, table)
    with BrokerProcess.start(tmp_path / "broker") as broker:
        producer = Producer({"bootstrap.servers": broker.address})
        for batch in table.to_batches(20):
            producer.produce("trace", record_bytes(batch))
        assert producer.flush(DEADLINE_S) == 0
        del producer
        for source in (*files, NamedTopic("trace", broker.address)):
            monkeypatch.setattr(audits, "EVENTS_MAX", table.num_rows)
            assert run_audit(source).summary["scope"]["Events"] == table.num_rows
            monkeypatch.setattr(audits, "EVENTS_MAX", table.num_rows - 1)
            with pytest.raises(LocalProtocolError, match="orderwire audit"):
                run_audit(source)


@pytest.mark.network
def test_an_ordinary_topic_is_reported_as_holding_no_trace(tmp_path):
    values = [b'{"alarm": 1}', b"", b"\x00\x00\x00\x80", b"\x04\x00\x00\x00data", bytes(9)]
    with BrokerProcess.start(tmp_path) as broker:
        producer = Producer({"bootstrap.servers": broker.address})
        for number, value in enumerate(values):
            producer.produce(f"t{number}", value)
        assert producer.flush(DEADLINE_S) == 0
        del producer
        for number in range(len(values)):
            with pytest.raises(TraceError, match=rf"t{number}/.*holds no trace.*Trace\(run="):
                run_audit(NamedTopic(f"t{number}", broker.address))


def test_a_corrupt_file_is_reported(tmp_path):
    (path := tmp_path / "trace.arrow").write_bytes(b"ARROW1\0\0not a stream")
    with pytest.raises(TraceError, match="corrupt"):
        run_audit(path)
