"""Refuses a trigger that fires too often, so that the others still get their windows.

The *load* is the share of the ring, or of its queue, that waits for an upload. It is attributed to
the triggers by the time that each has added to unfinished windows. A trigger may hold as much as
remains free. One noisy trigger therefore stops at a half, a second one at a further quarter, and a
quiet one is still accepted. The triggers of one rule together stop at three quarters.
"""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Container
from typing import NamedTuple

from orderwire.base import NS_PER_S
from orderwire.base.caches import trim
from orderwire.recorder.triggers.rules import Firing, Trigger

TRIGGERS_MAX = 4_096
"""With more, the oldest series is forgotten, and further triggers of a rule share one account."""
RULE_FACTOR = 3
"""A rule may hold this multiple of what remains free."""
FIRST_WINDOWS_MAX = 16
"""This many triggers of a rule get one window each, even beyond that."""


class _Series(NamedTuple):
    began_ns: int
    last_ns: int


class Storms:
    """Finds the triggers whose windows have overlapped for too long."""

    def __init__(self, window_ns: int, storm_ns: int) -> None:
        self._window_ns = window_ns
        self._storm_ns = storm_ns
        self._series: OrderedDict[Trigger, _Series] = OrderedDict()

    def refusal(self, firing: Firing, now_ns: int) -> str:
        """Account for a firing, and return why it is refused, if it is."""
        length_ns = self._extend(firing.trigger, now_ns)
        if firing.is_first_message:  # a node that keeps restarting is always a new publisher
            length_ns = self._extend(Trigger(firing.trigger.rule), now_ns)
        if length_ns > self._storm_ns:
            return f"their windows have overlapped for {self._storm_ns // NS_PER_S} s"
        return ""

    def _extend(self, trigger: Trigger, now_ns: int) -> int:
        began_ns, last_ns = self._series.pop(trigger, _Series(now_ns, now_ns))
        if now_ns > last_ns + self._window_ns:
            began_ns = now_ns
        self._series[trigger] = _Series(began_ns, now_ns)
        trim(self._series, TRIGGERS_MAX)
        return now_ns - began_ns


class TriggerShares:
    """The nanoseconds that each trigger has added to unfinished windows."""

    def __init__(self, *, is_single: bool) -> None:
        """`is_single`: there can be only one trigger, so it may take its rule's whole share."""
        self._factor = RULE_FACTOR if is_single else 1
        self._by_window: dict[int, Counter[Trigger]] = defaultdict(Counter)
        self._by_trigger: Counter[Trigger] = Counter()
        self._by_rule: Counter[str] = Counter()
        self._trigger_counts: Counter[str] = Counter()

    def add(self, trigger: Trigger, window_id: int, added_ns: int) -> None:
        """Account for an accepted trigger."""
        if added_ns <= 0:
            return
        if trigger not in self._by_trigger and len(self._by_trigger) >= TRIGGERS_MAX:
            trigger = Trigger(trigger.rule)
        self._trigger_counts[trigger.rule] += trigger not in self._by_trigger
        self._by_window[window_id][trigger] += added_ns
        self._by_trigger[trigger] += added_ns
        self._by_rule[trigger.rule] += added_ns

    def keep_only(self, unfinished: Container[int]) -> None:
        """Release the shares of all windows that are not in `unfinished`."""
        for window_id in [each for each in self._by_window if each not in unfinished]:
            for trigger, added_ns in self._by_window.pop(window_id).items():
                self._by_rule[trigger.rule] -= added_ns
                self._by_trigger[trigger] -= added_ns
                if not self._by_trigger[trigger]:
                    del self._by_trigger[trigger]
                    self._trigger_counts[trigger.rule] -= 1

    def is_exhausted(self, trigger: Trigger, load: float) -> bool:
        """Return whether a trigger has used up its share."""
        own_ns = self._by_trigger[trigger]
        if not own_ns and self._trigger_counts[trigger.rule] < FIRST_WINDOWS_MAX:
            return False
        load_per_ns = load / self._by_rule.total()
        free = 1 - load
        if own_ns * load_per_ns > self._factor * free:
            return True
        return self._by_rule[trigger.rule] * load_per_ns > RULE_FACTOR * free
