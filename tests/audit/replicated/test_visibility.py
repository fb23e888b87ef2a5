"""I11–I14 accept what Kafka's semantics allow, and reject each way of breaking them."""

from pathlib import Path

import pytest
from broker_harness.visibility_histories import BROKEN, history, records

from orderwire.audit.replicated.audit import audit_table
from orderwire.audit.replicated.history import histories_from, read_history_file, table_of
from orderwire.audit.replicated.invariants import Missing
from orderwire.audit.replicated.visibility import (
    ALL_PARTITIONS,
    TITLES,
    Produced,
    Read,
    Visibility,
)
from orderwire.audit.verdict import Verdict
from orderwire.broker.wire.compression import Compression
from orderwire.broker.wire.records import KafkaRecord, build_batch
from orderwire.trace.kafka_batches import records_of

KEY = ("r", "t", ALL_PARTITIONS)


def verdicts(events):
    report = audit_table(table_of({KEY: events}))
    return report.verdict, {check.id: check.verdict for check in report.checks}


def test_a_valid_history():
    assert verdicts(history()) == (Verdict.VALID, dict.fromkeys(TITLES, Verdict.VALID))
    assert Visibility(history()).removed == {"values": 2, "tombstones": 1}


def test_a_transaction_with_an_unknown_outcome_may_be_absent_entirely():
    absent = {
        "last-fetched": {"offset": 1},
        "final-plain": records((0, "x")),
        "final-keys": records((2, "a=2")),
    }
    assert verdicts(history(absent))[0] is Verdict.VALID


@pytest.mark.parametrize("case", BROKEN)
def test_a_broken_history(case):
    invariant, changes = BROKEN[case]
    overall, found = verdicts(history(changes))
    assert overall is found[invariant] is Verdict.INVALID


@pytest.mark.parametrize(
    ("absent", "unknown"),
    [("final-plain", "I12"), ("final-keys", "I13"), ("last-fetched", "I12"), ("stored", "I14")],
)
def test_missing_evidence_is_unknown(absent, unknown):
    overall, found = verdicts(history({absent: None}))
    assert overall is found[unknown] is Verdict.UNKNOWN


def test_lost_rows_and_empty_histories_are_unknown():
    assert verdicts([Missing("rows", 1), *history({"committing": None})])[0] is Verdict.UNKNOWN
    assert verdicts([Read("r", "p-0", 0, 0, (), True)])[0] is Verdict.UNKNOWN


@pytest.mark.parametrize(
    ("tombstone", "final", "violations"), [(False, False, 0), (False, True, 1), (True, True, 0)]
)
def test_an_unacknowledged_write_may_have_replaced_a_value(tombstone, final, violations):
    old, new = Produced("p-0", "k=1", "k", offset=0), Produced("p-0", "k=2", "k", tombstone)
    read = Read("r", "p-0", 0, 1, (), final)
    assert len(Visibility([old, new, read]).violations["I13"]) == violations
    assert len(Visibility([old, read, new]).violations["I13"]) == 1


def test_only_the_invariants_of_the_workload_are_reported():
    events = [Produced("p-0", "k=1", "k", offset=0), Read("r", "p-0", 0, 1, ((0, "k=1"),), True)]
    assert verdicts(events) == (Verdict.VALID, {"I13": Verdict.VALID})


def test_version_3_stays_readable():
    table = read_history_file(Path(__file__).with_name("history-v3.arrow"))
    assert histories_from(table) == {KEY: history()}


@pytest.mark.parametrize("codec", Compression)
def test_records_are_read_with_their_offsets(codec):
    written = [
        KafkaRecord(b"v" * 200, b"k", headers=(("h", b"1"),)),
        KafkaRecord(None, b"gone", 1 << 40),
    ]
    data = bytes(build_batch(written, base_offset=7, first_delta=2, compression=codec))
    assert list(records_of(data)) == [(9, b"k", b"v" * 200, [b"1"]), (10, b"gone", None, [])]
