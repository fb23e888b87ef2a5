"""Parses a condition: a topic, a path, a comparison, a literal and a hold time."""

import math
import operator
import re
from collections.abc import Callable
from typing import Any, NamedTuple, TypeAlias

from orderwire.base import NS_PER_MS, NS_PER_S, LocalProtocolError

LENGTH_MAX = 1_024
HOLD_MAX_NS = 86_400 * NS_PER_S
COMPARISONS: dict[str, Callable[[Any, Any], Any]] = {
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
EVERY_ITEM = None
Step: TypeAlias = str | int | None
"""A field's name, an index, or `EVERY_ITEM`."""
Scalar: TypeAlias = bool | int | float | str

_QUOTED = r""""(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'"""
_PARTS = re.compile(rf"""((?:{_QUOTED}|[^"'=!<>])+)([=!<>]+)(.*)""", re.DOTALL)
_TOPIC = re.compile(rf"""{_QUOTED}|(?:[^"'\[]*/)?[^"'\[./]+""")
_STEP = re.compile(rf"\.(?P<field>{_QUOTED}|[\w@$-]+)|\[(?P<index>-?[0-9]+)\]|\[:\]")
_INTEGER = re.compile(r"[+-]?[0-9]+")
_DECIMAL = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?")
_HELD = re.compile(rf"""({_QUOTED}|[^"'\s]+)\s+for(?![a-z])\s*(.*)""", re.DOTALL | re.IGNORECASE)
_UNITS_NS = {
    "ms": NS_PER_MS,
    "s": NS_PER_S,
    "m": 60 * NS_PER_S,
    "min": 60 * NS_PER_S,
    "h": 3_600 * NS_PER_S,
}
_DURATION = re.compile(rf"([0-9]+\.?[0-9]*|\.[0-9]+) ?({'|'.join(_UNITS_NS)})")
_EXAMPLE = "as in '/battery.percentage < 0.1'"


class Condition(NamedTuple):
    """A parsed condition of `--upload-when` or `--upload-on`."""

    text: str
    """As the user wrote it."""
    topic: str
    """A topic or a pattern."""
    path: tuple[Step, ...]
    comparison: str
    literal: Scalar

    @property
    def hold_ns(self) -> int:
        """How long it must be true before it fires, and false before it can fire again."""
        parts = _PARTS.fullmatch(self.text)
        assert parts is not None
        return _without_hold(parts[3].strip())[1]


def parse_condition(text: str) -> Condition:
    """Parse a condition. Raises `LocalProtocolError`."""
    if len(text) > LENGTH_MAX:
        raise LocalProtocolError(f"a condition may have {LENGTH_MAX} characters; shorten it")
    if (parts := _PARTS.fullmatch(text)) is None:
        raise LocalProtocolError(f"expected a path, a comparison and a literal, {_EXAMPLE}")
    subject, comparison, literal_text = map(str.strip, parts.groups())
    if comparison not in COMPARISONS:
        raise LocalProtocolError(f"{comparison} is no comparison; use {', '.join(COMPARISONS)}")
    if (topic := _TOPIC.match(subject)) is None:
        raise LocalProtocolError(f"expected a topic at the beginning, {_EXAMPLE}")
    path = _path(subject[topic.end() :])
    literal_text, _ = _without_hold(literal_text)
    literal = _literal(literal_text)
    if isinstance(literal, bool | str) and comparison not in ("==", "!="):
        raise LocalProtocolError(f"{comparison} needs a number; use == or != with {literal_text}")
    return Condition(text, _unquoted(topic[0]), path, comparison, literal)


def _without_hold(text: str) -> tuple[str, int]:
    """Divide what follows the comparison into the literal and the hold time."""
    if (held := _HELD.fullmatch(text)) is None:
        return text, 0
    if (duration := _DURATION.fullmatch(held[2])) is None:
        raise LocalProtocolError(
            f"{held[2]!r} is no duration; follow 'for' with a number and ms, s, min or h, as in "
            "'for 2s'"
        )
    hold_ns = float(duration[1]) * _UNITS_NS[duration[2]]
    if not NS_PER_MS <= hold_ns <= HOLD_MAX_NS:
        raise LocalProtocolError(
            f"the duration {held[2]} is not between 1ms and 24h; omit 'for' to fire at once"
        )
    return held[1], round(hold_ns)


def _path(text: str) -> tuple[Step, ...]:
    steps: list[Step] = []
    while text:
        if (step := _STEP.match(text)) is None:
            raise LocalProtocolError(f"expected .FIELD, [INDEX] or [:] at {text!r}")
        if step["field"]:
            steps.append(_unquoted(step["field"]))
        elif step["index"]:
            steps.append(int(step["index"]))
        else:
            steps.append(EVERY_ITEM)
        text = text[step.end() :]
    return tuple(steps)


def _literal(text: str) -> Scalar:
    if text.lower() in ("true", "false"):
        return text.lower() == "true"
    if re.fullmatch(_QUOTED, text):
        return _unquoted(text)
    if _DECIMAL.fullmatch(text) and math.isfinite(float(text)):
        return int(text) if _INTEGER.fullmatch(text) else float(text)
    raise LocalProtocolError(
        f'{text!r} is no literal; end the condition with one finite number, true, false or "text"'
    )


def _unquoted(text: str) -> str:
    """Remove the quotes and escapes of a text, if it is quoted.

    A backslash escapes only a quote or another backslash.
    """
    if text[0] not in "\"'":
        return text
    return re.sub(r"""\\(["'\\])""", r"\1", text[1:-1])
