"""Which topics an ingest reads, and where those begin that it has not seen before.

Patterns are matched again whenever the brokers' catalog of topics changes. The user's start
position applies to the topics of the first run. A topic that a pattern matches later is read from
offset 0, so that records which have already expired are reported instead of being skipped.

A shared Kafka topic that also holds other topics is read too, and its records are filtered.

A missing named topic raises UnknownTopicError, unless it may appear later. A selection that matches
nothing raises OptionError in a single run, and causes a warning in a following ingest. A selected
topic that is known, but may not be read, raises TopicAccessError.
"""

import hashlib
import logging
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.errors import OptionError, UnknownTopicError
from orderwire.pipeline.ingestion.planner import Planner
from orderwire.pipeline.ingestion.resume import Resume
from orderwire.pipeline.ingestion.subsets import added_topics, apply_subsets, stored_subset
from orderwire.pipeline.ingestion.topic_source import OWN_FORMAT, TopicSource
from orderwire.pipeline.journal.journal import EVENTS, CommitJournal
from orderwire.pipeline.log import names
from orderwire.pipeline.log.exclusion import Exclusion, Subset
from orderwire.pipeline.sequences.spans import Series
from orderwire.pipeline.storage.conditional_put import put_if_absent
from orderwire.records.enrolled import owner_of
from orderwire.records.names import any_name, split_key, topic_name

_LOG = logging.getLogger(__name__)
NO_MATCH = (
    "no topic matches {!r} as a whole; a pattern looks like 'orders-.*', 'shop/*' or 'shop/#'"
)
ALL_EXCLUDED = "--exclude leaves out all of the selected topics"
STARTED = "_selected"
"""A folder in the table's, with a file for each selection that an ingest has started."""
_TAKES_PARTS = b"2"
"""That file's content. An empty one is from a release that read shared Kafka topics only whole."""


class WantedTopics(NamedTuple):
    """The topics as the user names them."""

    names: Sequence[str]
    """Names in any notation, or patterns with wildcards."""
    pattern: str | None = None
    """A pattern that may also be a regular expression."""
    may_appear: bool = False
    """Whether to wait for a named topic, as for those of a pattern."""
    excluded: Exclusion = Exclusion()
    """The topics to leave out. They are no part of `id`, so a change continues the account."""
    is_strict: bool = False
    """Whether to leave out the other topics that a wholly selected Kafka topic gains later.

    By default they are stored, because their writer may only have a wrong prefix.
    """

    @property
    def in_shared(self) -> tuple[str, ...]:
        """The names and patterns that can select a part of a shared Kafka topic."""
        found = {name for name in self.names if not names.KAFKA_NAME.fullmatch(name)}
        if self.pattern is not None and names.has_wildcard(self.pattern):
            found.add(self.pattern)
        return tuple(sorted(found))

    @property
    def id(self) -> str:
        """A digest of the names and the pattern."""
        given = msgspec.json.encode([sorted(self.names), self.pattern])
        return hashlib.sha256(given).hexdigest()[:32]


class TopicSelection:
    """The Kafka topics of one destination. Without a catalog, names are taken as they are."""

    def __init__(
        self,
        source: TopicSource,
        wanted: WantedTopics,
        catalog: names.TopicCatalog | None,
        *,
        follows: bool,
    ) -> None:
        self._source = source
        self._wanted = wanted
        self._catalog = catalog
        self._follows = follows
        self.named: set[str] = set()
        """The Kafka topics of the names without wildcards, including absent ones."""
        self.patterns = [] if wanted.pattern is None else [wanted.pattern]
        self._absent: dict[str, str] = {}
        """The names that have no Kafka topic of their own, with the one that they would have."""
        for name in wanted.names:
            topic = names.resolve(name, catalog.names) if catalog else any_name(name)
            if catalog is None or topic in catalog.names:
                self.named.add(topic)
            elif names.has_wildcard(name):
                self.patterns.append(name)
            else:
                self._absent[name] = topic
                self.named.add(topic)
        self._topics: set[str] | None = None
        """The Kafka topics that are selected now; None before the first survey."""
        self._parts: set[str] = set()
        """The shared ones among them that are selected only in part."""
        self._has_started = False
        """Whether the selection has had its first survey, in this run or in an earlier one."""
        self._is_marked = False
        """Whether the selection has its file in `STARTED`."""
        self._predates_parts = False
        """Whether that file is empty; see `_TAKES_PARTS`."""
        self._has_other_topics = False
        """Whether the table is typed, and had any topics before the first survey."""
        self._is_outdated = False
        """Whether the catalog may have changed since `_topics` was selected."""
        self._filled: set[str] = set()
        """The topics for whose first new records the catalog has been refreshed."""

    def survey(self, planner: Planner, announced: Iterable[str] = ()) -> dict[str, Resume]:
        """Let the planner survey the topics that are selected now. Raises PipelineError.

        `announced` are the Kafka topics that status records name.
        """
        catalog = self._catalog
        journal = planner.journal
        if catalog:
            literal = self.named.intersection(self._wanted.names)
            catalog.expected = literal.union(announced, journal.topics, planner.states)
        if self._topics is None:
            if catalog:
                catalog.refresh()
                planner.ledger.checks.append(partial(_check_streams, catalog))
                self._check_aliases(catalog, ())
            self._is_marked = (marker := self._marker(journal)).exists()
            self._predates_parts = self._is_marked and not marker.read_bytes()
            self._topics = self._select(planner, is_first=True)
            self._has_started = self._is_marked or any(map(journal.knows, self._topics))
            has_topics = bool(journal.topics or journal.earlier_ingests)
            self._has_other_topics = journal.is_typed and has_topics
        elif catalog and (catalog.refresh() or self._is_outdated):
            self._topics = self._select(planner, is_first=False)
        if catalog:
            self._check_aliases(catalog, self._topics)
        plans = planner.survey(self._topics, self._start_of)
        self._has_started = True
        self._is_outdated = False
        # A writer registers its alias before its first record, which may be newer than the catalog.
        filled = {where.topic for where in planner.backlog()[0]}
        if catalog and not filled <= self._filled:
            self._is_outdated = catalog.refresh()
            self._filled |= filled
        planner.shared = frozenset(catalog.shared if catalog else ())
        if self._wanted.excluded and self._is_outdated:  # the new alias may be an excluded name
            return plans | self.survey(planner, announced)
        if catalog:
            whole = Subset(None, self._wanted.excluded.patterns)
            part = Subset(self._wanted.in_shared, whole.excluded)
            shared = planner.shared & self._topics
            subsets = {topic: part if topic in self._parts else whole for topic in shared}
            apply_subsets(planner, subsets, catalog.shared)
        missing = (self.named & self._topics) - planner.surveyed.bounds.keys()
        if missing and not self._wanted.may_appear:
            raise UnknownTopicError(
                f"topic {min(missing)} does not exist on {self._source.bootstrap}; create it first"
            )
        return plans

    def _check_aliases(self, catalog: names.TopicCatalog, topics: Iterable[str]) -> None:
        absent = [name for name, topic in self._absent.items() if topic not in catalog.names]
        catalog.check_aliases([*self.patterns, *absent, *self._wanted.excluded.patterns], topics)

    def has(self, topic: str) -> bool:
        """Return whether a Kafka topic is selected, or would be if it still existed."""
        if topic in (self._topics or ()):
            return True
        name = topic_name(topic)
        is_matched = any(names.matcher(each)(topic, name) for each in self.patterns)
        return (is_matched or topic in self.named) and not self._wanted.excluded.has(topic)

    def names_in(self, topic: str, keys: Iterable[bytes | None]) -> set[str]:
        """Return the names of the topics to which a Kafka topic's records belong."""
        assert self._catalog is not None
        if topic in self._catalog.shared or owner_of(topic):
            return {split_key(key)[0] for key in set(keys)}
        return {self._catalog.names.get(topic) or topic}

    def _select(self, planner: Planner, *, is_first: bool) -> set[str]:
        topics = self._matching(planner, is_first=is_first)
        excluded = self._wanted.excluded
        shared = self._catalog.shared if self._catalog else {}
        kept = {topic for topic in topics if topic in shared or not excluded.has(topic)}
        if self._catalog and excluded:
            kept -= excluded.kafka_topics(self._catalog)
        if is_first and topics and not kept:
            if not self._follows:
                raise OptionError(f"{ALL_EXCLUDED}; select more, or exclude less")
            _LOG.warning("so far, %s", ALL_EXCLUDED)
        return kept

    def _matching(self, planner: Planner, *, is_first: bool) -> set[str]:
        def stays_whole(topic: str) -> bool:
            if self._wanted.is_strict and not self._predates_parts:
                return False
            return (stored := stored_subset(planner, topic)) is not None and stored.wanted is None

        if (catalog := self._catalog) is None:
            return self.named
        can_filter = planner.journal.table != EVENTS and self._source.format == OWN_FORMAT
        whole = {name: {topic} & catalog.names.keys() for name, topic in self._absent.items()}
        for pattern in self.patterns:
            divided = catalog.divided_by(pattern) if can_filter and not self._predates_parts else ()
            whole[pattern] = set(catalog.matching(pattern, stays_whole, divided))
        topics = (self.named & catalog.names.keys()).union(*whole.values())
        self._parts = self._select_parts(planner, catalog, whole, topics) if can_filter else set()
        topics |= self._parts
        for given in whole:
            catalog.warn_of_shared(given, topics)
        held = {given for given in self._wanted.in_shared if catalog.sharing(given) & topics}
        missing = self.named - topics - {self._absent.get(name) for name in held}
        unmatched = [each for each in self.patterns if not whole[each] and each not in held]
        if self._wanted.may_appear:
            unmatched = sorted(missing) + unmatched
        else:
            topics |= missing
        for name in unmatched if is_first else ():
            if not self._follows and (not topics or name in self.named):
                raise OptionError(NO_MATCH.format(name))
            if names.has_wildcard(name):  # needs no advice on the notation
                _LOG.warning("so far, no topic matches %r", name)
            else:
                _LOG.warning("so far, %s", NO_MATCH.format(name))
        return topics

    def _select_parts(
        self,
        planner: Planner,
        catalog: names.TopicCatalog,
        whole: Mapping[str, set[str]],
        selected: set[str],
    ) -> set[str]:
        """Return the shared Kafka topics to filter, given those that each name selects whole."""
        wanted = self._wanted.in_shared
        parts = set()
        named = self.named.union(*(whole[each] for each in self.patterns if each not in wanted))
        for given in wanted:
            is_unmatched = whole.get(given) == set()
            takes_new = is_unmatched or (given in self.patterns and not self._predates_parts)
            for topic in catalog.sharing(given) - named:
                stored = stored_subset(planner, topic)
                if stored and stored.wanted == wanted:  # also once the others' alias is removed
                    parts.add(topic)
                elif topic in selected or not (takes_new or (stored and stored.wanted)):
                    continue
                elif not stored or self._may_replace(stored, planner, catalog.shared[topic]):
                    parts.add(topic)
                elif is_unmatched:
                    raise OptionError(
                        f"this table takes {', '.join(stored.wanted or ['all topics'])} from the "
                        f"Kafka topic {topic}, and reading only {given!r} would skip their "
                        "records. Select both in one ingest, or use another table"
                    )
        return parts

    def _may_replace(self, stored: Subset, planner: Planner, aliases: set[str]) -> bool:
        """Return whether the selected subset may replace the stored one.

        It may not if two ingests may be taking turns at the table's one position.
        """
        old = Subset(stored.wanted)
        new = Subset(self._wanted.in_shared)
        if not added_topics(new, old, aliases):
            return True
        return planner.journal.is_typed and not added_topics(old, new, aliases)

    def _start_of(self, topic: str) -> str | None:
        """Return the `startingOffsets` of a new topic, or None if it must start at offset 0.

        A topic that joins an existing ingest owes all of its records.
        """
        if self._source.starts_at_earliest:
            return None if self._has_started or self._has_other_topics else "earliest"
        if self._has_started and (self._wanted.may_appear or topic not in self.named):
            return None
        return self._source.start_of(topic)

    def mark_started(self, planner: Planner) -> None:
        """Remember that the ingest has started, which a table without topics cannot show."""
        if not self._is_marked and not planner.has_unrecorded_offsets:
            put_if_absent(self._marker(planner.journal), _TAKES_PARTS)
            self._is_marked = True

    def _marker(self, journal: CommitJournal) -> Location:
        return journal.lake.path(journal.table) / STARTED / self._wanted.id


def _check_streams(catalog: names.TopicCatalog, streams: Sequence[Series]) -> None:
    catalog.require_aliases(f"which topics {streams[0].kafka_topic} holds")
