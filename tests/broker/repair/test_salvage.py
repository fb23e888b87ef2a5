"""A corrupt log opens with every intact batch, and lists exactly the offsets that it lacks."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
from broker_harness.logs import NOW_MS, batch

from orderwire.broker.log import (
    DiskStorage,
    LogAppended,
    LogConfig,
    LogDamaged,
    MemoryStorage,
    PartitionLog,
    Refused,
    Storage,
    StorageFull,
)
from orderwire.broker.repair.opening import open_log
from orderwire.broker.repair.salvage import FETCHED, salvage
from orderwire.broker.wire.batch import walk
from orderwire.broker.wire.records import KafkaRecord, build_batch, read_records
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.parts import FileSlice
from orderwire_lab.sim.faulty_storage import FaultyStorage, PowerFailure

CONFIG = LogConfig(segment_bytes=400, index_interval_bytes=64)
BATCHES = 14
END = 2 * BATCHES
PRODUCER = 7


def fill(storage: Storage, *, clean: bool = True) -> PartitionLog:
    """Write batches of two records, in four segments and three epochs."""
    log = PartitionLog.open(storage, CONFIG, NOW_MS)
    for number in range(BATCHES):
        values = (b"%08d" % (2 * number + each) for each in range(2))
        log.append(batch(*values, producer=(PRODUCER, 0, 2 * number)), number // 5, NOW_MS)
        log.sync()
    if clean:
        log.close()
    return log


def served(log: PartitionLog) -> list[int]:
    """Return the offsets that a consumer gets if it seeks past each refusal."""
    found, offset = [], log.start_offset
    while offset < log.end_offset:
        part = log.read(offset, 1 << 20)
        if isinstance(part, Refused):
            assert part.error in (ErrorCode.KAFKA_STORAGE_ERROR, ErrorCode.CORRUPT_MESSAGE)
            offset += 1
            continue
        data = part.read() if isinstance(part, FileSlice) else bytes(part)
        for record in read_records(data):
            assert record.value == b"%08d" % record.offset
            found.append(record.offset)
        offset = max(header.last_offset for _, header in walk(data)) + 1
    return found


def repaired(storage: Storage) -> PartitionLog:
    """Open a log, and again after each read that finds corruption, as a broker does."""
    for _ in range(BATCHES):
        log = open_log(storage, CONFIG, NOW_MS)
        try:
            served(log)
        except LogDamaged:
            log.close()
        else:
            return log
    raise AssertionError("the repair does not end")


def check(log: PartitionLog, lost: set[int]) -> None:
    assert served(log) == sorted(set(range(END)) - lost)
    assert {each for hole in log.damaged_ranges for each in range(hole.start, hole.end)} == lost
    assert log.append(batch(b"%08d" % END), 9, NOW_MS) == LogAppended(END, END)


def batch_locations(folder: Path) -> Iterator[tuple[Path, range, set[int]]]:
    """Yield the file, the positions and the offsets of each batch."""
    for path in sorted(folder.glob("*.log")):
        for at, header in walk(path.read_bytes()):
            offsets = {header.base_offset, header.last_offset}
            yield path, range(at, at + header.size_bytes), offsets


def flip(path: Path, at: int, bit: int = 0) -> None:
    content = bytearray(path.read_bytes())
    content[at] ^= 1 << bit
    path.write_bytes(content)


def in_memory(folder: Path) -> MemoryStorage:
    storage = MemoryStorage()
    for path in folder.iterdir():
        storage.write_file(path.name, path.read_bytes())
    return storage


@pytest.fixture(params=[True, False], ids=["stopped", "killed"])
def folder(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    fill(DiskStorage(tmp_path / "log"), clean=request.param)
    return tmp_path / "log"


def test_a_flipped_bit_in_any_byte_costs_exactly_its_batch(folder: Path) -> None:
    chance = Random(1)
    for path, positions, offsets in batch_locations(folder):
        for at in positions if min(offsets) in (0, 10, END - 2) else chance.sample(positions, 8):
            storage = in_memory(folder)
            storage.files[path.name].content[at] ^= 1 << chance.randrange(8)
            check(repaired(storage), offsets)


def test_a_shortened_segment_costs_its_tail_and_no_offset_is_reused(folder: Path) -> None:
    everything = list(batch_locations(folder))
    for path, positions, _ in everything:
        for size in (positions.start, positions.start + 30, positions.stop - 1):
            storage = in_memory(folder)
            storage.files[path.name].truncate(size)
            lost = [each[2] for each in everything if each[0] == path and each[1].stop > size]
            check(repaired(storage), set().union(*lost))


def test_missing_segments_cost_only_their_offsets(folder: Path) -> None:
    paths = sorted(folder.glob("*.log"))
    for gone in [*([path] for path in paths), paths[1:3], paths[2:], paths]:
        storage = in_memory(folder)
        for path in gone:
            storage.remove(path.name)
        lost = [offsets for path, _, offsets in batch_locations(folder) if path in gone]
        check(repaired(storage), set().union(*lost))


def test_no_other_file_costs_a_record(tmp_path: Path) -> None:
    log = fill(DiskStorage(tmp_path), clean=False)
    log.append(batch(), 2, NOW_MS)
    log.truncate(END, NOW_MS)
    log.compaction.update(cleaned=2)
    log.compaction.save()
    log.close()
    names = [path.name for path in tmp_path.iterdir() if path.suffix != ".log"]
    assert {"cut", "compaction", "epochs", "synced", "clean", "checkpoint"} <= {*names}
    for name in names:
        for change in ("flip", "shorten", "remove"):
            storage = in_memory(tmp_path)
            content = storage.files[name].content
            if change == "flip":
                content[len(content) // 2] ^= 4
            elif change == "shorten":
                del content[len(content) // 2 + 1 :]
            else:
                storage.remove(name)
            check(repaired(storage), set())


def test_an_epoch_history_without_its_last_rows_costs_no_record(folder: Path) -> None:
    for rows in range(1, 4):
        storage = in_memory(folder)
        storage.files["epochs"].truncate(16 * rows)
        log = repaired(storage)
        assert log.epochs.entries == [(0, 0), (1, 10), (2, 20)]
        check(log, set())


def test_several_faults_at_once(folder: Path) -> None:
    everything = list(batch_locations(folder))
    for seed in range(40):
        chance, storage, lost = Random(seed), in_memory(folder), set()
        for path, positions, offsets in chance.sample(everything, 4):
            storage.files[path.name].content[chance.choice(positions[8:])] ^= 1 << seed % 8
            lost |= offsets
        storage.remove(chance.choice(sorted(folder.glob("*.index"))).name)
        check(repaired(storage), lost)


def test_a_flipped_offset_after_a_corrupt_batch_does_not_move_records(folder: Path) -> None:
    (path, before, lost), (_, last, also) = list(batch_locations(folder))[-2:]
    for at in last[:8]:
        storage = in_memory(folder)
        storage.files[path.name].content[before[9]] ^= 1
        storage.files[path.name].content[at] ^= 1
        check(repaired(storage), lost | also)


def test_a_batch_inside_a_record_is_not_taken_for_the_next_batch() -> None:
    storage = MemoryStorage()
    log = PartitionLog.open(storage, LogConfig(), NOW_MS)
    inner = build_batch([KafkaRecord(b"inner")], base_offset=1, leader_epoch=0)
    for value in (bytes(inner) + b"x" * 70, b"%08d" % 1):
        log.append(batch(value), 0, NOW_MS)
    log.close()
    storage.files[f"{0:020}.log"].content[9] ^= 1  # the length
    assert served(repaired(storage)) == [1]


def test_a_torn_tail_is_no_loss(tmp_path: Path) -> None:
    fill(DiskStorage(tmp_path), clean=False).append(batch(), 2, NOW_MS)
    path = max(tmp_path.glob("*.log"))
    path.write_bytes(path.read_bytes()[:-3])
    check(repaired(DiskStorage(tmp_path)), set())


def test_a_truncated_log_has_not_lost_its_former_end(tmp_path: Path) -> None:
    fill(DiskStorage(tmp_path), clean=False).truncate(END - 4, NOW_MS)
    log = repaired(DiskStorage(tmp_path))
    assert (log.end_offset, log.damaged_ranges) == (END - 4, [])


def test_fetched_batches_restore_the_files_and_the_producer_state(folder: Path) -> None:
    whole = Path(shutil.copytree(folder, folder.with_name("whole")))
    last = max(folder.glob("*.log"))
    last.write_bytes(b"")
    storage = DiskStorage(folder)
    repaired(storage).close()
    storage.write_file(FETCHED, (whole / last.name).read_bytes())
    salvage(storage, CONFIG, NOW_MS, "")
    log = repaired(storage)
    assert last.read_bytes() == (whole / last.name).read_bytes()
    retry = batch(b"a", b"b", producer=(PRODUCER, 0, END - 2))
    assert log.append(retry, 2, NOW_MS) == LogAppended(END - 2, END - 1, duplicate=True)
    check(log, set())


def test_a_power_failure_at_any_step_of_a_repair_loses_nothing_more() -> None:
    for step in range(1_000):
        storage = FaultyStorage()
        fill(storage)
        file = storage.disk.files[f"{8:020}.log"]
        file.truncate(file.size // 2 + 5)
        file.sync()
        storage.disk.crash_at_step = storage.disk.steps + step
        try:
            repaired(storage)
        except PowerFailure:
            check(repaired(storage.after_crash(Random(step))), {12, 13, 14, 15})
        else:
            break
    assert 20 < step < 999


def test_a_copied_placeholder_stays_a_hole_even_without_the_list(folder: Path) -> None:
    path, positions, offsets = list(batch_locations(folder))[5]
    flip(path, positions[-1])
    source, storage = repaired(DiskStorage(folder)), MemoryStorage()
    copy = PartitionLog.open(storage, CONFIG, NOW_MS)
    while copy.end_offset < END:
        records = source.copy(copy.end_offset, 1)
        assert isinstance(records, bytes)
        copy.append_placed(records, NOW_MS)
    assert served(copy) == sorted(set(range(END)) - offsets)
    copy.close()
    storage.remove("holes")
    check(repaired(storage), offsets)


def test_consumers_pass_a_loss_once_it_is_accepted_or_deleted(folder: Path) -> None:
    path, positions, _ = list(batch_locations(folder))[1]
    flip(path, positions[-1])
    log = repaired(DiskStorage(folder))
    assert not log.is_readable
    accepted = open_log(in_memory(folder), CONFIG, NOW_MS)
    accepted.holes.lose(0, END, accepted=True)
    assert accepted.is_readable
    assert [each.offset for each in read_records(accepted.read(2, 999))][:2] == [4, 5]
    log.delete_records(4, NOW_MS)
    assert log.is_readable
    assert not log.damaged_ranges


def test_a_repair_that_would_fill_the_disk_waits_and_changes_no_segment(folder: Path) -> None:
    class Small(DiskStorage):
        def spare_bytes(self) -> int:
            return 100

    path = min(folder.glob("*.log"))
    path.write_bytes(shortened := path.read_bytes()[:-1])
    with pytest.raises(StorageFull, match="free space"):
        repaired(Small(folder))
    assert path.read_bytes() == shortened
    check(repaired(DiskStorage(folder)), {6, 7})


def test_a_producer_continues_after_its_lost_last_batch(folder: Path) -> None:
    path, positions, _ = list(batch_locations(folder))[-1]
    flip(path, positions[-1])
    repaired(DiskStorage(folder)).close()
    log = repaired(DiskStorage(folder))
    assert log.append(batch(b"a", producer=(PRODUCER, 0, END)), 2, NOW_MS) == LogAppended(END, END)
    assert isinstance(log.append(batch(b"b", producer=(PRODUCER, 0, END + 2)), 2, NOW_MS), Refused)
