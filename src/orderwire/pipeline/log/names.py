"""Which Kafka topics a user means by a name or a pattern, in any system's notation."""

import logging
import re
import time
from collections.abc import Callable, Container, Iterable
from functools import lru_cache
from itertools import chain, product

from orderwire.base import names as bridged
from orderwire.pipeline.errors import OptionError, TopicAccessError
from orderwire.pipeline.log.client import ReadLimits, TopicClient, answered_bounds, read_all
from orderwire.pipeline.log.offsets import Bounds, OffsetRange
from orderwire.records.enrolled import owner_of
from orderwire.records.names import ALIASES_TOPIC, kafka_name, parse_shared, topic_name
from orderwire.records.records import HEADER
from orderwire.records.rights import RECHECK_S

_LOG = logging.getLogger(__name__)
KAFKA_NAME = re.compile(r"[A-Za-z0-9._-]+")
_SAMPLED_OFFSETS = 16
"""So many offsets at the end of a partition show whether its records are plain."""
_ONE = "[^/]+(/|$)"
_ANY = "([^/]+(/|$))*"
_READER = {"*": _ONE, "**": _ANY}
_MQTT = {"+": _ONE, "#": _ANY}
_AS_READER = {"+": "*", "#": "**", "*": "*", "**": "**"}


def has_wildcard(name: str) -> bool:
    """Return whether a level is a wildcard of readers or of MQTT."""
    return not (_READER | _MQTT).keys().isdisjoint(name.split("/"))


def resolve(name: str, existing: Container[str]) -> str:
    """Return the Kafka topic of a name in Kafka, Orderwire, MQTT or ROS 2. Raises OptionError.

    If several exist, the literal name wins, with a warning.
    """
    is_ros = name.startswith("/") and len(name) > 1
    meanings = [name] if KAFKA_NAME.fullmatch(name) else []
    if is_ros:
        meanings.append(kafka_name(bridged.topic_name(name[1:])))
    else:
        meanings.append(kafka_name(name))
    meanings.append(kafka_name(bridged.topic_name(name)))
    first, *others = dict.fromkeys([each for each in meanings if each in existing] or meanings[:1])
    if others and is_ros:
        raise OptionError(
            f"{name!r} names both a ROS 2 topic and an MQTT topic; choose {name[1:]!r} for the "
            f"first or {bridged.topic_name(name)!r} for the second"
        )
    if is_ros and first in existing and first == meanings[0]:
        _LOG.warning("reading %r as the ROS 2 topic %r", name, name[1:])
    if others:
        stored = topic_name(first)
        _LOG.warning(
            "%r is ambiguous: reading the Kafka topic %s%s. For the topic that was published as "
            "%r, name %s instead",
            *(name, first, f", which stores {stored!r}" if stored else "", name, others[0]),
        )
    return first


class TopicCatalog:
    """The Kafka topics at one moment.

    The brokers do not list a topic that the user has no right to. The catalog includes it if an
    alias or `expected` names it, so that a reader which selects it gets TopicAccessError.

    Attributes:
        names (dict[str, str | None]): The Orderwire name of each, if it has one.
        shared (dict[str, set[str]]): The patterns that are written to each that is keyed by name.
        aliases (dict[str, str]): The Kafka topic of each name that has an alias.
        expected (set[str]): Kafka topics that may exist, for the next `refresh`.
    """

    def __init__(self, client: TopicClient) -> None:
        self.names: dict[str, str | None] = {}
        self.shared: dict[str, set[str]] = {}
        self._client = client
        self.aliases: dict[str, str] = {}
        self.expected: set[str] = set()
        self._read: Bounds = {}
        """The watermarks of the aliases' topic when it was last read."""
        self._seen: tuple[list[str], set[str], float] | None = None
        """The listed topics, the other expected ones and the period of the last `refresh`."""
        self._denial = ""
        """Why the aliases cannot be read."""
        self._plain: set[str] = set()
        """The Kafka topics whose last records were found to have no Orderwire header."""
        self.refresh()

    def refresh(self) -> bool:
        """Bring the catalog up to date, and return whether it may have changed."""
        topics = self._client.topics()
        seen = topics, self.expected.difference(topics), time.monotonic() // RECHECK_S
        has_aliases = ALIASES_TOPIC in topics and self._read_aliases()
        if not has_aliases and seen == self._seen:
            return False
        unlisted = {ALIASES_TOPIC, *self.expected, *self.aliases.values()}.difference(topics)
        hidden = self._client.denials(unlisted)
        if ALIASES_TOPIC in unlisted:
            self._denial = str(hidden.pop(ALIASES_TOPIC, ""))
        self.names = {topic: topic_name(topic) for topic in sorted([*topics, *hidden])}
        self._seen = seen
        self.shared = {}
        for name, topic in self.aliases.items():
            if topic in self.names and (shared := parse_shared(name)) is not None:
                self.shared.setdefault(topic, set()).add(shared[0])
            elif topic in self.names and kafka_name(name) == topic:
                self.names[topic] = name
        return True

    def _read_aliases(self) -> bool:
        """Read the aliases again if their topic has changed, and return whether it has."""
        client = self._client
        aliases = {}
        self._denial = ""
        try:
            bounds = answered_bounds(client, client.partitions([ALIASES_TOPIC]))
            if bounds == self._read:
                return False
            for _, each in read_all(client, bounds, ReadLimits(fail_on_data_loss=False)):
                name = (each.key() or b"").decode(errors="replace")
                # A tombstone leaves the name without a topic.
                aliases[name] = (each.value() or b"").decode(errors="replace")
        except TopicAccessError as error:
            self._denial = str(error)
            return False
        self.aliases = aliases
        self._read = bounds
        return True

    def check_aliases(self, given: Iterable[str], topics: Iterable[str]) -> None:
        """Raise TopicAccessError if the aliases are denied, and they may change a result.

        They cannot if plain Kafka `topics` are selected or excluded by their Kafka names.
        """
        if not self._denial:
            return
        for name in given:
            if "/" in name or has_wildcard(name):
                self.require_aliases(f"which Kafka topics hold {name!r}")
        for topic in sorted(set(topics) - self._plain):
            if owner_of(topic) or self._ends_with_samples(topic):
                self.require_aliases(f"which topics {topic} holds")

    def require_aliases(self, purpose: str) -> None:
        """Raise TopicAccessError if the aliases are denied."""
        if self._denial:
            raise TopicAccessError(
                f"{self._denial}. It shows {purpose}; only plain Kafka topics can be read without "
                "it, by their Kafka names"
            )

    def _ends_with_samples(self, topic: str) -> bool:
        client = self._client
        for where, (low, high) in client.bounds(client.partitions([topic])).items():
            if low < high:
                last = OffsetRange(*where, max(low, high - _SAMPLED_OFFSETS), high)
                records = chain(*client.read(last, ReadLimits(fail_on_data_loss=False)))
                if any(HEADER in dict(each.headers() or ()) for each in records):
                    self._plain.discard(topic)  # another partition may have added it
                    return True
                self._plain.add(topic)
        return False

    def matching(
        self,
        pattern: str,
        was_read: Callable[[str], bool] = lambda _: False,
        divided: Container[str] = (),
    ) -> list[str]:
        """Return the topics that match, and the shared ones that hold only such topics.

        A shared topic that `was_read` before stays selected when it gains other topics. The
        `divided` ones do not match by their own names.
        """
        matches = matcher(pattern)
        found = []
        for topic, name in self.names.items():
            written = self.shared.get(topic, set())
            others = {each for each in written if not _covers(matches, each)}
            is_named = matches(topic, name)
            if (is_named and topic not in divided) or (written and not others):
                found.append(topic)
            elif (is_named or others != written) and was_read(topic):
                found.append(topic)
                _warn_of_others(pattern, topic, min(others))
        return found

    def sharing(self, wanted: str) -> set[str]:
        """Return the shared Kafka topics that may hold a topic, or some of a pattern's."""
        return {
            topic
            for topic, written in self.shared.items()
            if any(bridged.overlap(*pair) for pair in product(spellings(wanted), written))
        }

    def divided_by(self, pattern: str) -> set[str]:
        """Return the shared Kafka topics of which a pattern with wildcards has only some topics.

        It may still match their names, as `plant/#` does for `plant`.
        """
        if not has_wildcard(pattern) or _covers(matches := matcher(pattern), "**"):
            return set()
        return {
            topic
            for topic in self.sharing(pattern)
            if not all(_covers(matches, each) for each in self.shared[topic])
        }

    def warn_of_shared(self, pattern: str, selected: Container[str] = ()) -> None:
        """Warn about the other shared topics that hold some of a pattern's topics."""
        for topic in sorted(self.sharing(pattern)):
            if topic not in selected:
                _warn_of_part(pattern, topic)


@lru_cache(1_024)
def spellings(wanted: str) -> frozenset[str]:
    """Return the Orderwire names or patterns that an Orderwire, MQTT or ROS 2 one may mean."""
    is_mqtt = not _MQTT.keys().isdisjoint(wanted.split("/"))
    is_own = not is_mqtt and bridged.is_name(wanted.replace("*", "x"))
    found = {wanted} if is_own else set()
    for each in (wanted, wanted.removeprefix("/")):
        levels = (_AS_READER.get(level) or _bridged_level(level) for level in each.split("/"))
        found.add("/".join(levels) if has_wildcard(each) else bridged.topic_name(each))
    return frozenset(found)


@lru_cache(1_024)  # a continuous ingest repeats the call
def _warn_of_part(pattern: str, topic: str) -> None:
    _LOG.warning(
        "not reading the Kafka topic %s, which holds %r together with other topics; ingest a "
        "pattern with wildcards, such as 'shop/#', into a new table with --table. If the others "
        "are a mistake, remove them with `orderwire topic aliases`",
        *(topic, pattern),
    )


@lru_cache(1_024)
def _warn_of_others(pattern: str, topic: str, other: str) -> None:
    _LOG.warning(
        "still reading all of the Kafka topic %s, although it now holds %r, which is outside %r. "
        "Leave it out with --exclude, or correct the writer's prefix and see `orderwire topic "
        "aliases`",
        *(topic, other, pattern),
    )


def _covers(matches: Callable[[str, str | None], bool], written: str) -> bool:
    """Return whether a pattern matches a short and a long name of a writer's pattern."""
    return all(matches("\0", name) for name in bridged.instances(written))


def matcher(pattern: str) -> Callable[[str, str | None], bool]:
    """Return a test of a Kafka topic and its Orderwire name. Raises OptionError."""
    levels = pattern.split("/")
    wildcards: list[str] = []
    if not _READER.keys().isdisjoint(levels):
        wildcards.append(_expression(levels, _READER, str))
    if has_wildcard(pattern):
        is_mqtt = not _MQTT.keys().isdisjoint(levels)
        system = r"(?!\$)" if levels[0] in _MQTT else ""  # `$SYS` must be named
        wildcards.append(system + _expression(levels, _READER | _MQTT, _bridged_level))
        if not levels[0] and not is_mqtt:  # ROS 2's leading slash
            wildcards.append(_expression(levels[1:], _READER, _bridged_level))
    as_wildcards = re.compile("|".join(wildcards) or "(?!)").fullmatch
    try:
        as_expression = re.compile(pattern if _READER.keys().isdisjoint(levels) else "(?!)")
    except re.error as error:
        if not wildcards:
            raise OptionError(
                f"topic pattern {pattern!r} is not a regular expression: {error}"
            ) from None
        as_expression = re.compile("(?!)")

    def matches(topic: str, name: str | None) -> bool:
        spellings = (topic, name, bridged.decode(name)) if name else (topic,)
        if topic.startswith("_") and not pattern.startswith("_"):
            return False
        return bool(
            as_wildcards(name or topic.replace(".", "/"))
            or any(map(as_expression.fullmatch, spellings))
        )

    return matches


def _bridged_level(level: str) -> str:
    return bridged.escape(level) or bridged.EMPTY


def _expression(levels: list[str], wild: dict[str, str], literal: Callable[[str], str]) -> str:
    return "".join(wild.get(level) or f"{re.escape(literal(level))}(/|$)" for level in levels)
