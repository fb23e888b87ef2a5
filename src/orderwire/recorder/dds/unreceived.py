"""Counts the samples that a writer is known to have sent, when no later sample reveals their loss.

Cyclone learns a writer's last sequence number from any fragment, and from a reliable writer's
heartbeats. That shows a camera whose frames never arrive whole, and a writer's lost last sample.
"""

import math
from collections.abc import Collection
from typing import NamedTuple

from orderwire.recorder.dds.cyclone import DdsNode
from orderwire.recorder.dds.endpoints import handle_of
from orderwire.recorder.dds.losses import DdsLosses
from orderwire.recorder.dds.node_starts import DISCOVERY_S
from orderwire.recorder.dds.source import DdsSource
from orderwire.records.node_graph import participant_of

WATCH_S = 0.05
"""The interval of the checks for the fragments of a new or lossy best-effort writer."""
FRAGMENTS_S = 0.5
"""How long a best-effort sample may take to arrive."""
RETRANSMISSION_S = 5.0
"""The same for a reliable one, while packets of its participant arrive."""


class _Awaited(NamedTuple):
    """The samples after `received`, up to `sent`, which have been missing since some time."""

    received: int
    sent: int
    since_s: float


class Unreceived:
    """Compares each writer's known last number with that of its last sample."""

    def __init__(self, node: DdsNode, losses: DdsLosses) -> None:
        self._node = node
        self._losses = losses
        self._awaited: dict[DdsSource, _Awaited] = {}
        self._first_known: dict[DdsSource, int] = {}
        """Of the writers that have no sample: the first number that the bridge has learned."""
        self._last_sent: dict[DdsSource, tuple[int, float]] = {}
        """Of the lossy writers: the last known number, and since when it is known."""
        self.due_s = 0.0
        """When `watch` next has work."""
        self._forwarded: dict[DdsSource, int] = {}
        """Each writer's `sequence` at the last check. One that has advanced is skipped."""

    def expect_new(self) -> None:
        """Record that a writer may have appeared."""
        if self.due_s == math.inf:
            self.due_s = 0.0

    def watch(self, sources: Collection[DdsSource], now_s: float) -> None:
        """Read the numbers that cannot wait for the next `check`, if that is due."""
        if self._losses.lossy:
            self.expect_new()
        if now_s >= self.due_s:
            self.due_s = math.inf
            self._watch_new(sources, now_s)
            self._watch_lossy(now_s)

    def _watch_new(self, sources: Collection[DdsSource], now_s: float) -> None:
        """Find the first fragment of each new best-effort writer.

        The samples from that one on were sent to the bridge, so a start does not excuse their loss.
        """
        receiver = self._node.receiver
        new = [
            each
            for each in sources
            if not (each.sequence or each.endpoint.profile.reliable)
            and now_s < each.found_at + DISCOVERY_S
            and not receiver.knows(each.writer)
            and self._numbers_are_samples(each)
        ]
        numbers = self._watched_numbers(new, now_s)
        for source in new:
            if (first := numbers.get(source.writer)) and not receiver.knows(source.writer):
                self._losses.begin_at(source, first)

    def _watch_lossy(self, now_s: float) -> None:
        """Keep the lossy writers' last numbers, which Cyclone forgets as soon as they leave."""
        lossy = self._losses.lossy
        lossy -= {each for each in lossy if each.left_at or not self._numbers_are_samples(each)}
        numbers = self._watched_numbers(lossy, now_s)
        for source in lossy:
            known, _ = self._last_sent.get(source, (0, 0))
            if (sent := numbers.get(source.writer, 0)) > known:
                self._last_sent[source] = sent, now_s

    def _watched_numbers(self, sources: Collection[DdsSource], now_s: float) -> dict[bytes, int]:
        """Return these writers' last numbers, and schedule the next `watch` if there are any."""
        if not sources:
            return {}
        self.due_s = now_s + WATCH_S
        return self._node.last_numbers([each.writer for each in sources])

    def _count_departed(self, now_s: float) -> None:
        """Count the lost last samples of the lossy writers that have left."""
        for source, (sent, since_s) in list(self._last_sent.items()):
            if source.left_at is not None and now_s >= since_s + FRAGMENTS_S:
                del self._last_sent[source]
                is_missing = sent > self._node.receiver.last_number(source.writer)
                if is_missing and self._numbers_are_samples(source):
                    self._losses.count_unreceived(source, 0, sent, since_s)

    def check(self, sources: Collection[DdsSource], now_s: float, *, is_stopping: bool) -> None:
        """Count the samples that have been missing for too long."""
        self._count_departed(now_s)
        before = self._forwarded
        self._forwarded = {each: each.sequence for each in sources}
        idle = [each for each in sources if before.get(each, 0) == each.sequence]
        idle = [each for each in idle if self._numbers_are_samples(each)]
        numbers = self._node.last_numbers([each.writer for each in idle])
        seen_s = self._node.presence.seen_s()
        successor = None if is_stopping else self._node.successor
        held = set() if successor is None else successor.held_writers()
        awaited, self._awaited = self._awaited, {}
        first_known, self._first_known = self._first_known, {}
        for source in idle:
            received = self._node.receiver.last_number(source.writer)
            earlier = awaited.get(source)
            sent = numbers.get(source.writer, earlier.sent if earlier else 0)
            if sent <= received:
                continue
            if not received:
                self._first_known[source] = first_known.get(source, sent)
            is_held = source.left_at is None and handle_of(source.writer) in held  # they follow
            if earlier is None or earlier.received != received or is_held:
                earlier = _Awaited(received, sent, now_s)
            waits_until_s = earlier.since_s + FRAGMENTS_S
            if source.endpoint.profile.reliable and source.left_at is None and not is_stopping:
                waits_until_s = earlier.since_s + RETRANSMISSION_S
                if seen_s.get(participant_of(source.endpoint.guid), now_s) <= earlier.since_s:
                    waits_until_s = math.inf  # it can repeat them when the link is back
            if now_s >= waits_until_s:
                first = self._first_known.get(source, 0)
                self._losses.count_unreceived(source, first, earlier.sent, earlier.since_s)
                earlier = _Awaited(self._node.receiver.last_number(source.writer), sent, now_s)
            self._awaited[source] = earlier

    def _numbers_are_samples(self, source: DdsSource) -> bool:
        """Return whether no disposal or stronger owner can explain a writer's missing number."""
        profile = source.endpoint.profile
        if source.endpoint.bridge or profile.exclusive or source.early:
            return False
        return not self._node.receiver.disposals.has_any(profile)
