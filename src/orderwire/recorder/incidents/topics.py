"""The topics that a window is taken from."""

from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import chain

from orderwire.base.names import instances, overlap
from orderwire.base.patterns import Patterns
from orderwire.pipeline.log.names import TopicCatalog
from orderwire.records.names import kafka_name, parse_shared

_CACHED_NAMES = 4_096
_MQTT = {"+": "*", "#": "**"}


class IncidentTopics:
    """Takes a reader's or MQTT's patterns. A Kafka topic's name selects the topics in it."""

    def __init__(
        self, patterns: Sequence[str], catalog: TopicCatalog, excluded: Sequence[str] = ()
    ) -> None:
        """Raises LocalProtocolError for an invalid pattern."""
        self._catalog = catalog
        self._stored: dict[str, list[str]] = {}
        """Kafka topic → the topics and shared names in it."""
        for name, log in catalog.aliases.items():
            if log in catalog.names:
                self._stored.setdefault(log, []).append(name)
        for log, own in catalog.names.items():
            if own is not None:
                self._stored.setdefault(log, []).insert(0, own)
            elif log in patterns or log in excluded:
                self._stored.setdefault(log, [log])
        self.patterns = [each for given in patterns for each in self._meanings(given)]
        self._wanted = Patterns(self.patterns)
        self._unwanted = Patterns(each for given in excluded for each in self._meanings(given))
        self.matches = lru_cache(_CACHED_NAMES)(self._matches)

    def _meanings(self, pattern: str) -> list[str]:
        own = kafka_name(pattern)
        if pattern not in self._stored or (own != pattern and own in self._catalog.names):
            return ["/".join(_MQTT.get(level, level) for level in pattern.split("/"))]
        return [_pattern_of(name) for name in self._stored[pattern]]

    def _matches(self, name: str) -> bool:
        """Return whether a topic is selected, or any topic of a pattern or a shared name."""
        if "*" not in name:
            return name in self._wanted and name not in self._unwanted
        pattern = _pattern_of(name)
        if all(each in self._unwanted for each in instances(pattern)):
            return False
        return any(overlap(each, pattern) for each in self.patterns)

    def kafka_topics(self) -> dict[str, str]:
        """Return the Kafka topics to read, each with the name that its plain records get."""
        return {
            log: name for log, names in self._stored.items() for name in names if self.matches(name)
        }

    def unmatched(self, announced: Iterable[str]) -> list[str]:
        """Return the patterns that match neither a topic in the log nor an announced one."""
        known = set(map(_pattern_of, chain(announced, *self._stored.values())))
        return [each for each in self.patterns if not any(overlap(each, name) for name in known)]


def _pattern_of(name: str) -> str:
    """Return the pattern of a shared name, and any other name as it is."""
    shared = parse_shared(name)
    return name if shared is None else shared[0]
