"""Identifies the items of a list, and remembers for which of them a condition holds.

An item's identity is its name, together with the names of the items that contain it. Items with
equal names, or with none, are numbered among those that match, so one more of them is a new item.

A publisher may send its whole list each time, or only some items. An absent item therefore keeps
its state, unless the message is evidently the whole list: it is empty, or it has another item of
the previous message. Diagnostics are exempt from the second sign, because nodes send any subset.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any, NamedTuple

ITEMS_MAX = 4_096
"""Per publisher. Beyond this, the item that was listed longest ago counts as new again."""
_NAME_FIELDS = ("goal_info", "goal_id", "name", "key", "child_frame_id")
"""The first of these that an item has is its name."""
_DEVICE_FIELD = "hardware_id"


def name_of(item: Any, compared: object) -> str:
    """Return an item's name, or "" if it has none. The field that is `compared` is no name."""
    if not isinstance(item, dict):
        return ""
    for each in _NAME_FIELDS:
        if each != compared and (name := item.get(each)) is not None:
            if isinstance(name, dict):
                name = name.get("goal_id", name)
            if isinstance(name, dict):
                name = name.get("uuid", name)
            plain = name.tolist() if hasattr(name, "tolist") else name
            return repr((plain, item.get(_DEVICE_FIELD)))
    return ""


def is_diagnostic(item: Any) -> bool:
    """Return whether an item is a diagnostic status."""
    return isinstance(item, dict) and _DEVICE_FIELD in item


class ItemId(NamedTuple):
    """Names are hashed, so that their lengths cost no memory."""

    outer: int
    """The name in the outermost list."""
    names: int
    """The names of the item and of those that contain it."""
    rank: int
    """Its number among the matching items with these names."""


@dataclass
class ItemReading:
    """What one message says about a condition."""

    matching: list[ItemId] = field(default_factory=list)
    unknown: set[int] = field(default_factory=set)
    """The `ItemId.names` that have only NaN or null."""
    listed: set[int] = field(default_factory=set)
    """Each `ItemId.outer` that it has, whether or not that matches."""
    is_diagnostic: bool = False
    places: frozenset[int] = frozenset()
    """The positions of the matching values, if the items have no names."""
    length: int = 0
    """The number of values."""


TRUE = ItemReading(matching=[ItemId(0, 0, 0)])
FALSE = ItemReading()
"""The readings of a path without a list. `ConditionState` recognises repeats cheaply."""


class ConditionSpan(NamedTuple):
    """When a condition became true, and when it had held for long enough."""

    began_ns: int
    fired_ns: int


@dataclass(slots=True)
class _State:
    """An item that matches, or that has fired and has not been false for long enough.

    | State | `is_true` | `has_fired` | After the hold time | If the condition changes |
    |---|---|---|---|---|
    | Holding | True | False | It fires: Fired | It is forgotten |
    | Fired | True | True | | Clearing |
    | Clearing | False | True | It is forgotten | Fired, without firing again |

    An unknown item that matches begins as Holding.
    """

    since_ns: int
    """When the hold time began."""
    is_true: bool = True
    has_fired: bool = False


class ConditionState:
    """The state of one condition for one publisher."""

    __slots__ = ("_hold_ns", "_last", "_length", "_listed", "_places", "_states")

    def __init__(self, hold_ns: int) -> None:
        self._hold_ns = hold_ns
        self._states: dict[ItemId, _State] = {}
        """The item that has matched longest ago is first."""
        self._listed: Collection[int] = ()
        """`ItemReading.listed` of the previous message. The next two fields are from it too."""
        self._places: frozenset[int] = frozenset()
        self._length = 0
        self._last: ItemReading | None = None
        """The previous reading if it was `TRUE` or `FALSE`, and otherwise `None`."""

    @property
    def size(self) -> int:
        """The number of entries that it keeps."""
        return len(self._states) + len(self._listed) + len(self._places)

    @property
    def due_ns(self) -> float:
        """When an item will have held for long enough, unless a message ends that."""
        waiting = (each.since_ns for each in self._states.values() if not each.has_fired)
        return min(waiting, default=math.inf) + self._hold_ns

    def advance(self, now_ns: int) -> list[ConditionSpan]:
        """Fire the items that have held for long enough, and forget those that have ended."""
        fired = []
        for item, state in list(self._states.items()):
            if now_ns < state.since_ns + self._hold_ns:
                continue
            if not state.is_true:
                del self._states[item]
            elif not state.has_fired:
                state.has_fired = True
                fired.append(ConditionSpan(state.since_ns, state.since_ns + self._hold_ns))
        return fired

    def update(self, reading: ItemReading, now_ns: int) -> list[ConditionSpan]:
        """Apply a message. Return what has fired since the last call, once per moment."""
        fired = self.advance(now_ns) if self._hold_ns else []
        if reading is self._last:
            return fired
        self._last = reading if reading is TRUE or reading is FALSE else None
        matching = reading.matching[:ITEMS_MAX]
        self._end_others(reading, set(matching), now_ns)
        for item in matching:
            state = self._states.pop(item, None) or _State(now_ns)
            state.is_true = True
            self._states[item] = state
        for item in list(self._states)[:-ITEMS_MAX]:
            del self._states[item]
        has_moved = reading.length == self._length and not reading.places <= self._places
        if has_moved and not self._hold_ns:  # in a list that keeps its length, positions identify
            fired.append(ConditionSpan(now_ns, now_ns))
        self._listed = reading.listed if len(reading.listed) <= ITEMS_MAX else ()
        self._places = reading.places
        self._length = reading.length
        return sorted({*fired, *self.advance(now_ns)})

    def _end_others(self, reading: ItemReading, matching: Collection[ItemId], now_ns: int) -> None:
        listed = reading.listed
        is_whole = not (reading.is_diagnostic or listed.isdisjoint(self._listed))
        for item, state in list(self._states.items()):
            if item in matching or item.names in reading.unknown or not state.is_true:
                continue
            if not listed or item.outer in listed or (is_whole and item.outer in self._listed):
                state.is_true = False
                state.since_ns = now_ns
                if not state.has_fired:
                    del self._states[item]
