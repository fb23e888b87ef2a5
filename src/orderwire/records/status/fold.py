"""Combines status records into the state of each source, whatever their order."""

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any

import msgspec

from orderwire.base import NS_PER_S
from orderwire.base.caches import trim
from orderwire.records.status.claims import believed
from orderwire.records.status.records import Page, RunHeartbeat, StatusRecord, decode_status
from orderwire.records.status.runs import Run, StatusSource, renamings
from orderwire.records.status.topics import source_of

RUNS_MAX = 20_000
"""Per Kafka topic. Beyond this, the run that has been inactive for longest is forgotten."""
_NONE: Mapping[Any, Any] = MappingProxyType({})


class TopicStatus(msgspec.Struct):
    """What has been read from one status topic."""

    position: int = 0
    """The next offset to read."""
    logged_ms: int = 0
    """The timestamp of the record before it, by which a follower recognises a recreated topic."""
    runs: dict[int, Run] = {}
    early_pages: dict[int, dict[int, Page]] = {}
    """By run, until its first heartbeat."""

    def add_page(self, page: Page) -> None:
        """Keep a page unless a later version is known."""
        run = self.runs.get(page.run)
        pages = self.early_pages.setdefault(page.run, {}) if run is None else run.pages
        known = pages.get(page.number)
        if known is None or known.serial < page.serial:
            pages[page.number] = page
            if run is not None and page.serial <= run.heartbeat.serial:
                run.confirm()
        trim(self.early_pages, RUNS_MAX)

    def add_heartbeat(self, heartbeat: RunHeartbeat, offset: int, logged_ms: int) -> None:
        """Keep a heartbeat unless a later one is known."""
        run = self.runs.get(heartbeat.run)
        if run is None:
            run = Run(heartbeat, logged_ms, offset, self.early_pages.pop(heartbeat.run, {}))
        elif heartbeat.serial > run.heartbeat.serial:
            if (elapsed_ns := heartbeat.time_ns - run.heartbeat.time_ns) > 0:
                run.rate = max(0, heartbeat.written - run.heartbeat.written) * NS_PER_S / elapsed_ns
            run.heartbeat = heartbeat
            run.logged_ms = logged_ms
            run.offset = offset
            del self.runs[run.id]
        else:
            return
        run.confirm()
        self.runs[run.id] = run
        trim(self.runs, RUNS_MAX)

    def sources(
        self,
        kafka_topic: str,
        retired: Mapping[str, int] = _NONE,
        renamed: Mapping[int, Run] = _NONE,
    ) -> list[StatusSource]:
        """Return the sources of this topic, given its name."""
        owner = source_of(kafka_topic)
        by_name: dict[str, list[Run]] = {}
        for run in self.runs.values():
            by_name.setdefault(owner or run.heartbeat.source, []).append(run)
        return [
            StatusSource(name, owner is not None, runs, retired.get(name), renamed)
            for name, runs in by_name.items()
        ]


class StatusFold(msgspec.Struct):
    """The state of all sources, and the reading positions. msgspec can store and restore it."""

    topics: dict[str, TopicStatus] = {}
    malformed: int = 0
    """Records that were skipped."""
    enrolled: frozenset[str] = frozenset()
    """The sources with a reserved Kafka topic. Set it before adding their records."""
    retired: dict[str, int] = {}
    """When each retired source was retired, by the brokers' clock."""

    def retire(self, retired: Mapping[str, int]) -> None:
        """Replace `retired`. Subclasses extend this."""
        self.retired = dict(retired)

    def add(self, kafka_topic: str, offset: int, logged_ms: int, value: bytes | None) -> None:
        """Include a record of a status topic, with its offset and Kafka timestamp."""
        if (topic := self.topics.get(kafka_topic)) is None:
            topic = self.topics[kafka_topic] = TopicStatus()
        topic.position = offset + 1
        topic.logged_ms = logged_ms
        record = decode_status(value)
        if record is not None and self.enrolled:
            record = believed(record, source_of(kafka_topic), self.enrolled)
        if record is not None:
            self.add_record(kafka_topic, record)
        elif value is not None:
            self.malformed += 1

    def add_record(self, kafka_topic: str, record: StatusRecord) -> None:
        """Include the record that `add` has decoded. Subclasses extend this."""
        topic = self.topics[kafka_topic]
        if isinstance(record, RunHeartbeat):
            topic.add_heartbeat(record, topic.position - 1, topic.logged_ms)
        else:
            topic.add_page(record)

    def sources(self, kafka_topics: Iterable[str] | None = None) -> list[StatusSource]:
        """Return the sources of these status topics, or of all, ordered by name.

        A run in the common topic never joins a stable source, even if it has the same name.
        """
        names = list(self.topics if kafka_topics is None else kafka_topics)
        stable = filter(source_of, names)
        renamed = renamings(run for name in stable for run in self.topics[name].runs.values())
        sources = []
        for name in names:
            sources += self.topics[name].sources(name, self.retired, renamed)
        return sorted(sources, key=lambda source: (source.name, not source.is_stable))
