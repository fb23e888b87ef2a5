"""A ring uploads each requested sample once, or reports it, whatever happens to its files."""

import errno
import os
import shutil
import zipfile
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace
from spool_harness.disk import volatile_disk
from spool_harness.ring import LIMIT, SECOND, Camera, time_of
from spool_harness.store import files_of, restore

from orderwire.base.intervals import difference
from orderwire.spool.ring import files, windows
from orderwire.spool.ring.ledger import FILES, offset_ns


@pytest.fixture(autouse=True)
def without_syncs(monkeypatch):
    for name in "fsync", "fdatasync":
        monkeypatch.setattr(os, name, lambda _: None, raising=False)


def frames(first, last):
    return list(range(first, last + 1))


def size_of(directory):
    return sum(each.stat().st_size for each in directory.iterdir())


def is_within(intervals, second):
    return any(each.start_ns <= time_of(second) <= each.end_ns for each in intervals)


def test_unrequested_samples_are_overwritten_without_a_loss(tmp_path):
    with Camera(tmp_path) as camera:
        for _ in range(30):
            camera.record(10)
            assert size_of(tmp_path) <= LIMIT
        assert (camera.upload(), camera.losses, camera.refused) == ([], [], [])
        overwritten, kept = camera.view.kept
    assert size_of(tmp_path) > 0.9 * LIMIT
    assert (overwritten.is_overwritten, kept.is_overwritten) == (True, False)
    assert (overwritten.start_ns, kept.end_ns) == (time_of(1), time_of(300))
    assert kept.start_ns == overwritten.end_ns + SECOND


def test_a_pending_window_outlasts_many_turns_of_the_ring(tmp_path):
    with Camera(tmp_path) as camera:
        camera.record(20)
        camera.request(10, 30, is_trigger=True)
        camera.record(400)
        assert len(camera.checkpoint().uploads) == 1
        assert (camera.upload(), camera.refused) == (frames(10, 30), [])
        camera.record(100)
        camera.request(10, 30)  # overwritten by now, but uploaded before
        assert (camera.upload(), camera.losses) == ([], [])


def test_a_request_selects_topics(tmp_path):
    with Camera(tmp_path) as camera:
        camera.record(9, ("camera/left", "camera/right", "lidar"))
        uploads = camera.request(2, 4, topics=("camera/*",)).uploads.values()
    found = [(each.found.state.topic, each.found.last) for each in uploads]
    assert found == [("camera/left", 3), ("camera/right", 3)]


def test_a_ring_full_of_windows_refuses_new_samples_until_the_upload(tmp_path):
    with Camera(tmp_path) as camera:
        camera.request(0, 120)
        camera.record(120)
        uploaded = camera.upload()
        assert camera.refused == [(each, "ring_full") for each in frames(len(uploaded) + 1, 120)]
        assert uploaded == frames(1, len(uploaded))
        camera.record(5)
        assert camera.refused[-1][0] == 120


def test_requested_samples_that_were_overwritten_are_counted_once(tmp_path):
    with Camera(tmp_path) as camera:
        camera.record(200)
        camera.request(0, 150)
        camera.request(0, 150)
        (loss,), uploaded = camera.losses, camera.upload()
    assert (loss.topic, loss.reason, loss.is_lower_bound) == ("camera", "overwritten", False)
    assert uploaded == frames(loss.count + 1, 150)


def test_a_loss_that_may_not_have_reached_the_log_is_reported_by_the_next_run(tmp_path):
    with Camera(tmp_path) as camera:
        camera.record(200)
        (loss,) = camera.request(10.5, 20.5).losses
        camera.checkpoint(is_logged=False)
    assert (loss.count, loss.is_lower_bound) == (10, True)
    with Camera(tmp_path, 200) as camera:
        assert camera.losses == [replace(loss, count=None)]
        camera.checkpoint()
    with Camera(tmp_path, 200) as camera:
        assert camera.losses == []


@pytest.mark.parametrize("seed", [*range(10), 11, 12])
def test_random_windows_and_kills_account_for_every_sample(tmp_path, seed):
    rng, ring = Random(seed), tmp_path / "ring"
    wanted, uploaded, losses, refused, second = set(), [], [], set(), 0
    for run in range(6):
        with Camera(ring, second) as camera:
            for _ in range(12):
                camera.record(rng.randrange(15))
                if rng.random() < 0.4:
                    start = camera.second - rng.choice([3, 10, rng.randrange(200)])
                    end = start + rng.randrange(20)
                    camera.request(start - 0.5, end + 0.5, is_trigger=rng.random() < 0.5)
                    wanted.update(frames(max(1, start), end))
                if rng.random() < 0.5:
                    uploaded += camera.upload(rng.randrange(1, 15))
            if run == 5:
                uploaded += camera.upload()
            at_kill, second = files_of(ring), camera.second
        restore(ring, at_kill)
        losses += camera.losses
        refused.update(each for each, _ in camera.refused)
    written = set(frames(1, second)) - refused
    missing = (wanted & written) - set(uploaded)
    assert uploaded
    assert missing, "no window reached overwritten samples"
    assert len(uploaded) == len(set(uploaded) & wanted)
    assert {each for each in written if is_within(losses, each)} == missing
    assert sum(each.count or 0 for each in losses) <= len(missing)
    assert all(is_within(camera.view.kept, each) for each in written - wanted)
    kept = [each for each in camera.view.kept if not each.is_overwritten]
    assert not any(is_within(kept, each) for each in wanted)


def test_a_power_cut_at_any_moment_after_a_trigger_keeps_its_window(tmp_path):
    ring, images = tmp_path / "disk" / "ring", []
    with volatile_disk(tmp_path / "disk") as disk, Camera(ring) as camera:
        camera.record(6)
        camera.request(3, 20, is_trigger=True)
        images += disk.possible_images(ring)
        disk.before_sync = lambda: images.extend(disk.possible_images(ring))
        camera.record(2)
        camera.checkpoint()
    for image in images:
        restore(tmp_path / "after", image)
        with Camera(tmp_path / "after", 18, boot="second") as camera:
            camera.record(4)
            *before, first, second = camera.upload()
        assert before in (frames(3, 6), frames(3, 7), frames(3, 8))
        assert (first, second, camera.losses) == (19, 20, [])


@pytest.mark.parametrize("damage", ["flip", "zero", "cut", "delete"])
def test_damage_to_any_file_costs_only_its_samples_and_is_counted(tmp_path, damage):
    with Camera(tmp_path) as camera:
        camera.record(14)
        camera.request(2, 12)
    intact = files_of(tmp_path)
    for name, data in intact.items():
        middle = len(data) // 2
        changed = {
            "flip": data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :],
            "zero": bytes(len(data[:4_096])) + data[4_096:],
        }
        restore(tmp_path, intact | {name: changed.get(damage, data[:middle])})
        if damage == "delete":
            (tmp_path / name).unlink()
        with Camera(tmp_path, 14) as camera:
            for number, found in zip(frames(2, 12), camera.upload(), strict=True):
                assert found == number or (found is None and b"frame %d " % number in data)


def test_the_loss_of_both_ledgers_makes_the_kept_time_unknown(tmp_path):
    with Camera(tmp_path) as camera:
        camera.record(9)
    for name in FILES:
        (tmp_path / name).write_bytes(bytes(100))
    with Camera(tmp_path, 9) as camera:
        (loss,) = camera.losses
    assert (loss.reason, loss.start_ns, loss.end_ns) == ("ring_unreadable", time_of(1), time_of(9))


def test_a_ring_that_is_deleted_in_use_starts_again(tmp_path):
    with Camera(tmp_path / "ring") as camera:
        camera.record(9)
        camera.request(2, 4)
        shutil.rmtree(tmp_path / "ring")
        camera.record(3)
        camera.request(6, 11)
        assert camera.upload() == [None, None, None, 10, 11]
        assert [each.count for each in camera.losses] == [4]


def test_a_failed_write_is_reported_and_recording_continues(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    with Camera(tmp_path) as camera:
        camera.record(4)
        with monkeypatch.context() as patch:
            patch.setattr(os, "pwrite", fail)
            camera.record(2)
        camera.record(2)
        camera.request(0, 8)
        assert camera.upload() == [1, 2, 3, 4, 7, 8]
        assert camera.refused == [(5, "ring_failed"), (6, "ring_failed")]


def test_the_ring_shrinks_when_its_file_system_fills(tmp_path, monkeypatch):
    with Camera(tmp_path) as camera:
        camera.record(100)
        monkeypatch.setattr(files, "available_bytes", lambda *_: LIMIT // 2 - size_of(tmp_path))
        camera.record(5)
        assert camera.refused == []
        assert size_of(tmp_path) <= LIMIT // 2


def test_a_correction_of_the_clock_applies_to_earlier_samples_after_a_reboot(tmp_path):
    with Camera(tmp_path) as camera:
        camera.record(9)
        camera.request(1, 2)
        camera.timeline = replace(camera.timeline, wall_origin_ns=5_000 * SECOND)
        camera.checkpoint()
    with Camera(tmp_path, 6_000, boot="second") as camera:
        uploads = camera.request(5_003, 5_005).uploads.values()
        assert [offset_ns(each.found.state.timeline) for each in uploads] == [5_000 * SECOND] * 2
        assert camera.upload() == frames(1, 5)


@pytest.mark.parametrize("is_trigger", [False, True])
def test_a_window_across_a_reboot_does_not_date_the_earlier_boot_in_the_future(
    tmp_path, is_trigger
):
    """The appender would conclude that this boot's clock was ahead, and change its times."""
    with Camera(tmp_path) as camera:
        camera.record(9)
        camera.request(5, 30, is_trigger=is_trigger)
    with Camera(tmp_path, 20, boot="second") as camera:
        camera.record(20)
        uploads = [each.found for each in camera.checkpoint().uploads.values()]
        ends = {each.state.timeline.boot: each.stamp for each in uploads}
        assert ends == {"first": time_of(9), "second": time_of(30)}
        assert camera.upload() == frames(5, 9) + frames(21, 30)


def test_the_ledger_does_not_grow_and_admits_what_it_has_forgotten(tmp_path, monkeypatch):
    monkeypatch.setattr(windows, "PAST_INTERVALS_MAX", 8)
    sizes = []
    with Camera(tmp_path) as camera:
        for _ in range(150):
            camera.record(3, size=30_000)
            camera.request(camera.second - 2, camera.second - 2)
            assert camera.upload() == [camera.second - 2]
            sizes.append((tmp_path / FILES[0]).stat().st_size)
        assert sizes[-1] < 1.1 * sizes[50]
        assert {each.count for each in camera.request(1, 10).losses} == {None}


def test_format_1_opens_and_a_later_format_is_refused(tmp_path):
    with zipfile.ZipFile(Path(__file__).with_name("ring-1.zip")) as archive:
        archive.extractall(tmp_path)
    with Camera(tmp_path, 10) as camera:
        camera.record(4)
        assert camera.upload() == frames(6, 12)
    for path in (tmp_path / name for name in FILES):
        path.write_bytes(path.read_bytes().replace(b"ring-1", b"ring-2"))
    with pytest.raises(OSError, match=r"ring-2.*upgrade Orderwire"):
        Camera(tmp_path)


def test_a_difference_of_intervals_equals_that_of_sets():
    def members(intervals):
        return [each for start, end in intervals for each in range(start, end + 1)]

    rng = Random(1)
    for _ in range(300):
        first, second = ([(rng.randrange(30), rng.randrange(30)) for _ in range(4)] for _ in "12")
        assert members(difference(first, second)) == sorted({*members(first)} - {*members(second)})
