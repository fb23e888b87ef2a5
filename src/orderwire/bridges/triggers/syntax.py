"""Parses a condition: a topic, a path, a comparison and a literal."""

import math
import operator
import re
from collections.abc import Callable
from typing import Any, NamedTuple, TypeAlias

from orderwire.kernel import LocalProtocolError

LENGTH_MAX = 1_024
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
_EXAMPLE = "as in '/battery.percentage < 0.1'"


class Condition(NamedTuple):
    """A parsed `--upload-when` condition."""

    text: str
    """As the user wrote it."""
    topic: str
    """A topic or a pattern."""
    path: tuple[Step, ...]
    comparison: str
    literal: Scalar


def parse_condition(text: str) -> Condition:
    """Parse the value of `--upload-when`. Raises `LocalProtocolError`."""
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
    literal = _literal(literal_text)
    if isinstance(literal, bool | str) and comparison not in ("==", "!="):
        raise LocalProtocolError(f"{comparison} needs a number; use == or != with {literal_text}")
    return Condition(text, _unquoted(topic[0]), path, comparison, literal)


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
