"""MQTT's topic names and filters, and their Orderwire counterparts."""

import re
from collections.abc import Iterable, Sequence
from itertools import combinations, permutations
from urllib.parse import unquote

from orderwire.base import LocalProtocolError
from orderwire.base.names import EMPTY, LEVELS_MAX, encode, escape

STRING_BYTES_MAX = 65_535
_SHARED = re.compile(r"^(\$share/[^/*]+|\$queue)/")
"""`$queue` is EMQX's shared subscription without a group."""
_FORBIDDEN = re.compile(
    "[\x00-\x1f\x7f-\x9f\ufdd0-\ufdef"
    + "".join(chr(plane << 16 | last) for plane in range(17) for last in (0xFFFE, 0xFFFF))
    + "]"
)


def is_mqtt_text(text: str) -> bool:
    """Return whether a server must accept this string. It may disconnect for any other."""
    return not _FORBIDDEN.search(text)


def is_topic(text: str) -> bool:
    """Return whether a client may publish to this name."""
    fits = 0 < len(text.encode()) <= STRING_BYTES_MAX
    return fits and is_mqtt_text(text) and "+" not in text and "#" not in text


def to_mqtt(name: str) -> str:
    """Return the MQTT name. A name that `topic_name` cannot have made is not decoded."""
    topic = "/".join(
        "" if level == EMPTY else re.sub("(%[0-9A-F]{2})+", lambda run: unquote(run[0]), level)
        for level in name.split("/")
    )
    if not topic or not is_mqtt_text(topic) or encode(topic) != name:
        topic = name
    return topic.replace("+", "%2B").replace("#", "%23")


def is_shortened(name: str, topic: str) -> bool:
    """Return whether `topic_name(topic)`, which is `name`, has lost a part of the topic."""
    return name != encode(topic)


def pattern_of(text: str) -> str:
    """Accept MQTT's notation in a pattern: `+`, `#`, spaces and empty levels."""
    wildcards = {"+": "*", "#": "**", "*": "*", "**": "**"}
    levels = text.split("/")
    for level in levels:
        if not text or (level not in wildcards and set(level) & set("+#*")):
            raise LocalProtocolError(
                f"pattern {text!r}: expected levels separated by slashes, with each wildcard as a "
                "whole level, as in 'plant/*/temp' or 'plant/#'"
            )
    return "/".join(wildcards.get(level) or escape(level) or EMPTY for level in levels)


def is_shared(pattern: str) -> bool:
    """Return whether a pattern or filter is a shared subscription."""
    return _SHARED.match(pattern) is not None


def unshared(pattern: str) -> str:
    """Return `plant/#` for `$share/GROUP/plant/#`, and any other pattern or filter as it is."""
    return _SHARED.sub("", pattern)


def check_shared(patterns: Sequence[str]) -> None:
    """Raise LocalProtocolError unless each shared subscription can have exactly its own filter.

    A wider one would take messages from the group's other members.
    """
    for pattern in patterns:
        levels = pattern.split("/")
        if levels[0] != "$share" and not is_shared(pattern):
            continue
        if not is_shared(pattern) or "**" in levels[:-1]:
            raise LocalProtocolError(
                f"pattern {pattern!r}: expected $share/GROUP/FILTER, with # or ** only at the end"
            )
        [own] = filters_for([unshared(pattern)])
        for other in filters_for(each for each in patterns if each != pattern):
            if matches(own, unshared(other)):
                raise LocalProtocolError(
                    f"the shared subscription {pattern!r} overlaps {other!r}, so messages would "
                    "arrive twice; remove one of them"
                )


def filters_for(patterns: Iterable[str], *, wide: bool = False) -> list[str]:
    """Return the filters of these patterns, except those that another one covers.

    MQTT allows `#` only at the end, so `a/**/b` becomes `a/b`, `a/+/b`, `a/+/+/b` and so on. With
    `wide` it becomes `a/#`. A second `**` always ends the filter.
    """
    filters = {_filter(each) for pattern in patterns for each in _expand(pattern.split("/"), wide)}
    filters -= {narrow for broad, narrow in permutations(filters, 2) if _covers(broad, narrow)}
    return sorted("/".join(levels) for levels in filters)


def merged_filters(patterns: Iterable[str]) -> list[str]:
    """Return the filters of releases up to 0.5.0, which widen overlapping ones into one."""
    filters = {_filter(each) for pattern in patterns for each in _expand(pattern.split("/"), True)}
    while pair := next((p for p in combinations(sorted(filters), 2) if _overlap(*p)), None):
        filters -= set(pair)
        filters.add(_union(*pair))
    return sorted("/".join(levels) for levels in filters)


def have_overlap(filters: Iterable[str]) -> bool:
    """Return whether a topic can match two of these filters."""
    return any(matches(*pair) for pair in combinations(filters, 2))


def _expand(levels: list[str], wide: bool) -> list[list[str]]:
    """Return patterns that have `**` only at their end."""
    if "**" not in levels:
        return [levels]
    head, tail = levels[: (at := levels.index("**"))], levels[at + 1 :]
    if wide or not tail or tail[0] == "**":
        return [[*head, "**"]]
    [tail] = _expand(tail, True)
    counts = range(max(0, LEVELS_MAX - len(head) - len(tail)) + 1)
    return [[*head, *["*"] * count, *tail] for count in counts]


def _filter(levels: list[str]) -> tuple[str, ...]:
    literal = to_mqtt("/".join("x" if "*" in level else level for level in levels)).split("/")
    wildcards = {"*": "+", "**": "#"}
    return tuple(wildcards.get(a, b) for a, b in zip(levels, literal, strict=True))


def matches(topic_filter: str, topic: str) -> bool:
    """Return whether a subscription to this filter receives the topic."""
    return _overlap(tuple(topic_filter.split("/")), tuple(topic.split("/")))


def filters_matching(topic: str) -> list[str]:
    """Return all filters that can match a topic. Their number doubles with each level."""
    prefixes: list[tuple[str, ...]] = [()]
    found: list[tuple[str, ...]] = [("#",)]
    for level in topic.split("/"):
        prefixes = [(*prefix, each) for prefix in prefixes for each in (level, "+")]
        found += [(*prefix, "#") for prefix in prefixes]
    return ["/".join(levels) for levels in found + prefixes]


def _overlap(a: tuple[str, ...], b: tuple[str, ...]) -> bool:
    if a[0].startswith("$") != b[0].startswith("$"):  # wildcards do not match `$SYS`
        return False
    for mine, other in zip((*a, None), (*b, None), strict=False):
        if "#" in (mine, other):
            return True
        if mine != other and (None in (mine, other) or "+" not in (mine, other)):
            return False
    return True


def _covers(broad: tuple[str, ...], narrow: tuple[str, ...]) -> bool:
    return _overlap(broad, narrow) and _union(broad, narrow) == broad


def _union(a: tuple[str, ...], b: tuple[str, ...]) -> tuple[str, ...]:
    levels: list[str] = []
    for mine, other in zip(a, b, strict=False):
        if "#" in (mine, other):
            return (*levels, "#")
        levels.append(mine if mine == other else "+")
    return tuple(levels) if len(a) == len(b) else (*levels, "#")
