"""Keep the released names of renamed methods and attributes working."""

from collections.abc import Callable
from operator import attrgetter
from typing import TypeVar

_Class = TypeVar("_Class", bound=type)


def released_names(**renamed: str) -> Callable[[_Class], _Class]:
    """Return a class decorator that adds an alias for each `old="new"` pair."""

    def add_aliases(cls: _Class) -> _Class:
        for old, new in renamed.items():
            setattr(cls, old, vars(cls).get(new) or _forward(new))
        return cls

    return add_aliases


def _forward(name: str) -> property:
    return property(attrgetter(name), lambda self, value: setattr(self, name, value))
