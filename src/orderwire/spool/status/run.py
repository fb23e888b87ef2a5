"""The status of the present run."""

import hashlib
import os
import re
import secrets
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.records.status.records import (
    PAGES_MAX,
    BacklogStatus,
    Continuity,
    KeptInterval,
    Page,
    RingStatus,
    RunHeartbeat,
    RunIdentity,
    WindowStatus,
)
from orderwire.records.status.topics import COMMON_TOPIC, status_topic
from orderwire.spool.status.drops import DropLog
from orderwire.spool.status.pages import PAGE_ENTRIES, StatusSnapshot
from orderwire.spool.status.streams import StreamTable, StreamTotals
from orderwire.spool.status.writers import WriterTable
from orderwire.spool.wall_time import WallTime

_GENERATED_NAME = re.compile(r"^cli-\d+|[0-9a-f]{8}")
_ORIGIN_STEP_NS = 100 * NS_PER_MS
"""A smaller adjustment of the clock is not worth sending all pages again."""
_FIRST_WRITERS_PAGE = PAGES_MAX // 2


class BridgeRole(NamedTuple):
    """What a bridge records. The first fields are those of `RunIdentity`."""

    kind: str
    prefix: str
    patterns: tuple[str, ...]
    kafka_topic: str
    kept: tuple[str, ...] = ()
    """The patterns of `--keep`, with the prefix."""
    ring_bytes: int = 0
    upload_bytes_per_s: float | None = None


class RunStatus:
    """Collects the run's streams and drops into snapshots."""

    def __init__(
        self, participant: str, role: BridgeRole | None, spool: Path | None, wall: WallTime
    ) -> None:
        self.now_ns = wall.clock.monotonic_ns
        self.started_ns = self._changed_ns = self.now_ns()
        self.drops = DropLog()
        self.streams = StreamTable(self.drops, is_bridge=role is not None)
        self.writers = WriterTable()
        self.accounted_ns: Callable[[], int] = self.now_ns
        """Returns the time before which all input has been written or reported as dropped."""
        self.continuity = self._reported_continuity = Continuity()
        self._wall = wall
        self.id = secrets.randbits(63)
        self._serial = 0
        """That of the last heartbeat."""
        self.logged_serial = 0
        """The log has the heartbeat with this serial number, and its pages."""
        self._origin_ns = self._present_origin_ns()
        """Record time minus monotonic time. It follows only changes above `_ORIGIN_STEP_NS`."""
        self._totals = StreamTotals(
            written=0, waiting=0, oldest_waiting_ns=None, oldest_unannounced_ns=None
        )
        identity = RunIdentity(participant, spool=0 if spool is None else _path_hash(spool))
        if role is None:
            self.source = participant
            is_stable = spool is not None and not _GENERATED_NAME.search(participant)
        else:
            self.source = role.prefix or participant
            is_stable = True
            identity = replace(
                identity, kind=role.kind, patterns=role.patterns, kafka_topic=role.kafka_topic
            )
        self._kafka_topic = status_topic(self.source) if is_stable else COMMON_TOPIC
        self._pages = {0: Page(self.id, serial=1, number=0, identity=identity)}

    def use_login(self, login: str | None) -> None:
        """Make `fleet/r1@CERTIFICATE` report as the enrolled robot `fleet/r1`, if that is its user.

        A certificate's name has no slash, so a participant with one cannot have the robot's name.
        """
        name, _, _ = self.source.rpartition("@")
        if name == login and "/" in name and self._kafka_topic != COMMON_TOPIC:
            self._kafka_topic = status_topic(name)
            self.source = name

    def monotonic_ns(self, record_ns: int) -> int:
        """Convert a record time to a monotonic time."""
        return record_ns - self._present_origin_ns()

    @property
    def idle_s(self) -> float:
        """The time since `update` last found a change."""
        return (self.now_ns() - self._changed_ns) / NS_PER_S

    @property
    def has_events(self) -> bool:
        """Whether drops, windows or the continuity have changed since the last snapshot."""
        changed = (page for page in self._pages.values() if page.serial > self._serial)
        has_entries = any(page.drops or page.windows for page in changed)
        return has_entries or self.continuity != self._reported_continuity

    @property
    def next_serial(self) -> int:
        """The serial number of the first heartbeat that will include the present changes."""
        return self._serial + 1

    def set_ring(
        self, ring: RingStatus, kept: Sequence[KeptInterval], windows: Sequence[WindowStatus]
    ) -> None:
        """Replace the ring's pages, whose numbers descend from the highest."""
        self._set_page(replace(self._pages[0], ring=ring))
        self._set_entries("kept", kept, PAGES_MAX - 1)
        self._set_entries("windows", windows, PAGES_MAX - 2)

    def set_assumptions(self, names: tuple[str, ...]) -> None:
        """Replace what the run relies on without evidence."""
        self._set_page(replace(self._pages[0], assumptions=names))

    def _set_entries(self, field: str, entries: Sequence[object], number: int) -> None:
        while entries or number in self._pages:
            content = {field: tuple(entries[:PAGE_ENTRIES])}
            self._set_page(replace(Page(self.id, serial=0, number=number), **content))
            entries = entries[PAGE_ENTRIES:]
            number -= 2

    def _set_page(self, page: Page) -> None:
        known = self._pages.get(page.number)
        if known is None or known != replace(page, serial=known.serial):
            self._pages[page.number] = replace(page, serial=self.next_serial)

    def update(self) -> bool:
        """Read the streams and the clock; return whether the last snapshot is outdated."""
        serial = self._serial + 1
        pages = self._pages
        totals = self._totals
        if abs((origin_ns := self._present_origin_ns()) - self._origin_ns) > _ORIGIN_STEP_NS:
            self._origin_ns = origin_ns
            for number, page in pages.items():
                pages[number] = replace(page, serial=serial)
        self._totals = self.streams.update(self._origin_ns)
        for index, streams in self.streams.slots.take_changes():
            number = 2 * index + 1
            pages[number] = Page(self.id, serial, number, streams=streams)
        for index, drops in self.drops.slots.take_changes():
            number = 2 * index + 2
            pages[number] = Page(self.id, serial, number, drops=drops)
        for index, writers in self.writers.slots.take_changes():
            number = _FIRST_WRITERS_PAGE + index
            pages[number] = Page(self.id, serial, number, writers=writers)
        has_changed = (
            self.continuity != self._reported_continuity
            or totals != self._totals
            or any(page.serial == serial for page in pages.values())
        )
        if has_changed:
            self._changed_ns = self.now_ns()
        return has_changed

    def snapshot(
        self,
        interval_s: float | None,
        backlog_bytes: int,
        log_origin_ns: int | None,
        certificate_expiry_s: float | None,
    ) -> StatusSnapshot:
        """Return the status as of `update`. Without `interval_s`, it is the run's last."""
        self._serial += 1
        self._reported_continuity = self.continuity
        totals = self._totals
        accounted_ns = self.accounted_ns()
        now_ns = self.now_ns()
        if totals.oldest_unannounced_ns is not None:
            accounted_ns = min(accounted_ns, totals.oldest_unannounced_ns - NS_PER_MS)
        offset_ms = None
        if log_origin_ns is not None:
            offset_ms = (self._origin_ns - log_origin_ns) // NS_PER_MS
        expiry_ms = None if certificate_expiry_s is None else round(1_000 * certificate_expiry_s)
        pages = tuple(self._pages.values())
        heartbeat = RunHeartbeat(
            run=self.id,
            serial=self._serial,
            state="stopped" if interval_s is None else "running",
            started_ns=self.started_ns,
            time_ns=now_ns,
            page_serials=sum(page.serial for page in pages),
            unstored_ms=max(0, now_ns - accounted_ns) // NS_PER_MS,
            interval_ms=round(1_000 * (interval_s or 0)),
            written=totals.written,
            backlog=BacklogStatus(totals.waiting, backlog_bytes, totals.oldest_waiting_ns),
            clock_offset_ms=offset_ms,
            source=self.source if self._kafka_topic == COMMON_TOPIC else "",
            certificate_expiry_ms=expiry_ms,
            continuity=self.continuity,
        )
        boot = self._wall.clock.boot_id
        return StatusSnapshot(self._kafka_topic, heartbeat, pages, boot, self._origin_ns)

    def conclude(self, earlier: StatusSnapshot) -> StatusSnapshot:
        """Return an earlier run's last status, with times corrected as those of its samples are."""
        origin_ns = self._present_origin_ns()
        is_same_boot = bool(earlier.boot) and earlier.boot == self._wall.clock.boot_id
        is_known = is_same_boot and self._wall.is_set(origin_ns)
        return earlier.ended(origin_ns if is_known else earlier.origin_ns)

    def _present_origin_ns(self) -> int:
        return self._wall.clock.origin_ns + self._wall.correction_ns()


def _path_hash(path: Path) -> int:
    return int.from_bytes(hashlib.sha256(os.fsencode(path.absolute())).digest()[:7]) + 1
