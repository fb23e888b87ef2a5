"""Regular-expression subscriptions, matched by RE2 in linear time and in bounded steps."""

from typing import Any

import re2  # type: ignore[import-untyped]

from orderwire.base.caches import remember
from orderwire.broker.metadata.topics import TopicStore

PATTERN_CHARACTERS_MAX = 8_192
_INSTRUCTIONS_MAX = 10_000
_UNICODE_CLASSES_MAX = 4
"""Each of them is slow to parse."""
_PATTERNS_MAX = 10_000
"""Patterns whose matches are cached."""
_STEPS_PER_CALL = 4_000_000
"""A name costs its length times the pattern's instructions, plus `_STEPS_PER_NAME`."""
_STEPS_PER_NAME = 500

_OPTIONS = re2.Options()
_OPTIONS.encoding = re2.Options.Encoding.LATIN1  # topic names are ASCII
_OPTIONS.max_mem = 1 << 20
_OPTIONS.log_errors = False
_OPTIONS.never_capture = True


def pattern_error(pattern: str) -> str | None:
    """Return why a pattern is refused, or None."""
    if len(pattern) > PATTERN_CHARACTERS_MAX:
        return f"the pattern has {len(pattern)} characters; the limit is {PATTERN_CHARACTERS_MAX}"
    if pattern.lower().count("\\p") > _UNICODE_CLASSES_MAX:
        return (
            f"the pattern has more than {_UNICODE_CLASSES_MAX} \\p classes; topic names are ASCII"
        )
    try:
        size = _compiled(pattern).programsize
    except re2.error as error:
        reason = error.args[0][:200].decode(errors="replace")
        return f"{pattern[:200]!r} is not a valid RE2 pattern: {reason}"
    if size > _INSTRUCTIONS_MAX:
        return f"{pattern[:200]!r} needs {size} instructions; the limit is {_INSTRUCTIONS_MAX}"
    return None


def _compiled(pattern: str) -> Any:
    return re2.compile(pattern.encode(), _OPTIONS)


class _Scan:
    """One pattern's progress through the topic names."""

    def __init__(self) -> None:
        self.result: frozenset[str] | None = None
        self.names: list[str] | None = None
        self.position = 0
        self.found: list[str] = []


class PatternMatcher:
    """Finds the topics that match a pattern. A long scan is spread over several calls."""

    def __init__(self, topics: TopicStore) -> None:
        self._topics = topics
        self._version = -1
        self._names: list[str] = []
        self._scans: dict[str, _Scan] = {}

    def matches(self, pattern: str) -> frozenset[str] | None:
        """Return the names that match a valid pattern in full, or None during a scan."""
        if self._version != self._topics.version:
            self._version = self._topics.version
            self._names = [each.name for each in self._topics]
        scan = self._scans.get(pattern, _Scan())
        remember(self._scans, pattern, scan, _PATTERNS_MAX)
        if scan.names is None or (scan.result is not None and scan.names is not self._names):
            scan.result, scan.names, scan.position = None, self._names, 0
        if scan.result is None:
            regex = _compiled(pattern)
            size, steps = regex.programsize, 0
            while scan.position < len(scan.names):
                if steps >= _STEPS_PER_CALL:
                    return None
                name = scan.names[scan.position]
                scan.position += 1
                steps += _STEPS_PER_NAME + size * len(name)
                if regex.fullmatch(name.encode()):
                    scan.found.append(name)
            scan.result, scan.found = frozenset(scan.found), []
        return scan.result
