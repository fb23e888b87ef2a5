"""The bridge's DDS readers, which outlast their writers so that the next one matches at once."""

import itertools
import re
import time
from collections.abc import Mapping
from typing import Any

from orderwire.recorder.dds.cyclone import DdsNode, Local
from orderwire.recorder.dds.endpoints import Profile
from orderwire.recorder.dds.known_topics import TOPICS_MAX, KnownTopics
from orderwire.recorder.report import Report
from orderwire.records.node_graph import participant_of

READER_SAMPLES_MAX = 4_096
READER_LARGE_SAMPLES_MAX = 64
"""Cyclone limits a reader's cache only by count, so types that tend to be large get less."""
TRIM_S = 0.05
"""Deleting a reader waits for Cyclone's threads, so one `trim` stops after this time."""
PARTICIPANTS_S = 0.25
WRITERS_S = 2.5
"""How long a new participant needs to discover the running ones, and then their writers."""
_LARGE_TYPES = re.compile("Image|PointCloud|OccupancyGrid|Costmap|Octomap")


class DdsReader:
    """A DDS reader for the writers with one profile. Other writers may match it too."""

    def __init__(self, local: Local, profile: Profile, number: int, samples_max: int) -> None:
        self.local = local
        self.profile = profile
        self.crowded_samples = samples_max // 8
        """A reader that collects this many between two rounds needs more frequent rounds."""
        self.number = number
        """Higher for a newer reader."""
        self.id = local.id
        self.writers = 0
        """The number of discovered writers that it serves."""
        self.not_taken = 0
        """Samples with a lifespan that have arrived and were never taken."""
        self._not_owner = self._rejected = self._expired = 0
        """The totals that `count_losses` has already accounted for."""

    @property
    def entity(self) -> Any:
        """The package's reader."""
        return self.local.entity

    @property
    def may_lose(self) -> bool:
        """Whether `count_losses` can find anything."""
        return self.not_taken > 0 or self.profile.exclusive or not self.profile.reliable

    def count_losses(self, report: Report, name: str, since_s: float) -> None:
        """Report the samples that Cyclone has received, and has not kept until they were taken.

        `name` is that of the topic in Orderwire. They have arrived after `since_s`.
        """
        topic = self.profile.topic
        if self.profile.exclusive:
            not_owner = self.local.filtered()
            report.events["in", "not_owner"] += not_owner - self._not_owner
            self._not_owner = not_owner
        if not self.profile.reliable:  # a reliable sample is offered again
            rejected = self.local.rejected()
            if self.writers:  # otherwise they were copies of another reader's samples
                text = f"dropping best-effort samples of {topic!r}: too many wait"
                report.lose(name, "overflow", text, rejected - self._rejected, since_s)
            self._rejected = rejected
        expired = self.not_taken - self._not_owner - self._rejected
        if expired > self._expired:
            text = f"samples of {topic!r} expired while the bridge was busy; raise their lifespan"
            report.lose(name, "expired", text, expired - self._expired, since_s)
            self._expired = expired


class Readers:
    """The pool of DDS readers, with one reader per profile."""

    def __init__(self, node: DdsNode, known: KnownTopics, report: Report) -> None:
        self._node = node
        self._known = known
        self._report = report
        self.by_id: dict[int, DdsReader] = {}
        self._numbers = itertools.count()
        self._by_topic: dict[str, dict[Profile, DdsReader]] = {}
        self._idle: dict[DdsReader, None] = {}
        """Those without a writer, longest first."""
        self._began_s = time.monotonic()
        self._expected: dict[str, set[str]] = {}
        """By DDS topic, the participants whose writers are about to be discovered."""
        self._postponed: dict[Profile, None] = {}
        """The profiles whose `open_ahead` waits for those writers."""

    def expect(self, topics: Mapping[str, str]) -> None:
        """Postpone `open_ahead` for the topics of writers, by GUID, that may still be running.

        A reader should be newer than the discovery of such a writer; see `heartbeats`.
        """
        for guid, topic in topics.items():
            self._expected.setdefault(topic, set()).add(participant_of(guid))

    def open_postponed(self) -> None:
        """Subscribe ahead to the topics whose expected writers have gone, or had their time."""
        age_s = time.monotonic() - self._began_s
        if not self._expected or age_s < PARTICIPANTS_S:
            return
        present = self._node.presence.seen_s() if age_s < WRITERS_S else {}
        self._expected = {
            topic: owners for topic, owners in self._expected.items() if owners & present.keys()
        }
        postponed, self._postponed = self._postponed, {}
        for profile in postponed:
            self.open_ahead(profile)

    def acquire(self, profile: Profile) -> DdsReader:
        """Return the reader for a new writer. Raises OSError."""
        reader = self._open(profile)
        reader.writers += 1
        self._idle.pop(reader, None)
        self._known.add(profile)
        return reader

    def release(self, reader: DdsReader) -> None:
        """Record that a writer has left."""
        reader.writers -= 1
        if not reader.writers:
            self._idle[reader] = None

    def has_topic(self, dds_topic: str) -> bool:
        """Return whether a DDS topic has any reader."""
        return dds_topic in self._by_topic

    def open_ahead(self, profile: Profile) -> None:
        """Subscribe before a writer appears, unless too many readers are idle."""
        if profile.topic in self._expected:
            self._postponed[profile] = None
        elif len(self._idle) < TOPICS_MAX:
            try:
                self._open(profile)
            except OSError as error:
                self._report.mismatch(str(error))

    def trim(self, served: set[str]) -> bool:
        """Delete the idle readers beyond the limit, and those that no writer is known to need.

        `served` are the DDS topics whose writers all deliver to their own readers. Returns
        whether it has finished.
        """
        end_s = time.monotonic() + TRIM_S
        for reader in list(self._idle):
            profile = reader.profile
            if profile.topic in served:
                is_unused = profile not in self._known or len(self._idle) > TOPICS_MAX
            else:  # it may already hold samples of a writer that is about to be discovered
                is_surplus = len(self._idle) > TOPICS_MAX
                is_unused = is_surplus and not self._node.matched_writers(reader.id)
            if is_unused:
                self._delete(reader)
                if time.monotonic() > end_s:
                    return False
        return True

    def _delete(self, reader: DdsReader) -> None:
        profile = reader.profile
        del self._idle[reader], self.by_id[reader.id]
        del self._by_topic[profile.topic][profile]
        if not self._by_topic[profile.topic]:
            del self._by_topic[profile.topic]
        self._node.delete(reader.local)

    def _open(self, profile: Profile) -> DdsReader:
        if reader := self._by_topic.get(profile.topic, {}).get(profile):
            return reader
        is_large = _LARGE_TYPES.search(profile.type_name)
        limit = READER_LARGE_SAMPLES_MAX if is_large else READER_SAMPLES_MAX
        if not profile.reliable:  # it also receives what the topic's reliable reader holds
            limit *= 2
        reader = DdsReader(self._node.reader(profile, limit), profile, next(self._numbers), limit)
        self._by_topic.setdefault(profile.topic, {})[profile] = reader
        self.by_id[reader.id] = reader
        self._idle[reader] = None
        self._report.events["in", "lost"] += 0
        return reader
