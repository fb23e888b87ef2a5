"""Decides which messages fire a trigger. A rule lives as long as the bridge's process.

Times are nanoseconds on a monotonic clock.
"""

import math
from collections import OrderedDict
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple, Protocol

from orderwire.base.caches import remember
from orderwire.base.patterns import Pattern
from orderwire.recorder.report import Report
from orderwire.recorder.triggers.evaluation import CdrEvaluator, JsonEvaluator
from orderwire.recorder.triggers.items import ITEMS_MAX, ConditionState, ItemReading
from orderwire.recorder.triggers.syntax import Condition
from orderwire.records.schemas import Schema, SchemaError

PUBLISHERS_MAX = 16_384
"""Per rule. Beyond this, the publisher whose last message is the oldest counts as new again."""
ENTRIES_MAX = 131_072
"""The same for the items that a rule remembers of all its publishers."""


class Trigger(NamedTuple):
    """A rule with a topic and a publisher: the unit that is refused if it fires too often."""

    rule: str
    """The option with its value."""
    topic: str = ""
    publisher: bytes = b""


class Firing(NamedTuple):
    """An event that asks for a window."""

    trigger: Trigger
    is_first_message: bool
    began_ns: int = 0
    """When its message arrived."""
    fired_ns: int = 0
    """When its condition had held for long enough."""


class TriggerCheck(Protocol):
    """Evaluates the messages of one topic and type."""

    def __call__(self, publisher: bytes, payload: bytes, now_ns: int = 0, /) -> Sequence[Firing]:
        """Return what has fired, given a message and its time of arrival."""


class _Seen:
    """The triggers that have fired most recently."""

    def __init__(self) -> None:
        self._triggers: OrderedDict[Trigger, bool] = OrderedDict()

    def fire(self, trigger: Trigger, now_ns: int) -> Sequence[Firing]:
        is_first = self._triggers.get(trigger, True)
        remember(self._triggers, trigger, False, PUBLISHERS_MAX)
        return [Firing(trigger, is_first, now_ns, now_ns)]


class TopicRule:
    """`--upload-on` with a topic fires for every message."""

    def __init__(self, pattern: str) -> None:
        self.pattern = Pattern(pattern)
        self._name = f"--upload-on {pattern!r}"
        self._seen = _Seen()

    def check_for(self, topic: str, schema: Schema | None) -> TriggerCheck:
        """Return the check for a topic that matches `pattern`."""
        return partial(self._check, Trigger(self._name, topic))

    def _check(
        self, trigger: Trigger, publisher: bytes, payload: bytes, now_ns: int = 0
    ) -> Sequence[Firing]:
        return self._seen.fire(trigger, now_ns)


class Undefined(NamedTuple):
    """The check of a type without a definition. A message can wait in `WaitingMessages`."""

    rule: "FilterRule"
    topic: str
    type_name: str

    def __call__(self, publisher: bytes, payload: bytes, now_ns: int = 0) -> Sequence[Firing]:
        """Count a message as unevaluated."""
        return self.rule.fail(self._reason, publisher, payload)

    def report(self) -> None:
        """Report that the rule cannot trigger."""
        self.rule.report_misfit(self._reason)

    @property
    def _reason(self) -> str:
        return f"{self.type_name} has no definition; give it with --types"


class FilterRule:
    """`--upload-on` with a condition fires for every message that matches."""

    _OPTION = "--upload-on"

    def __init__(self, condition: Condition, report: Report) -> None:
        self.pattern = Pattern(condition.topic)
        self.name = f"{self._OPTION} {condition.text!r}"
        self._condition = condition
        self._report = report
        self._seen = _Seen()

    def check_for(self, topic: str, schema: Schema | None) -> TriggerCheck:
        """Return the check for a topic that matches `pattern`. A wrong path is reported at once."""
        if schema is None or schema.encoding == "json":
            return partial(self._check, topic, JsonEvaluator(self._condition))
        if not schema.schema_encoding:
            return Undefined(self, topic, schema.name)
        try:
            evaluator = CdrEvaluator(self._condition, schema)
        except SchemaError as error:
            self.report_misfit(str(error))
            return partial(self.fail, str(error))
        self._report.set_problem(self.name, None)
        return partial(self._check, topic, evaluator)

    def _check(
        self,
        topic: str,
        evaluator: CdrEvaluator | JsonEvaluator,
        publisher: bytes,
        payload: bytes,
        now_ns: int = 0,
    ) -> Sequence[Firing]:
        try:
            reading = evaluator.read(payload)
        except SchemaError as error:
            self._report.events["in", "unevaluated"] += 1
            self._report.warn(f"{self.name} ignores some messages, because {error}")
            return ()
        if reading is None:
            return ()
        return self._apply(Trigger(self.name, topic, publisher), reading, now_ns)

    def _apply(self, trigger: Trigger, reading: ItemReading, now_ns: int) -> Sequence[Firing]:
        return self._seen.fire(trigger, now_ns) if reading.matching else ()

    def fail(
        self, reason: str, publisher: bytes, payload: bytes, now_ns: int = 0
    ) -> Sequence[Firing]:
        """Count a message whose type the condition does not fit."""
        self._report.events["in", "unevaluated"] += 1
        self.report_misfit(reason)
        return ()

    def report_misfit(self, reason: str) -> None:
        """Report that the condition does not fit a type."""
        self._report.warn(f"error in {self.name}: {reason}. Recording continues")
        if "*" not in self._condition.topic:  # a pattern may also match unrelated types
            text = f"{self.name} does not fit the type of its topic, and cannot trigger"
            self._report.set_problem(self.name, text, receives=True)


class ConditionRule(FilterRule):
    """`--upload-when` fires if an item newly matches, and has done so for its hold time.

    Attributes:
        due_ns (float): `advance` has no work before this time.
        hold_ns (int): See `Condition.hold_ns`.
    """

    _OPTION = "--upload-when"

    def __init__(self, condition: Condition, report: Report) -> None:
        super().__init__(condition, report)
        self.due_ns = math.inf
        self.hold_ns = condition.hold_ns
        self._publishers: OrderedDict[Trigger, tuple[int, ConditionState]] = OrderedDict()
        """The time of each one's first message, and its items. The least recently active is
        first."""
        self._entries = 0
        """The sum of their `ConditionState.size`."""
        self._holding: dict[Trigger, float] = {}
        """The publishers with an item that waits for the hold time, and when that ends."""

    def advance(self, now_ns: int) -> list[Firing]:
        """Return the conditions that have held for long enough without a further message."""
        firings = []
        for trigger in [each for each, due_ns in self._holding.items() if due_ns <= now_ns]:
            first_ns, items = self._publishers[trigger]
            self._entries -= items.size
            spans = sorted(set(items.advance(now_ns)))
            firings += [Firing(trigger, each.began_ns == first_ns, *each) for each in spans]
            self._follow(trigger, items)
        self.due_ns = min(self._holding.values(), default=math.inf)
        return firings

    def _apply(self, trigger: Trigger, reading: ItemReading, now_ns: int) -> Sequence[Firing]:
        if len(reading.matching) > ITEMS_MAX:
            self._report.warn(f"{self.name} follows only {ITEMS_MAX} matching items of a message")
        if trigger not in self._publishers:
            self._publishers[trigger] = now_ns, ConditionState(self.hold_ns)
        self._publishers.move_to_end(trigger)
        first_ns, items = self._publishers[trigger]
        self._entries -= items.size
        spans = items.update(reading, now_ns)
        self._follow(trigger, items)
        while len(self._publishers) > PUBLISHERS_MAX or self._entries > ENTRIES_MAX:
            oldest, (_, forgotten) = self._publishers.popitem(last=False)
            self._entries -= forgotten.size
            self._holding.pop(oldest, None)
        return [Firing(trigger, each.began_ns == first_ns, *each) for each in spans]

    def _follow(self, trigger: Trigger, items: ConditionState) -> None:
        """Account for a change of a publisher's items."""
        self._entries += items.size
        if self.hold_ns and (due_ns := items.due_ns) < math.inf:
            self._holding[trigger] = due_ns
            self.due_ns = min(self.due_ns, due_ns)
        else:
            self._holding.pop(trigger, None)
