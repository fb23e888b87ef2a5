"""Whichever batches are damaged, a read_committed consumer gets the right records or an error."""

import struct
from copy import deepcopy
from random import Random

import pytest
from broker_harness.logs import NOW_MS
from broker_harness.lost_markers import History, damage, stored_batches, visible
from broker_harness.nodes import Node, fetch_request
from crc32c import crc32c
from msgspec.structs import replace

from orderwire.broker.compaction.job import Compaction
from orderwire.broker.log import LogConfig, MemoryStorage, PartitionLog
from orderwire.broker.repair import opening
from orderwire.broker.repair.salvage import FETCHED, LogSurvey, salvage
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.wire.batch import CONTROL
from orderwire.broker.wire.records import KafkaRecord, build_batch
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated import list_offsets
from orderwire_lab.sim.faulty_storage import FaultyStorage, PowerFailure

CONFIG = LogConfig(segment_bytes=700)
SEEDS = range(6)


def serve(storage):
    """Start a broker whose topic t has this log."""
    first = Node(BrokerSettings())
    node = Node(BrokerSettings(), first.files, {(first.create("t"), 0): storage})
    node.commit()
    return node


def offset_at(node, timestamp):
    asked = [list_offsets.ListOffsetsPartition(0, -1, timestamp)]
    request = list_offsets.ListOffsetsRequest(-1, 1, [list_offsets.ListOffsetsTopic("t", asked)])
    return node.call_api(ApiKey.LIST_OFFSETS, 7, request).topics[0].partitions[0]


def consume(node):
    """Read to the reported end, and seek past errors. Return the offsets read and refused."""
    found, refused, offset = set(), set(), 0
    while offset < offset_at(node, -1).offset:
        request = replace(fetch_request("t", [(0, offset)]), isolation_level=1)
        (response,) = node.call_api(ApiKey.FETCH, 12, request).responses[0].partitions
        if response.error_code == ErrorCode.KAFKA_STORAGE_ERROR:
            node.advance(1)
        elif response.error_code == ErrorCode.CORRUPT_MESSAGE:
            refused.add(offset)
            offset += 1
        else:
            assert response.records
            offsets, offset = visible(response, offset)
            found.update(offsets)
    return found, refused


def repair(storage, committed=None):
    """Accept the losses, decide according to `committed`, and return what was undecided."""
    salvage(storage, CONFIG, NOW_MS, None)
    undecided = LogSurvey(storage).transactions.undecided
    decisions = []
    if committed is not None:
        decisions = [each.ended(commit=each.start in committed) for each in undecided]
    opening.accept_losses(storage, CONFIG, NOW_MS, decisions, only_copy=True)
    return undecided


def without_snapshots(storage):
    """Return the log as a new replica has it, which must derive everything from the batches."""
    copy = deepcopy(storage)
    for name in copy.names():
        if name in ("clean", "checkpoint") or name.endswith(".producers"):
            copy.remove(name)
    return copy


def written(seed, ending, storage=None):
    storage = storage or MemoryStorage()
    config = LogConfig() if ending == "killed" else CONFIG
    history = History(PartitionLog.open(storage, config, NOW_MS))
    history.write_random(Random(seed), 18)
    history.log.sync(checkpoint=False)
    synced = struct.pack(">Bqq", 1, 0, history.log.end_offset)  # a log writes this only to a disk
    storage.replace_file("synced", synced + crc32c(synced).to_bytes(4, "big"))
    if ending == "stopped":
        history.log.close()
    return storage, history.committed


def check_right_or_refused(storage, committed, lost=frozenset()):
    found, refused = consume(serve(storage))
    assert found == committed - refused - lost


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    "ending",
    ["stopped", "killed", "killed after a snapshot"],
)
@pytest.mark.parametrize("fault", ["bit", "batch", "run", "scattered"])
def test_damage_at_every_position(seed, ending, fault):
    whole, committed = written(seed, ending)
    batches, rng = stored_batches(whole), Random(seed)
    for position, batch in enumerate(batches):
        storage = deepcopy(whole)
        others = {"run": batches[position : position + 4], "scattered": rng.sample(batches, 2)}
        for each in [batch, *others.get(fault, ())]:
            damage(storage, each, rng.randrange(1 << 16) if fault == "bit" else None)
        lost = {at for hole in LogSurvey(storage).holes for at in range(hole.start, hole.end)}
        check_right_or_refused(storage if seed % 2 else deepcopy(storage), committed)
        undecided = repair(storage)
        if fault == "bit" or ending == "stopped":
            assert not undecided
        if undecided:
            check_right_or_refused(deepcopy(storage), committed, lost)
            repair(storage, committed)
        replayed = without_snapshots(storage)
        assert consume(serve(storage)) == consume(serve(replayed)) == (committed - lost, set())


def test_a_flipped_bit_in_a_marker_is_corrected():
    whole, _ = written(0, "killed")
    marker = next(each for each in stored_batches(whole) if each[2].attributes & CONTROL)
    for bit in range(0, 8 * marker[2].size_bytes, 7):
        storage = deepcopy(whole)
        damage(storage, marker, bit)
        assert not opening.open_log(storage, CONFIG, NOW_MS).damaged_ranges
        assert storage.read_file(marker[0]) == whole.read_file(marker[0])


def test_a_power_failure_at_any_step_of_a_repair_keeps_the_outcomes():
    for step in range(1_000):
        storage, committed = written(0, "stopped", FaultyStorage())
        lost = set()
        for batch in stored_batches(storage)[2:8]:
            lost |= damage(storage, batch)
            storage.open(batch[0]).sync()
        storage.sync_directory()
        storage.disk.crash_at_step = storage.disk.steps + step
        try:
            repair(storage)
        except PowerFailure:
            storage = storage.after_crash(Random(step))
            assert not repair(storage)
            assert consume(serve(storage)) == (committed - lost, set())
        else:
            break
    assert 20 < step < 999


def test_batches_that_are_fetched_after_a_truncation_rejoin_their_transaction():
    storage = MemoryStorage()
    history = History(PartitionLog.open(storage, CONFIG, NOW_MS))
    history.write(1, 2)
    history.end(1, commit=False)
    for _ in range(2):
        history.write_plain()
    intact = history.log.copy(0, 1)
    history.log.close()
    damage(storage, stored_batches(storage)[0], 500)
    salvage(storage, CONFIG, NOW_MS, None)
    log = PartitionLog.open(storage, CONFIG, NOW_MS)
    log.truncate(4, NOW_MS)
    log.close()
    storage.write_file(FETCHED, intact)
    salvage(storage, CONFIG, NOW_MS, "")
    assert consume(serve(storage)) == ({3}, set())


def test_decisions_whose_markers_do_not_fit_can_be_corrected():
    storage = MemoryStorage()
    history = History(PartitionLog.open(storage, CONFIG, NOW_MS))
    history.write(1)
    history.write(2)
    history.end(1, commit=False)
    history.write(1)
    for producer in (1, 2):
        history.end(producer, commit=True)
    damage(storage, stored_batches(storage)[2])
    for committed in (set(), history.committed):
        assert [each.start for each in repair(storage, committed)] == [0, 1]
    assert consume(serve(storage)) == ({1, 3}, set())


def test_a_skipped_loss_stays_known_after_compaction():
    storage, _ = written(0, "stopped")
    lost = damage(storage, stored_batches(storage)[0])
    repair(storage)
    log = opening.open_log(storage, replace(CONFIG, cleanup_policy="compact"), NOW_MS)
    job = Compaction(log, log.end_offset, NOW_MS)
    while work := job.step(NOW_MS):
        work()
    assert job.removed_bytes
    log.close()
    assert [set(range(hole.start, hole.end)) for hole in LogSurvey(storage).holes] == [lost]


def test_a_search_by_time_does_not_pass_lost_records():
    storage = MemoryStorage()
    log = PartitionLog.open(storage, CONFIG, NOW_MS)
    for number in range(5):
        log.append(build_batch([KafkaRecord(b"v", timestamp=NOW_MS + number)]), 0, NOW_MS)
    log.close()
    for batch in stored_batches(storage)[1::3]:
        damage(storage, batch, 500)
    salvage(storage, CONFIG, NOW_MS, None)
    node = serve(storage)
    found = [offset_at(node, NOW_MS + number) for number in (0, 1, 3, 4)]
    refused = ErrorCode.CORRUPT_MESSAGE, -1
    assert [(each.error_code, each.offset) for each in found] == [(0, 0), refused, (0, 3), refused]
