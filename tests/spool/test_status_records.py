"""The format of status records, their fold, and the bounds of a run's drops."""

import itertools
import json
import random
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from orderwire.base import NS_PER_S
from orderwire.records.status.fold import StatusFold
from orderwire.records.status.records import (
    FORGOTTEN_WRITERS,
    BacklogStatus,
    Drop,
    Page,
    RingStatus,
    RunHeartbeat,
    RunIdentity,
    StreamStatus,
    WriterPresence,
    decode_status,
    encode_status,
    status_key,
)
from orderwire.records.status.topics import COMMON_TOPIC, source_of, status_topic
from orderwire.spool.status.drops import ENTRIES_MAX, SERIES_MAX, DropLog
from orderwire.spool.status.journal import StatusJournal
from orderwire.spool.status.pages import StatusSnapshot

FIXTURE = Path(__file__).with_name("status-1.json")
TOPIC = "_orderwire_status.fleet.r1"
ROS = RunIdentity("bridge-1", "ros2", ("fleet/r1/**",), "fleet", 77)
STREAM = StreamStatus(9, "fleet/r1/** in fleet", "fleet", 30, 10, 30, 100, 190)
PAGES = (
    Page(5, 1, 0, identity=ROS),
    Page(5, 3, 1, streams=(STREAM,)),
    Page(5, 2, 2, drops=(Drop("fleet/r1/imu", "spool_corrupt", 120, 130, 2, 1, 9, 7, 8),)),
)
HEARTBEAT = RunHeartbeat(
    5, 3, "running", 100, 200, 6, 0, 5_000, 31, BacklogStatus(20, 900, 140), -4
)
SNAPSHOT = StatusSnapshot(TOPIC, HEARTBEAT, PAGES, "boot", 1_000)


def folded(*records, step_ms=0):
    fold = StatusFold()
    for offset, record in enumerate(records):
        fold.add(TOPIC, offset, offset * step_ms, encode_status(record))
    return fold


def another_run(identity, started_ns, *streams, run=6, **more):
    heartbeat = RunHeartbeat(run, 1, "running", started_ns, started_ns + 100, 1, **more)
    return Page(run, 1, 0, streams, identity=identity), heartbeat


def test_version_1_stays_readable(tmp_path):
    stored = json.loads(FIXTURE.read_text())
    for record, (key, value) in zip([*PAGES, HEARTBEAT], stored["records"].items(), strict=True):
        assert (status_key(record).hex(), decode_status(bytes.fromhex(value))) == (key, record)
    (tmp_path / "0000000001.status").write_bytes(bytes.fromhex(stored["spooled"]))
    assert StatusJournal(tmp_path).open() == [SNAPSHOT]


def test_stored_pages_with_latched_writers_stay_readable():
    stored = json.loads(FIXTURE.read_text())["latched"]
    ring, writers = (decode_status(bytes.fromhex(each)) for each in stored)
    assert ring == Page(5, 4, 0, ring=RingStatus(("fleet/r1/camera/**",), 900, 1_000, 100))
    periods = WriterPresence("010fab", 3, 100), WriterPresence(FORGOTTEN_WRITERS, 1, 110, 150)
    assert writers == Page(5, 4, 3, writers=periods)


@pytest.mark.parametrize("source", ["fleet/r1", "fleet.r1", "r_1", "küche/1", "bridge-1@robot"])
def test_a_source_follows_from_its_topic(source):
    assert source_of(status_topic(source)) == source
    assert status_topic(source * 100) == COMMON_TOPIC


def test_order_duplicates_and_storing_do_not_change_the_fold():
    older = Page(5, 2, 1, streams=(replace(STREAM, last=12),))
    earlier = replace(HEARTBEAT, serial=2, time_ns=150, page_serials=5)
    for records in itertools.permutations([*PAGES, HEARTBEAT, older, earlier]):
        stored = msgspec.msgpack.encode(folded(*records, records[0]))
        (source,) = msgspec.msgpack.decode(stored, type=StatusFold).sources()
        assert (source.streams(), source.runs[0].covered_ns) == ({9: STREAM}, 200)


def test_a_missing_page_is_not_taken_for_health():
    (source,) = folded(*PAGES[:2], replace(HEARTBEAT, state="stopped")).sources()
    assert [each[1:4] for each in source.uncovered()] == [(100, None, "status_missing")]


def test_corrupt_records_raise_nothing():
    fold, rng = StatusFold(), random.Random(1)
    for offset in range(3_000):
        value = bytearray(encode_status(rng.choice([*PAGES, HEARTBEAT])))
        value[rng.randrange(len(value))] = rng.randrange(256)
        fold.add(TOPIC, offset, 0, bytes(value))
    (source,) = fold.sources()
    assert 0 < fold.malformed < 3_000
    assert source.streams()
    assert source.uncovered()


def test_a_record_cannot_speak_for_another_source():
    fold, claim = folded(*PAGES, HEARTBEAT), replace(HEARTBEAT, serial=9, source="fleet/r1")
    for topic in COMMON_TOPIC, status_topic("fleet/r2"):
        fold.add(topic, 0, 0, encode_status(claim))
    found = [(s.name, s.is_stable, s.runs[0].heartbeat.serial) for s in fold.sources()]
    assert found == [("fleet/r1", True, 3), ("fleet/r1", False, 9), ("fleet/r2", True, 9)]


@pytest.mark.parametrize(
    ("later", "held", "gap"),
    [
        (another_run(ROS, 300), 10, (200, 300, "killed")),
        (another_run(ROS, 300, replace(STREAM, last=25, held=25)), 25, (200, 300, "killed")),
        (another_run(RunIdentity("b", "ros2", ("fleet/r1/imu",)), 300), 10, (200, 300, "killed")),
        (another_run(RunIdentity("uploader", spool=77), 300, STREAM), 30, (200, None, "killed")),
        (another_run(replace(ROS, kind="mqtt"), 300), 30, (200, None, "running")),
        (another_run(replace(ROS, participant="b"), 150), 30, (200, None, "running")),
    ],
    ids=["deleted", "torn", "new disk", "uploader", "other kind", "concurrent"],
)
def test_only_a_successor_ends_a_run(later, held, gap):
    (source,) = folded(*PAGES, HEARTBEAT, *later).sources()
    assert (source.streams()[9].last, source.streams()[9].held) == (30, held)
    assert source.uncovered()[0][1:4] == gap


def test_the_brokers_date_a_downtime_in_which_the_clock_was_set():
    later = another_run(ROS, 300 - 10**15, clock_offset_ms=-(10**9))
    fold = folded(*PAGES, replace(HEARTBEAT, clock_offset_ms=0), *later, step_ms=1)
    assert fold.sources()[0].uncovered()[0][1:4] == (200, 300, "killed")


def test_merged_drops_stay_bounded_and_exact_even_with_outdated_pages():
    log, rng, fold = DropLog(), random.Random(2), folded(HEARTBEAT)
    (run,) = fold.sources()[0].runs
    dropped = [(f"t{rng.randrange(5)}", hour * 3_600 * NS_PER_S) for hour in range(3_000)]
    for count, (topic, time_ns) in enumerate(dropped, 1):
        log.add(Drop(topic, "lost", time_ns, time_ns, 1))
        for index, entries in log.slots.take_changes() if count % 1_000 == 0 else ():
            run.pages[index] = Page(5, count, index, drops=entries)
            assert sum(each.count for each in run.drops()) <= count
    reported = run.drops()
    assert len(reported) <= ENTRIES_MAX
    assert sum(each.count for each in reported) == len(dropped)
    assert {each.count for each in reported[-50:]} == {1}
    for drop in reported:
        times = [time_ns for topic, time_ns in dropped if topic == drop.topic]
        assert times[drop.before] == drop.start_ns
        assert times[drop.before + drop.count - 1] == drop.end_ns


def test_drops_do_not_grow_with_the_number_of_topics():
    log = DropLog()
    for number in range(100_000):
        log.add(Drop(f"plant/{number}", "too_large", number, number, 1))
    entries = [drop for _, page in log.slots.take_changes() for drop in page]
    assert len(entries) == SERIES_MAX + 1
    assert (entries[-1].topic, entries[-1].count) == ("", 100_000 - SERIES_MAX)
