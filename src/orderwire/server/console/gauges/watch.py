"""Reads the new records of the selected topics from the brokers.

Each poll makes one *pass*, which reads every selected partition up to its present end. The values
and offsets are saved together, so they survive a restart even if the log has deleted the records.
After the selection changes, the first pass reads the last `BACKLOG_RECORDS_MAX` records of each
partition again.

A failed pass keeps the values and sets `field_readable` to 0, by which an alert distinguishes a
silent device from an unreadable log. A partition that ends before its known offset has been
replaced, and is read again.
"""

import asyncio
import logging
import threading
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, closing
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

from orderwire.net.monitoring.families import Family, gauge
from orderwire.records.enrolled import is_own, owner_of
from orderwire.records.names import ALIASES_TOPIC, parse_shared, split_key, topic_name
from orderwire.records.schema_topic import LogSchemas
from orderwire.records.schemas import SchemaError
from orderwire.server.console.client import ConsoleBrokers
from orderwire.server.console.gauges import state
from orderwire.server.console.gauges.latest import Latest
from orderwire.server.console.gauges.selection import GaugeSelection
from orderwire.server.console.log import LogConsumer, Partition, opened
from orderwire.server.console.polling import PollResult, UnavailableError
from orderwire.server.console.rows import content_of

if TYPE_CHECKING:
    from orderwire.server.console.gauges.tags import TagNumbers

_LOG = logging.getLogger(__name__)

BACKLOG_RECORDS_MAX = 1_000_000
"""How far from its end a partition is read, at the first start or after falling behind."""
SAVE_MS = 60_000
LIVE_MS = 10_000
"""After a longer pause between two passes, their records are dated by their timestamps."""
_ABSENT_PARTITIONS_MAX = 10_000
"""A partition may be absent only for a while, so its position is kept up to this limit."""
_CHUNK_RECORDS = 20_000
_CHUNK_BYTES = 16 << 20


class Gauges:
    """Follows the latest values of the selected fields, as a source for a `Poller`.

    The values outlast outages, during which their ages grow.

    It is in one of these states, and only the second counts as readable:

    - *Starting*: no poll has ended yet. The values are those that were saved.
    - *Current*: the last pass has read every selected partition to its end.
    - *Stale*: the last pass has failed, or left out a partition that is denied or has no leader.

    Each poll leads to one of the last two. An error also closes the consumer, and the next poll
    connects again.
    """

    def __init__(
        self, brokers: ConsoleBrokers, selection: GaugeSelection, series_max: int, path: Path | None
    ) -> None:
        """Load the saved values, if any. `path` is the file that keeps them across restarts."""
        self._brokers = brokers
        self._selection = selection
        self._path = path
        saved = state.load(path) if path else None
        self._timeline = state.GaugeTimeline(saved)
        readings, events = (saved.readings, saved.events) if saved else ([], {})
        self._latest = Latest(selection, series_max, readings, events)
        positions = saved.positions if saved else ()
        self._saved_offsets = {(at.kafka_topic, at.partition): at.offset for at in positions}
        """The previous process had read the records before these offsets."""
        self._offsets: dict[Partition, int] = {}
        """The next offset to read in each partition."""
        self._passed_ms: int | None = None
        """When the last finished pass began, on `_timeline`."""
        # Other fields are looked up in the log.
        if saved and (saved.gauges, saved.lists) == (selection.gauges, selection.lists):
            self._offsets = dict(self._saved_offsets)
            self._passed_ms = saved.saved_ms
        self._has_caught_up = False
        """Whether this process has finished a pass. Nothing is saved before that."""
        self._save_at_ms = 0
        """When the values are next saved, on `_timeline`."""
        self._problem: str | None = ""
        """Why the last pass was incomplete; None if it was complete, and empty before the first."""
        self._in_use = threading.Lock()
        """A cancelled poll continues in its thread."""
        self._is_closed = False
        self._connection = ExitStack()
        self._clients: tuple[LogConsumer, LogSchemas] | None = None
        """None while disconnected, and while a poll uses them."""
        self._aliases_read: range | None = None
        """The offsets of the aliases' topic at the last survey."""
        self._settings: Mapping[str, Any] = {}
        self._tags: TagNumbers | None = None
        """Created when a record first needs it, once per connection."""

    def families(self) -> list[Family]:
        """Return the metrics."""
        is_readable = self._problem is None
        return [
            gauge("field_readable", "Whether all selected topics could be read.", is_readable),
            *self._latest.families(self._timeline.now_ms()),
        ]

    async def poll(self) -> PollResult:
        """Read the new records."""
        problem: str | None = "internal error"
        try:
            settings = None if self._clients else await self._brokers.settings()
            problem = await asyncio.to_thread(self._poll, settings)
        except (UnavailableError, SchemaError, OSError) as error:
            problem = str(error)
        finally:
            if problem and not self._problem and not self._is_closed:
                _LOG.warning("the gauges are out of date: %s", problem)
            self._problem = problem
        return PollResult({}, {})

    def stop(self) -> None:
        """End a pass that is in progress."""
        self._is_closed = True

    async def disconnect(self) -> None:
        """Save the values and close the consumer."""
        await asyncio.to_thread(self._disconnect)

    def _disconnect(self) -> None:
        with self._in_use, self._connection:
            self._clients = None
            if self._has_caught_up:
                self._save()

    def _poll(self, settings: Mapping[str, Any] | None) -> str | None:
        with self._in_use, self._connection as connection:  # a failure closes the consumer
            clients = self._clients
            self._clients = None
            if clients is None:
                assert settings is not None
                log = connection.enter_context(opened(settings, "the topics", "read_committed"))
                clients = log, LogSchemas(settings)
                self._settings = settings
                self._tags = None
            problem = self._pass(*clients)
            self._connection = connection.pop_all()
            self._clients = clients
            return problem

    def _pass(self, log: LogConsumer, schemas: LogSchemas) -> str | None:
        """Read each partition up to its present end. Return why some could not be read."""
        names, bounds, offline = self._survey(log)
        now_ms = self._timeline.now_ms()
        previous_ms = self._passed_ms
        is_live = self._has_caught_up and now_ms - (previous_ms or 0) <= LIVE_MS
        current = state.GaugePass(now_ms, state.wall_ms(), previous_ms, is_live)
        log.denied.clear()
        if self._tags is not None:
            self._tags.begin_pass()
        unread = {key: self._unread(key, whole) for key, whole in bounds.items()}
        with closing(log.read(unread)) as records:
            while chunk := _chunk(records):
                self._take(chunk, names, schemas, current)
                if self._is_closed:
                    return "stopped"
        if len(self._offsets) > len(bounds) + _ABSENT_PARTITIONS_MAX:
            self._offsets = {key: at for key, at in self._offsets.items() if key in bounds}
        self._offsets |= {key: it.stop for key, it in bounds.items() if key[0] not in log.denied}
        self._passed_ms = now_ms
        self._has_caught_up = True
        if now_ms >= self._save_at_ms:
            self._latest.expire(now_ms)
            self._save()
        if log.denied:
            return f"this user may not read the Kafka topic {min(log.denied)}"
        return f"a partition of {min(offline)[0]} has no leader" if offline else None

    def _survey(
        self, log: LogConsumer
    ) -> tuple[dict[str, str | None], dict[Partition, range], set[Partition]]:
        """Return the selected Kafka topics, their offsets, and the partitions that are offline."""
        while True:
            topics = log.topics()
            names = self._selected(topics, log.aliases())
            leaders = {
                (topic, number): partition.leader
                for topic in (*names, *{ALIASES_TOPIC} & topics.keys())
                for number, partition in topics[topic].partitions.items()
            }
            offline = {key for key, leader in leaders.items() if leader < 0}
            bounds = log.bounds([key for key in leaders if key not in offline])
            # An alias precedes the records to which it applies, so it must be as recent as they.
            aliases = bounds.pop((ALIASES_TOPIC, 0), self._aliases_read)
            if aliases == self._aliases_read:
                return names, bounds, offline
            self._aliases_read = aliases
            log.forget_aliases()

    def _selected(self, topics: Iterable[str], aliases: Mapping[str, str]) -> dict[str, str | None]:
        """Return the name of each Kafka topic, or None if its records' keys hold their names."""
        names: dict[str, str | None] = {}
        shared: dict[str, bool] = {}
        aliased = {stored: alias for alias, stored in aliases.items()}
        for alias, stored in aliases.items():
            if stored and (parsed := parse_shared(alias)):
                shared[stored] = shared.get(stored) or self._selection.overlaps(parsed[0])
        for topic in topics:
            if topic in shared:
                if shared[topic]:
                    names[topic] = None
            elif topic in aliased or not topic.startswith("_"):
                name = aliased.get(topic) or topic_name(topic) or topic
                if self._selection.fields(name) or self._selection.ends_values(name):
                    names[topic] = name
        return names

    def _unread(self, key: Partition, whole: range) -> range:
        start = self._offsets.get(key, 0)
        if max(start, self._saved_offsets.get(key, 0)) > whole.stop:  # the log was replaced
            start = self._saved_offsets[key] = self._offsets[key] = 0
        return range(max(start, whole.start), whole.stop)[-BACKLOG_RECORDS_MAX:]

    def _take(
        self,
        records: list[Any],
        names: Mapping[str, str | None],
        schemas: LogSchemas,
        current: state.GaugePass,
    ) -> None:
        groups: defaultdict[tuple[str, int, bytes], list[Any]] = defaultdict(list)
        for record in records:
            topic = record.topic()
            key = b"" if names[topic] else (record.key() or b"").partition(b" ")[0]
            groups[topic, record.partition(), key].append(record)
        content = partial(content_of, schema_of=schemas.of)

        def place_of(record: Any) -> state.NodePlace:
            return self._decoder().place(record, current)

        ending = []
        for (topic, partition, key), group in groups.items():
            name = names[topic] or split_key(key)[0]
            owner = owner_of(topic)
            if owner is None or is_own(owner, name):
                known_before = self._saved_offsets.get((topic, partition), 0)
                tags_of = partial(self._tags_of, name, is_shared=not names[topic])
                self._latest.update(name, group, content, current, known_before, tags_of, place_of)
                if self._selection.ends_values(name):
                    ending.append((name, group, known_before))
        for each in ending:  # last, or a scrape could fall between a rebirth and its values
            self._latest.end_values(*each, place_of)
        for (topic, partition, _), group in groups.items():  # a failed pass continues from here
            passed = self._offsets.get((topic, partition), 0)
            self._offsets[topic, partition] = max(passed, group[-1].offset() + 1)

    def _tags_of(self, topic: str, record: Any, *, is_shared: bool) -> dict[str, float]:
        return self._decoder().numbers(topic, record, is_shared=is_shared)

    def _decoder(self) -> "TagNumbers":
        if self._tags is None:
            from orderwire.server.console.gauges.tags import TagNumbers

            folder = self._path.with_name(f"{self._path.name}.births") if self._path else None
            tags = TagNumbers(self._selection.lists, self._settings, folder)
            self._tags = self._connection.enter_context(closing(tags))
        return self._tags

    def _save(self) -> None:
        now_ms = self._timeline.now_ms()
        self._save_at_ms = now_ms + SAVE_MS
        if self._path is not None:
            saved = state.GaugeState(
                version=1,
                gauges=self._selection.gauges,
                lists=self._selection.lists,
                saved_ms=now_ms,
                wall_ms=state.wall_ms(),
                positions=[state.GaugePosition(*key, at) for key, at in self._offsets.items()],
                readings=list(self._latest.readings.values()),
                events=self._latest.sessions.events,
            )
            state.save(self._path, saved)


def _chunk(records: Iterable[Any]) -> list[Any]:
    """Take the next records, as many as are held in memory at a time."""
    chunk = []
    size = 0
    for record in islice(records, _CHUNK_RECORDS):
        chunk.append(record)
        if (size := size + len(record)) >= _CHUNK_BYTES:
            break
    return chunk
