"""When `up` warns about the disk of a lake."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from orderwire.server.lake_disks import DiskResource, LakeDisks

HOUR_S = 3_600


def test_a_steady_decline_is_reported_two_weeks_ahead_and_once_an_hour(caplog):
    inodes = DiskResource("/lake", "inodes")
    total = 30 * 1_440_000
    for minute in range(17 * 1_440):
        inodes.update(total - 1_000 * minute, total, 60 * minute)
        assert inodes.is_low == (minute > 16 * 1_440)
    assert len(caplog.messages) == 24
    assert "inodes: 20,159,000 of 43,200,000 are free, enough for 14.0 days" in caplog.messages[0]


def test_a_burst_at_the_start_and_files_that_maintenance_deletes_are_no_trend(caplog):
    space = DiskResource("/lake", "bytes")
    space.update(50_000, 100_000, 0)
    space.update(49_900, 100_000, 10)
    for hour in range(1, 100):
        space.update(50_000 - 100 * (hour % 6), 100_000, hour * HOUR_S)
    assert caplog.messages == []


def test_the_end_of_a_shortage_is_reported_once(caplog):
    space = DiskResource("/lake", "bytes")
    for hour, free in enumerate([9, 50, 50]):
        space.update(free << 30, 100 << 30, hour * HOUR_S)
    low, recovered = caplog.messages
    assert "running out of bytes" in low
    assert recovered == "the disk of lake /lake has enough free bytes again"


@pytest.mark.parametrize(("resource", "field"), [("bytes", "f_bavail"), ("inodes", "f_favail")])
def test_each_resource_is_measured_as_an_ordinary_user_has_it(
    tmp_path, monkeypatch, caplog, resource, field
):
    counts = ("f_blocks", "f_bfree", "f_bavail", "f_files", "f_ffree", "f_favail")
    status = SimpleNamespace(f_frsize=4_096, **dict.fromkeys(counts, 1_000) | {field: 50})
    monkeypatch.setattr(os, "statvfs", lambda _: status)

    async def stop_watching(_):
        raise InterruptedError

    monkeypatch.setattr(asyncio, "sleep", stop_watching)
    with pytest.raises(InterruptedError):
        asyncio.run(LakeDisks([str(tmp_path / "not yet created")]).watch())
    (warning,) = caplog.messages
    assert f"running out of {resource}" in warning


def test_stores_without_a_limit_are_never_low():
    inodes = DiskResource("/lake", "inodes")
    inodes.update(0, 0, 0)
    assert not inodes.is_low
    assert LakeDisks(["s3://bucket/lake"]).metrics() == []
