"""The console's audits of total-order traces and replication histories."""

from random import Random

import pyarrow.parquet as pq
import pytest
from broker_harness.replication_histories import broken, history
from confluent_kafka import Producer
from polling import DEADLINE_S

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
    for run, check in (("domain", "D1"), ("domain", "D3"), ("group", "W1")):
        (row,), _ = result.violations(run, check, 0, 1)
        assert row["drawable"]
        assert row["text"].rpartition(": ")[2].encode() in result.diagram(run, check, 0)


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
