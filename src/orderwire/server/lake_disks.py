"""Warns before the file system of a lake runs out of bytes or inodes.

The supervisor measures, not the ingest, which may be unable to start on a full disk.
"""

import asyncio
import logging
import math
import os
import time
from collections import deque
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from orderwire.base.paths import UnsupportedLocationError, local_path
from orderwire.base.sizes import size_text
from orderwire.net.monitoring.families import Family, gauge

_LOG = logging.getLogger(__name__)
_HOUR_S = 3_600
_DAY_S = 24 * _HOUR_S
INTERVAL_S = 10
LOW_SHARE = 0.1
"""A resource is low if less than this share of it is free, or if it lasts under `NOTICE_S`."""
NOTICE_S = 14 * _DAY_S
"""By default, the files of removed rows stay for a week, so an operator needs more than that."""
_REMEDIES = {
    "bytes": "Add disk space, or lower the ingest's keep-days or retain-hours",
    "inodes": "Lower the ingest's retain-hours, or lengthen its trigger",
}


class _Sample(NamedTuple):
    at_s: float
    free: int


class DiskResource:
    """The bytes or the inodes of one lake's file system."""

    def __init__(self, lake: str, name: str) -> None:
        self.lake = lake
        self.name = name
        self.is_low = False
        self._hourly: deque[_Sample] = deque(maxlen=25)
        """Covers a day, so that the trend includes a night and the deletions of maintenance."""
        self._warned_at_s: float | None = None

    def update(self, free: int, total: int, now_s: float) -> None:
        """Take a measurement. Log at most one warning an hour, and the end of the shortage."""
        if total == 0:  # btrfs, for example, has no fixed number of inodes
            return
        if not self._hourly or now_s - self._hourly[-1].at_s >= _HOUR_S:
            self._hourly.append(_Sample(now_s, free))
        lasts_s = self._time_left_s(free, now_s)
        self.is_low = free < LOW_SHARE * total or lasts_s < NOTICE_S
        if self._warned_at_s is not None and now_s - self._warned_at_s < _HOUR_S:
            return
        if self.is_low:
            self._warned_at_s = now_s
            _LOG.warning("%s", self._warning(free, total, lasts_s))
        elif self._warned_at_s is not None:
            self._warned_at_s = None
            _LOG.warning("the disk of lake %s has enough free %s again", self.lake, self.name)

    def _time_left_s(self, free: int, now_s: float) -> float:
        first = self._hourly[0]
        used = first.free - free
        elapsed_s = now_s - first.at_s
        if used <= 0 or elapsed_s < _HOUR_S:
            return math.inf
        return free * elapsed_s / used

    def _warning(self, free: int, total: int, lasts_s: float) -> str:
        if self.name == "bytes":
            state = f"{size_text(free)} of {size_text(total)} are free"
        else:
            state = f"{free:,} of {total:,} are free"
        if lasts_s < NOTICE_S:
            state += f", enough for {lasts_s / _DAY_S:.1f} days at the current rate"
        remedy = _REMEDIES[self.name]
        return f"the disk of lake {self.lake} is running out of {self.name}: {state}. {remedy}"


class _Disk(NamedTuple):
    folder: Path
    space: DiskResource
    inodes: DiskResource


class LakeDisks:
    """Watches the lakes that are on local or mounted file systems."""

    def __init__(self, lakes: Iterable[str]) -> None:
        self._disks: dict[str, _Disk] = {}
        for lake in lakes:
            try:
                folder = local_path(lake).absolute()
            except UnsupportedLocationError:  # an object store has no size
                continue
            self._disks[lake] = _Disk(
                folder, DiskResource(lake, "bytes"), DiskResource(lake, "inodes")
            )

    async def watch(self) -> None:
        """Measure until cancelled. A thread does that, because a mounted file system can hang."""
        while True:
            for disk in self._disks.values():
                await asyncio.to_thread(_measure, disk)
            await asyncio.sleep(INTERVAL_S)

    def metrics(self) -> list[Family]:
        """Return which resources were low at the last measurement."""
        values = [
            ({"lake": each.lake, "resource": each.name}, each.is_low)
            for disk in self._disks.values()
            for each in (disk.space, disk.inodes)
        ]
        return [gauge("lake_disk_low", "1 if it will soon run out.", values)] if values else []


def _measure(disk: _Disk) -> None:
    try:
        # The ingest may not have created the lake yet.
        existing = next(filter(Path.exists, (disk.folder, *disk.folder.parents)))
        status = os.statvfs(existing)
    except OSError as error:  # the ingest reports a lake that it cannot use
        _LOG.debug("cannot measure the disk of %s: %s", disk.folder, error)
        return
    now_s = time.monotonic()
    block = status.f_frsize
    disk.space.update(status.f_bavail * block, status.f_blocks * block, now_s)
    disk.inodes.update(status.f_favail, status.f_files, now_s)
