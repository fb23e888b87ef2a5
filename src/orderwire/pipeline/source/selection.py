"""The source's option `topics`: names in any notation, and patterns with wildcards."""

import logging
from collections import defaultdict
from collections.abc import Collection, Sequence
from functools import partial

from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.log import names
from orderwire.pipeline.log.client import TopicClient
from orderwire.pipeline.log.exclusion import Exclusion, RecordFilter, Subset, within

_LOG = logging.getLogger(__name__)


class NamedTopics:
    """Finds the Kafka topics that hold the wanted topics, and their records in shared ones."""

    def __init__(self, wanted: Sequence[str], excluded: Sequence[str]) -> None:
        self._wanted = tuple(wanted)
        self._exclusion = Exclusion(excluded)
        self._catalog: names.TopicCatalog | None = None
        self._found: dict[str, set[str]] = {}
        """The Kafka topics of each wanted name or pattern."""
        self.required: set[str] = set()
        """The Kafka topics that must exist, because they were named."""

    def close(self) -> None:
        """Forget the catalog, which refers to a client."""
        self._catalog = None

    def select(self, client: TopicClient) -> list[str]:
        """Return the Kafka topics to read now. Raises OptionError and TopicAccessError."""
        if self._catalog is None or self._catalog.refresh():
            self._catalog = catalog = self._catalog or names.TopicCatalog(client)
            left_out = self._exclusion.kafka_topics(catalog)
            self.required = set()
            self._found = {each: self._holding(each, catalog) - left_out for each in self._wanted}
            self.required -= left_out
        topics = sorted(set().union(*self._found.values()))
        self._catalog.check_aliases([*self._wanted, *self._exclusion.patterns], topics)
        return topics

    def _holding(self, wanted: str, catalog: names.TopicCatalog) -> set[str]:
        shared = catalog.sharing(wanted)
        topic = names.resolve(wanted, catalog.names)
        if topic not in catalog.names and names.has_wildcard(wanted):
            return shared.union(catalog.matching(wanted))
        if topic in catalog.names or not shared:
            self.required.add(topic)
            return shared | {topic}
        return shared

    def check_matches(self, *, may_appear: bool) -> None:
        """Report the patterns that `select` has found nothing for. Raises OptionError."""
        for wanted in (each for each, topics in self._found.items() if not topics):
            if not may_appear and not any(self._found.values()):
                raise OptionError(f"no topic matches {wanted!r}; check the option topics")
            _LOG.warning("so far, no topic matches %r", wanted)

    def shared(self, client: TopicClient) -> Collection[str]:
        """Return the Kafka topics that are keyed by name.

        A writer registers such a topic before its first record, so this covers all known offsets.
        """
        self.select(client)
        assert self._catalog is not None
        return self._catalog.shared.keys()

    def leaves_out(self, kafka_topic: str) -> bool:
        """Return whether a topic that `select` has not found is unwanted, rather than deleted."""
        assert self._catalog is not None
        if kafka_topic in self._catalog.names:
            return not any(kafka_topic in each for each in self._found.values())
        return self._exclusion.has(kafka_topic)

    def record_filter(self, shared: Collection[str]) -> RecordFilter:
        """Return a filter for the records of shared Kafka topics whose keys name other topics."""
        subsets = defaultdict(list)
        for topic in shared:
            subsets[subset_of(topic, self._wanted, self._exclusion.patterns)].append(topic)
        return partial(within, subsets)


def subset_of(shared: str, wanted: tuple[str, ...] | None, excluded: tuple[str, ...]) -> Subset:
    """Return the part of a shared Kafka topic to read. Its own name selects all of its topics."""
    is_whole = any(names.resolve(each, [shared]) == shared for each in wanted or ())
    return Subset(None if is_whole else wanted, excluded)
