"""Accounts for the samples of a DDS writer that never reached the bridge.

A later sample's number reveals them, or else `Unreceived`. Of a best-effort writer nothing at all
may arrive, so a silent writer is also reported if it was short-lived or its node was starting.
"""

import math
import time
from collections import OrderedDict, deque

from orderwire.base import NS_PER_S
from orderwire.base.caches import remember
from orderwire.recorder.dds.node_starts import DISCOVERY_S, is_discovery_delay
from orderwire.recorder.dds.progress import WriterProgress
from orderwire.recorder.dds.receiver import DEPARTED_MAX, DdsReceiver, Taken
from orderwire.recorder.dds.source import DdsSource
from orderwire.recorder.report import Report
from orderwire.records.status.records import STARTUP

SHORT_LIVED_S = 3.0
"""A writer that leaves sooner may have published before it had discovered the bridge."""
_LOST_NOTE = (
    "the network lost them, or their writer overwrote them; raise the writer's history depth, or "
    "net.core.rmem_max on this host"
)
_STARTUP_NOTE = (
    "a starting node published, or may have published, before it had discovered the bridge; "
    "that counts as `startup`, and is no failure"
)


class DdsLosses:
    """Counts the samples that DDS writers' sequence numbers show as missing, for the `Report`."""

    def __init__(
        self, receiver: DdsReceiver, progress: WriterProgress, report: Report, *, is_recording: bool
    ) -> None:
        self._receiver = receiver
        self._progress = progress
        self._report = report
        self._is_recording = is_recording
        self._departed_s: OrderedDict[bytes, float] = OrderedDict()
        """By the id of a forgotten writer, the time of its last sample. The oldest is first."""
        self.checked_s = deque([time.monotonic()], maxlen=2)
        """The times of the last two checks. It takes two to find that a sample has expired."""
        self.lossy: set[DdsSource] = set()
        """The best-effort writers that have lost a sample. `Unreceived` removes those that left."""

    def add_writer(self, source: DdsSource) -> None:
        """Add a writer that the bridge has begun to read to the boot evidence, if it is new."""
        if not self._progress.has_seen(source.endpoint.guid):
            self._progress.boot.add_writer(source)

    def count_skipped(self, source: DdsSource, sample: Taken) -> None:
        """Account for the writer's samples between the last one that was forwarded and this one."""
        _, _, timestamp, label = sample
        writer_id, _, sequence, arrived, missing = label
        source.writer = writer_id
        source.missing = missing
        endpoint = source.endpoint
        writer = self._receiver.resume(label)
        if writer is None:
            return
        if lost := writer.newly_lost(source.missing, timestamp):
            self.count_lost(source, lost, _LOST_NOTE, timestamp)
        not_taken = max(0, min(arrived - writer.accounted, sequence - source.sequence) - 1)
        writer.accounted = max(writer.accounted, arrived)
        if endpoint.has_lifespan:
            source.reader.not_taken += not_taken
        if not source.sequence:
            self._count_earlier(source, sequence - not_taken, timestamp, time.monotonic())

    def begin_at(self, source: DdsSource, first: int) -> None:
        """Account for the samples before the first one of which a fragment has arrived."""
        self._count_earlier(source, first, 0, time.monotonic())
        self._receiver.settle(source.writer, first - 1)

    def count_unreceived(
        self, source: DdsSource, first_known: int, sent: int, known_s: float
    ) -> None:
        """Account for a writer's missing samples up to number `sent`, known since `known_s`.

        If it has no sample, `first_known` is the first number that the bridge has learned of.
        """
        last = self._receiver.last_number(source.writer)
        if not self._receiver.knows(source.writer):
            is_new = self._report.recording.had_started(source.created_s(0))
            if source.endpoint.profile.reliable:  # its first heartbeat shows what it had sent
                last = first_known
            elif not is_new:  # a fragment of that sample has arrived
                last = first_known - 1
            # Fast DDS's heartbeat can end before its last sample, so it proves no completeness.
            has_missed = 0 < self._progress.stored_number(source.endpoint.guid) < sent
            if sent == last and not (is_new or has_missed):  # they are older than the run
                return
            self._count_earlier(source, last + 1, 0, known_s)
        if sent > last:
            self.count_lost(source, sent - last, _LOST_NOTE)
        self._receiver.settle(source.writer, sent)
        source.plain = False
        source.released = max(source.released, sent)

    def _count_earlier(self, source: DdsSource, first: int, timestamp: int, known_s: float) -> None:
        """Account for the samples before the first one that the bridge knows of a writer."""
        endpoint = source.endpoint
        name = source.channel.name
        recording = self._report.recording
        profile = endpoint.profile
        created_s = source.created_s(timestamp)
        is_new = recording.had_started(created_s)
        is_in_run = self._is_recording and (is_new or source.was_found_late)
        found_s = source.found_at - created_s
        received_s = known_s - created_s
        is_brief = is_discovery_delay(profile.topic, first - 1, found_s, received_s)
        is_startup = source.is_of_starting_node and is_brief
        if first > 1 and is_in_run and not self._progress.knows(endpoint.guid):
            if is_startup:
                reason = STARTUP
                text = _STARTUP_NOTE
            else:
                reason = "earlier"
                text = (
                    f"a writer of {profile.topic!r} published before it had matched the bridge; "
                    "let it wait for its subscribers, or make it transient-local"
                )
            # Disposals take numbers too, and an older writer may have published before this run.
            is_exact = is_new and not (profile.keyed or profile.exclusive)
            since_s = max(created_s, recording.unread_since_s)
            self._report.miss(name, reason, text, first - 1 if is_exact else None, since_s)
            first = 1
        if not self._progress.has_seen(endpoint.guid):
            self._progress.boot.add_first_sample(source, first - 1, is_startup=is_startup)
        self._progress.first_sample(
            endpoint.guid,
            first,
            has_history=profile.durable,
            is_exact=not profile.exclusive,
            name=name,
            known_s=known_s,
        )

    def count_lost(self, source: DdsSource, count: int, why: str, timestamp: int = 0) -> None:
        """Report that `count` samples of a writer did not reach the bridge.

        `timestamp` is that of the sample after the lost ones, if there is one.
        """
        self._report.events["in", "lost"] += count
        if not source.endpoint.profile.reliable:
            self.lossy.add(source)
        text = f"samples of {source.reader.profile.topic!r} did not reach the bridge: {why}"
        if source.sequence:
            since_s = self._last_sample_s(source, timestamp)
        else:
            unknown_s = self._report.recording.unread_since_s if timestamp else source.found_at
            since_s = self._departed_s.get(source.writer, unknown_s)
        name = source.channel.name
        self._report.lose(name, "lost", text, count, since_s, is_lower_bound=not timestamp)

    def _last_sample_s(self, source: DdsSource, timestamp: int) -> float:
        """Either clock may be wrong, so the greater age counts."""
        age_s = (max(timestamp, time.time_ns()) - source.timestamp) / NS_PER_S
        return max(source.found_at, min(time.monotonic() - age_s, self.checked_s[-1]))

    def forget(self, source: DdsSource) -> None:
        """Keep the time of a departed writer's last sample, in case it comes back."""
        if source.sequence:
            remember(self._departed_s, source.writer, self._last_sample_s(source, 0), DEPARTED_MAX)

    def check_start(self, source: DdsSource, now_s: float) -> None:
        """List a starting node's volatile writer if no sample shows what it has published."""
        if source.start_ends_at is None or now_s < source.start_ends_at:
            return
        source.start_ends_at = None
        if source.endpoint.profile.durable or self._receiver.knows(source.writer):
            return
        if self._report.recording.had_started(source.created_s(0)):
            self._list_start(source)

    def report_without_samples(self, source: DdsSource, life_s: float) -> None:
        """Account for a writer that has left, and of which no sample has arrived."""
        if self._receiver.last_number(source.writer):  # its counters are only settled
            return
        if life_s >= SHORT_LIVED_S:
            self.check_start(source, math.inf)
        elif source.is_of_starting_node:
            self._list_start(source)
        else:
            self._report.gap(
                f"a writer of {source.endpoint.profile.topic!r} left after {life_s:.1f} s, and no "
                "sample of it reached the bridge; if it published any, let it wait for all its "
                "subscribers",
                "short_lived_writer",
                source.channel.name,
                source.found_at,
            )

    def list_undiscovered(self, since_s: float) -> None:
        """List all topics for a ROS 2 process that has ended before its writers were known."""
        self._report.miss("", STARTUP, _STARTUP_NOTE, count=None, since_s=since_s)

    def _list_start(self, source: DdsSource) -> None:
        since_s = max(source.created_s(0), source.found_at - DISCOVERY_S)
        self._report.miss(source.channel.name, STARTUP, _STARTUP_NOTE, count=None, since_s=since_s)
