"""Finds the patterns that match a topic and the topics that match a pattern, without scanning all.

A pattern can match only names that contain each of its literal levels. Both indexes use a rare
level to select candidates, wherever it stands among the wildcards.
"""

from collections.abc import Collection, Iterator
from typing import Generic, TypeVar

from orderwire.base.patterns import Pattern

K = TypeVar("K")
T = TypeVar("T")


def _literals(pattern: str) -> list[str]:
    return [level for level in pattern.split("/") if "*" not in level]


def _discard(groups: dict[K, dict[T, None]], key: K, item: T) -> bool:
    """Remove an item from its group; return whether that was the last."""
    group = groups[key]
    del group[item]
    if not group:
        del groups[key]
    return not group


class PatternIndex(Generic[T]):
    """Items filed under patterns or plain names, and looked up by topic name."""

    def __init__(self) -> None:
        self._items: dict[str, dict[T, None]] = {}
        self._wildcards: dict[str, tuple[Pattern, str]] = {}
        """Each with the level under which it is filed; `""` if it has only wildcards."""
        self._by_level: dict[str, dict[str, None]] = {}

    def __bool__(self) -> bool:
        return bool(self._items)

    def add(self, pattern: str, item: T) -> None:
        """Add an item. Raises `LocalProtocolError` if the pattern is invalid."""
        if "*" in pattern and pattern not in self._wildcards:
            rarest = min(
                _literals(pattern), key=lambda each: len(self._by_level.get(each, ())), default=""
            )
            self._wildcards[pattern] = Pattern(pattern), rarest
            self._by_level.setdefault(rarest, {})[pattern] = None
        self._items.setdefault(pattern, {})[item] = None

    def remove(self, pattern: str, item: T) -> None:
        """Remove an item that was added."""
        if _discard(self._items, pattern, item) and "*" in pattern:
            _discard(self._by_level, self._wildcards.pop(pattern)[1], pattern)

    def matching(self, name: str) -> Iterator[T]:
        """Yield the items whose pattern matches a topic name."""
        if name not in self._wildcards:
            yield from self._items.get(name, ())
        if self._wildcards:
            for level in dict.fromkeys(("", *name.split("/"))):
                for text in self._by_level.get(level, ()):
                    if self._wildcards[text][0].matches(name):
                        yield from self._items[text]


class NameIndex(Generic[T]):
    """Items filed under topic names, and looked up by pattern."""

    def __init__(self) -> None:
        self._items: dict[str, dict[T, None]] = {}
        self._by_level: dict[str, dict[str, None]] | None = None
        """Built by the first lookup of a wildcard."""

    def add(self, name: str, item: T) -> None:
        """Add an item."""
        if self._by_level is not None:
            _file(self._by_level, name)
        self._items.setdefault(name, {})[item] = None

    def remove(self, name: str, item: T) -> None:
        """Remove an item that was added."""
        if _discard(self._items, name, item) and self._by_level is not None:
            for level in set(name.split("/")):
                _discard(self._by_level, level, name)

    def matching(self, pattern: str) -> list[T]:
        """Return the items whose name matches a valid pattern."""
        if "*" not in pattern:
            return list(self._items.get(pattern, ()))
        if self._by_level is None:
            self._by_level = {}
            for name in self._items:
                _file(self._by_level, name)
        groups: list[Collection[str]] = [self._by_level.get(x, ()) for x in _literals(pattern)]
        matches = Pattern(pattern).matches
        names = min(groups, key=len, default=self._items)
        return [item for name in names if matches(name) for item in self._items[name]]


def _file(by_level: dict[str, dict[str, None]], name: str) -> None:
    for level in name.split("/"):
        by_level.setdefault(level, {})[name] = None
