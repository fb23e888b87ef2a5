"""The topics that a reader of the log leaves out, although it has selected their Kafka topics."""

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import lru_cache, partial

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base import names as bridged
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.log.names import TopicCatalog, has_wildcard, matcher, spellings
from orderwire.records.names import kafka_name, split_key, topic_name

_EXPRESSION = re.compile(r"[\\*+?\[\](){}|^$]")
"""A dot alone does not make a regular expression, because Kafka's names have dots."""

RecordFilter = Callable[[pa.RecordBatch], pa.RecordBatch]


def all_records(records: pa.RecordBatch) -> pa.RecordBatch:
    """The filter of a reader without exclusions."""
    return records


class Exclusion:
    """Names in any notation, patterns with wildcards, and regular expressions.

    A Kafka topic that is excluded as a whole is not read. A shared one that also has other topics
    is read, and its records are then filtered by the names in their keys.
    """

    def __init__(self, patterns: Iterable[str] | str = ()) -> None:
        """Compile the patterns. Raises OptionError."""
        self.patterns = (patterns,) if isinstance(patterns, str) else tuple(patterns)
        for pattern in self.patterns:
            if not pattern or not isinstance(pattern, str):
                raise OptionError(
                    f"cannot exclude {pattern!r}; give a topic, or a pattern such as 'shop/#'"
                )
            _matcher(pattern)

    def __bool__(self) -> bool:
        return bool(self.patterns)

    def has(self, kafka_topic: str, name: str | None = None) -> bool:
        """Return whether a Kafka topic is excluded. `name` is its alias, if it has one."""
        name = name or topic_name(kafka_topic)
        return any(_matcher(pattern)(kafka_topic, name) for pattern in self.patterns)

    def covers(self, name: str) -> bool:
        """Return whether an Orderwire topic is excluded, or every topic of a pattern."""
        if "*" in name:
            return all(self.has("\0", each) for each in bridged.instances(name))
        return self.has(kafka_name(name), name)

    def kafka_topics(self, catalog: TopicCatalog) -> set[str]:
        """Return the Kafka topics that need not be read."""
        named = set()
        for pattern in self.patterns:
            matched = {t for t, name in catalog.names.items() if _matcher(pattern)(t, name)}
            named |= matched - catalog.divided_by(pattern)
        return named | {t for t, own in catalog.shared.items() if all(map(self.covers, own))}


class Subset(msgspec.Struct, frozen=True, omit_defaults=True):
    """The topics that a reader takes from a shared Kafka topic."""

    wanted: tuple[str, ...] | None = None
    """Names and patterns with wildcards, in any notation. None means all."""
    excluded: tuple[str, ...] = ()
    """See `Exclusion`."""

    def has(self, key: bytes | None) -> bool:
        """Return whether a record belongs to the subset. It always does if its key has no topic."""
        name, _ = split_key(key)
        return not name or _has(self, name)


WHOLE = Subset()


def within(subsets: Mapping[Subset, Collection[str]], records: pa.RecordBatch) -> pa.RecordBatch:
    """Filter records, given the Kafka topics to which each subset applies."""
    for subset, kafka_topics in subsets.items():
        applies = pc.is_in(records["topic"], pa.array(list(kafka_topics), pa.string()))
        keys = records["key"].filter(applies).unique().to_pylist()
        if others := [key for key in keys if not subset.has(key)]:
            is_other = pc.is_in(records["key"], pa.array(others, records["key"].type))
            records = records.filter(pc.invert(pc.and_(applies, is_other)))
    return records


@lru_cache(65_536)  # every batch has the same names
def _has(subset: Subset, name: str) -> bool:
    is_wanted = subset.wanted is None or any(_wanted(each)(name) for each in subset.wanted)
    return is_wanted and not Exclusion(subset.excluded).covers(name)


@lru_cache(1_024)
def _wanted(given: str) -> Callable[[str], bool]:
    return partial(matcher(given), "\0") if has_wildcard(given) else spellings(given).__contains__


def is_expression(pattern: str) -> bool:
    """Return whether an excluded pattern may be a regular expression."""
    return not has_wildcard(pattern) and _EXPRESSION.search(pattern) is not None


@lru_cache(1_024)
def _matcher(pattern: str) -> Callable[[str, str | None], bool]:
    names = {pattern, *map(bridged.topic_name, (pattern, pattern.removeprefix("/")))}
    matches = matcher(pattern) if has_wildcard(pattern) or is_expression(pattern) else None

    def is_excluded(topic: str, name: str | None) -> bool:
        return topic == pattern or name in names or bool(matches and matches(topic, name))

    return is_excluded
