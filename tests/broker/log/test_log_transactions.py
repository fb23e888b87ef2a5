"""Open and aborted transactions follow from the log, however it was written or reopened."""

from random import Random

import pytest
from broker_harness.logs import NOW_MS, content, open_log

from orderwire.broker.log import LogAppended, MemoryStorage, PartitionLog, Refused
from orderwire.broker.log.transactions import UNVERIFIED, Aborted
from orderwire.broker.wire.batch import TRANSACTIONAL, walk
from orderwire.broker.wire.marker import Marker, build_marker
from orderwire.broker.wire.records import KafkaRecord, build_batch
from orderwire.kafka.error_codes import ErrorCode
from orderwire_lab.sim.faulty_storage import FaultyStorage

SMALL = {"segment_bytes": 700, "index_interval_bytes": 150, "recovery_bytes": 300}


def write(log: PartitionLog, producer, epoch=0, *, verified=True):
    known = {row[:2]: row[2] for row in log.producers.describe()}
    batch = build_batch(
        [KafkaRecord(b"v", timestamp=NOW_MS)],
        attributes=TRANSACTIONAL,
        producer_id=producer,
        producer_epoch=epoch,
        base_sequence=known.get((producer, epoch), -1) + 1,
    )
    log.producers.transactions.verdict = (producer, epoch) if verified else UNVERIFIED
    return log.append(batch, 0, NOW_MS)


def end(log: PartitionLog, producer, commit, epoch=0, coordinator=0):
    marker = build_marker(Marker(producer, epoch, commit, coordinator), NOW_MS)
    return log.append(marker, 0, NOW_MS, internal=True)


def test_the_stable_offset_waits_for_the_oldest_marker_to_be_replicated():
    log = open_log(MemoryStorage())
    write(log, 1)
    write(log, 2)
    end(log, 2, commit=True)
    assert log.last_stable_offset(3) == 0
    end(log, 1, commit=False)
    assert log.last_stable_offset(3) == 0
    assert log.last_stable_offset(4) == 4
    assert log.aborted_transactions(0, 4) == [Aborted(1, 0, 3)]


def test_late_writes_and_stale_markers_are_refused():
    log = open_log(MemoryStorage())
    assert write(log, 1, verified=False).error is ErrorCode.INVALID_TXN_STATE
    write(log, 1)
    assert isinstance(write(log, 1, verified=False), LogAppended)
    end(log, 1, commit=True, coordinator=5)
    assert write(log, 1, verified=False).error is ErrorCode.INVALID_TXN_STATE
    assert end(log, 1, False, coordinator=4).error is ErrorCode.TRANSACTION_COORDINATOR_FENCED
    end(log, 1, commit=False, epoch=1, coordinator=5)
    assert write(log, 1).error is ErrorCode.INVALID_PRODUCER_EPOCH
    assert end(log, 1, True, coordinator=5).error is ErrorCode.INVALID_PRODUCER_EPOCH
    forged = log.append(build_marker(Marker(1, 1, True, 9), NOW_MS), 0, NOW_MS)
    assert isinstance(forged, Refused)
    assert log.end_offset == 4


def test_an_open_transaction_outlives_producer_expiry():
    log = open_log(MemoryStorage(), retention_ms=-1)
    write(log, 1)
    write(log, 2)
    end(log, 2, commit=False)
    log.maintain(NOW_MS + 10**9)
    assert list(log.producers.transactions.producers) == [1]
    assert log.last_stable_offset(3) == 0
    assert log.aborted_transactions(0, 3) == [Aborted(2, 1, 2)]


def expected(history):
    """The open and aborted transactions of a list of (producer, None or commit) per offset."""
    firsts, aborted = {}, []
    for offset, (producer, commit) in enumerate(history):
        if commit is None:
            firsts.setdefault(producer, offset)
        elif (first := firsts.pop(producer, None)) is not None and not commit:
            aborted.append(Aborted(producer, first, offset))
    return firsts, aborted


def hidden(history, aborted, start, until):
    return {
        offset
        for one in aborted
        for offset in range(max(one.first_offset, start), min(one.marker_offset, until))
        if history[offset][0] == one.producer_id
    }


@pytest.mark.parametrize("seed", range(8))
def test_the_index_agrees_with_a_model_through_crashes_truncation_and_retention(seed):
    rng = Random(seed)
    storage = FaultyStorage()
    log = open_log(storage, **SMALL)
    follower = open_log(MemoryStorage(), **SMALL)
    history, crashes = [], 0
    for _ in range(200):
        step, producer = rng.random(), rng.randrange(4)
        if step < 0.55:
            write(log, producer)
            history.append((producer, None))
        elif step < 0.8:
            history.append((producer, rng.random() < 0.5))
            end(log, *history[-1])
        elif step < 0.85:
            log.sync()
        elif step < 0.89:
            storage = storage.after_crash(rng)
            log = open_log(storage, **SMALL)
            crashes += 1
        elif step < 0.92:
            log.close()
            log = open_log(storage, **SMALL)
        elif step < 0.96:
            log.truncate(max(log.start_offset, log.end_offset - rng.randrange(12)), NOW_MS)
        else:
            log.sync()
            log.delete_records(max(0, log.end_offset - 20), NOW_MS)
        del history[log.end_offset :]
        follower.truncate(log.end_offset, NOW_MS)
        while follower.end_offset < log.end_offset:
            follower.append_placed(log.copy(follower.end_offset, 300), NOW_MS)
        firsts, aborted = expected(history)
        start = rng.randint(log.start_offset, log.end_offset)
        until = rng.randint(start, log.end_offset)
        for each in (log, follower):
            # A crash may lose the snapshot that says where a transaction began in deleted records.
            visible, _ = expected([(None, True)] * each.start_offset + history[each.start_offset :])
            least, most = (min(one.values(), default=len(history)) for one in (firsts, visible))
            assert max(least, each.start_offset) <= each.last_stable_offset(len(history)) <= most
            found = each.aborted_transactions(start, until)
            assert hidden(history, found, start, until) == hidden(history, aborted, start, until)
        if data := content(log.read(start, 200)):
            assert log.read_end(start, len(data)) > max(h.last_offset for _, h in walk(data))
    assert crashes
    assert log.start_offset > 0
