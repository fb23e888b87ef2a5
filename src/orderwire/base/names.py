"""Topic names and patterns, and the Orderwire names for another system's topics.

A name stays as it is if Orderwire allows it. Otherwise it is percent-encoded, and an empty level
becomes `%`: `/hall 1/temp` is `%/hall%201/temp`.
"""

import hashlib
import re
from urllib.parse import quote, unquote

NAME_BYTES_MAX = 255
LEVELS_MAX = 32
EMPTY = "%"
_AMBIGUOUS = re.compile(r"%(?=[0-9A-F]{2})|^%\Z")
_DIGEST_DIGITS = 32


def is_name(text: str) -> bool:
    """Return whether this is a valid topic name."""
    return (
        text.isprintable()
        and not (" " in text or "*" in text or "//" in f"/{text}/")
        and len(text.encode()) <= NAME_BYTES_MAX
        and text.count("/") < LEVELS_MAX
    )


def overlap(first: str, second: str) -> bool:
    """Whether some topic matches both patterns."""
    if "*" not in first and "*" not in second:
        return first == second
    a = [*first.split("/"), None]
    b = [*second.split("/"), None]
    reached = {(0, 0)}
    for i, x in enumerate(a):
        for j, y in enumerate(b):
            if (i, j) not in reached:
                continue
            if "**" in (x, y):
                reached |= {(i + 1, j), (i, j + 1)}
            elif x == y or "*" in (x, y):
                reached.add((i + 1, j + 1))
    return (len(a) - 1, len(b) - 1) in reached


def instances(pattern: str) -> list[str]:
    """Return a short and a long name of a pattern. Only wildcards match their wildcard levels."""
    names = (pattern.replace("**", "/".join("*" * count)) for count in (1, LEVELS_MAX))
    return [name.replace("*", "\0") for name in names]


def includes(pattern: str, other: str) -> bool:
    """Whether a pattern matches a name, or all topics of another pattern."""
    return all(overlap(pattern, name) for name in instances(other))


def escape(level: str) -> str:
    """Percent-encode the characters that a level cannot have."""
    return "".join(
        each if each.isprintable() and each not in " *" else quote(each, safe="") for each in level
    )


def encode(topic: str) -> str:
    """Return the reversible form of a name, whatever its length."""
    return "/".join(escape(_AMBIGUOUS.sub("%25", each)) or EMPTY for each in topic.split("/"))


def decode(name: str) -> str:
    """Invert `encode`. A name that it cannot have made stays as it is."""
    topic = "/".join(
        "" if level == EMPTY else re.sub("(%[0-9A-F]{2})+", lambda run: unquote(run[0]), level)
        for level in name.split("/")
    )
    return topic if encode(topic) == name else name


def topic_name(topic: str) -> str:
    """Return the Orderwire name. One that would be too long is cut, and ends in a digest."""
    if "%" not in topic and is_name(topic):
        return topic
    name = encode(topic)
    if len(name.encode()) <= NAME_BYTES_MAX and name.count("/") < LEVELS_MAX:
        return name
    start = "/".join(name.split("/")[:LEVELS_MAX]).encode()[: NAME_BYTES_MAX - _DIGEST_DIGITS - 1]
    digest = hashlib.sha256(topic.encode()).hexdigest()[:_DIGEST_DIGITS]
    return f"{start.decode(errors='ignore')}~{digest}"
