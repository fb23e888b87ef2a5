"""Each window of a ring brings every latched writer's last samples, once, or reports its loss."""

import errno
import os
import zipfile
from pathlib import Path
from random import Random

import pytest
from spool_harness.disk import volatile_disk
from spool_harness.ring import LIMIT, Camera, time_of
from spool_harness.store import files_of, restore

from orderwire.records.bridged import RETAINED
from orderwire.records.status.records import WriterPresence
from orderwire.spool.ring import files, windows
from orderwire.spool.ring.ledger import read_ledger


@pytest.fixture(autouse=True)
def without_syncs(monkeypatch):
    for name in "fsync", "fdatasync":
        monkeypatch.setattr(os, name, lambda _: None, raising=False)


def latch(camera, writer, topic="calibration", size=100):
    camera.record(1, [topic], size, latched=writer)
    return camera.second


def earlier_values(camera, **options):
    """Upload a window with one new frame, and return the other samples."""
    camera.record(3)
    frame = camera.second - 2
    camera.request(frame, frame, **options)
    uploaded = camera.upload()
    uploaded.remove(frame)
    return sorted(uploaded)


@pytest.mark.parametrize("options", [{"is_trigger": True}, {"topics": ("camera",)}])
def test_the_last_sample_of_each_writer_outlasts_the_ring_and_is_uploaded_once(tmp_path, options):
    with Camera(tmp_path) as camera:
        for writer in "aba":
            latch(camera, writer)
        camera.record(250)
        assert camera.upload() == []
        assert earlier_values(camera, **options) == [2, 3]
        camera.record(100)
        assert (earlier_values(camera, **options), camera.losses) == ([], [])
    assert not list(tmp_path.glob("*-1.db"))


def test_waiting_latched_samples_pin_no_segment_and_keep_their_window_unfinished(tmp_path):
    with Camera(tmp_path) as camera:
        expected = []
        for number in range(40):
            expected.append(latch(camera, "a", f"topic{number}"))
            camera.record(2)
        view = camera.request(camera.second - 0.5, camera.second - 0.4)
        assert view.windows[0].waiting == 40
        assert view.pinned_share < 0.1
        camera.record(200)
        assert (camera.upload(), camera.refused) == (expected, [])


@pytest.mark.parametrize(("session", "expected"), [(0, [1, 2]), (1, [2])])
def test_a_new_process_ends_the_samples_of_dds_writers_only(tmp_path, session, expected):
    with Camera(tmp_path) as camera:
        latch(camera, "a")
        latch(camera, RETAINED, "recipe")
        camera.record(150)
    with Camera(tmp_path, 200, session=session) as camera:
        assert earlier_values(camera) == expected
        camera.request(150, 150)
        assert sorted(expected + camera.upload()) == [1, 2, 150]


def present(writer, depth=1, since=0, until=None):
    return WriterPresence(writer, depth, time_of(since), until and time_of(until))


def test_a_respawning_driver_grows_neither_the_ring_nor_the_upload(tmp_path):
    with Camera(tmp_path) as camera:
        writers = [present("other")]
        latch(camera, "other")
        for number in range(20):
            last = latch(camera, str(number), size=10_000)
            writers.append(present(str(number), until=last + 0.5 if number < 19 else None))
        camera.store.set_writers(writers)
        camera.request(4.2, 4.3)
        assert sorted(camera.upload()) == [1, 4]
        camera.record(200)
        assert sum(each.stat().st_size for each in tmp_path.glob("*-[1-9].db")) < 20_000
        assert (earlier_values(camera), camera.losses) == ([last], [])


def test_a_writer_that_is_back_counts_again(tmp_path):
    with Camera(tmp_path) as camera:
        latch(camera, "a")
        camera.store.set_writers([present("a", until=1.5)])
        assert earlier_values(camera) == []
        camera.store.set_writers([present("a", since=camera.second)])
        assert earlier_values(camera) == [1]


def test_a_restarting_node_displaces_only_its_own_samples_which_are_reported(tmp_path):
    with Camera(tmp_path) as camera:
        latch(camera, "a")
        maps = [latch(camera, str(number), "map", 100_000) for number in range(20)]
        camera.record(120)
        assert (earlier_values(camera), camera.refused) == ([1, *maps[-2:]], [])
        assert {(each.topic, each.reason) for each in camera.losses} == {("map", "overwritten")}


def test_a_failed_copy_is_reported_and_recording_continues(tmp_path, monkeypatch):
    commit = files.FrameSegment.commit

    def fail_for_copies(segment, updates):
        if segment.name.revision:
            raise OSError(errno.ENOSPC, "No space left on device")
        commit(segment, updates)

    monkeypatch.setattr(files.FrameSegment, "commit", fail_for_copies)
    with Camera(tmp_path) as camera:
        latch(camera, "a")
        camera.record(120)
        assert (earlier_values(camera), camera.refused) == ([], [])
        assert [each.topic for each in camera.losses] == ["calibration"]


@pytest.mark.parametrize("seed", range(6))
def test_random_windows_and_kills_upload_exactly_the_valid_samples(tmp_path, seed):
    rng, ring = Random(seed), tmp_path / "ring"
    rates = {"costmap": 0.9, "plan": 0.3, "map": 0.05, "calibration": 0.02}
    depths = {writer: rng.choice([1, 3, 5]) if seed % 2 else 1 for writer in rates}
    written = {writer: [] for writer in rates}
    size_max = 20_000 // max(depths.values())
    wanted, uploaded, second = set(), [], 0
    for run in range(3):
        with Camera(ring, second) as camera:
            camera.store.set_writers([present(*each) for each in depths.items()])
            for _ in range(40):
                for writer, rate in rates.items():
                    if rng.random() < rate:
                        written[writer].append(latch(camera, writer, size=rng.randrange(size_max)))
                camera.record(3)
                if rng.random() < 0.1:
                    start = max(1, camera.second - rng.randrange(40))
                    camera.request(start, start)
                    wanted.add(start)
                    for writer, own in written.items():
                        wanted.update([it for it in own if it < start][-depths[writer] :])
                if rng.random() < 0.05:
                    uploaded += camera.upload()
                assert sum(each.stat().st_size for each in ring.iterdir()) <= LIMIT
            if run == 2:
                uploaded += camera.upload()
            at_kill, second = files_of(ring), camera.second
        restore(ring, at_kill)
        assert (camera.losses, camera.refused) == ([], [])
    assert sorted(uploaded) == sorted(wanted) != []


def test_a_power_cut_while_a_sample_is_copied_keeps_it(tmp_path):
    ring, images = tmp_path / "disk" / "ring", []
    with volatile_disk(tmp_path / "disk") as disk, Camera(ring) as camera:
        latch(camera, "a")
        camera.record(1)
        camera.record(1, size=600_000)
        disk.before_sync = lambda: images.extend(disk.possible_images(ring))
        camera.record(1, size=600_000)
    assert any({"0000000001-0.db", "0000000001-1.db"} <= each.keys() for each in images)
    for image in images:
        restore(tmp_path / "after", image)
        with Camera(tmp_path / "after", 9) as camera:
            assert (earlier_values(camera), camera.losses) == ([1], [])


@pytest.mark.parametrize(
    ("name", "expected"), [("ring-1-latched.zip", [1]), ("ring-1-deep.zip", [2, 3, 4])]
)
def test_a_stored_ring_with_latched_samples_opens(tmp_path, name, expected):
    with zipfile.ZipFile(Path(__file__).with_name(name)) as archive:
        archive.extractall(tmp_path)
    with Camera(tmp_path, 9) as camera:
        assert earlier_values(camera) == expected


def test_ever_new_topics_do_not_fill_the_memory_before_the_ring_is_full(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "NAMES_MAX", 10)
    monkeypatch.setattr(windows, "PAST_STREAMS_MAX", 10)
    with Camera(tmp_path) as camera:
        latch(camera, "a")
        for number in range(300):
            camera.record(1, [f"topic{number}"], size=20)
        assert earlier_values(camera) == [1]
        assert len(camera.view.kept) < 40
    assert len(read_ledger(tmp_path).streams) < 40
