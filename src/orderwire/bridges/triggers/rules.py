"""Decides which messages fire a trigger. A rule lives as long as the bridge's process."""

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, TypeAlias

from orderwire.bridges.report import Report
from orderwire.bridges.triggers.evaluation import CdrEvaluator, JsonEvaluator
from orderwire.bridges.triggers.syntax import Condition
from orderwire.kernel.patterns import Pattern
from orderwire.schemas import Schema, SchemaError

PUBLISHERS_MAX = 16_384
"""Per rule. Beyond this, the publisher whose last message is the oldest counts as new again."""


class Trigger(NamedTuple):
    """A rule with a topic and a publisher: the unit that is refused if it fires too often."""

    rule: str
    """The option with its value."""
    topic: str = ""
    publisher: bytes = b""


class Firing(NamedTuple):
    """A message that asks for a window."""

    trigger: Trigger
    is_first_message: bool


Check: TypeAlias = Callable[[bytes, bytes], Firing | None]
"""Takes the publisher and the payload of each message of one topic and type."""


class _LastMatches:
    """How many values matched in each publisher's last message."""

    def __init__(self) -> None:
        self._counts: OrderedDict[Trigger, int] = OrderedDict()

    def exchange(self, trigger: Trigger, count: int) -> int | None:
        before = self._counts.pop(trigger, None)
        self._counts[trigger] = count
        if len(self._counts) > PUBLISHERS_MAX:
            self._counts.popitem(last=False)
        return before


class TopicRule:
    """`--upload-on` fires for every message."""

    def __init__(self, pattern: str) -> None:
        self.pattern = Pattern(pattern)
        self._name = f"--upload-on {pattern!r}"
        self._last = _LastMatches()

    def check_for(self, topic: str, schema: Schema | None) -> Check:
        """Return the check for a topic that matches `pattern`."""
        return partial(self._check, Trigger(self._name, topic))

    def _check(self, trigger: Trigger, publisher: bytes, payload: bytes) -> Firing:
        return Firing(trigger, self._last.exchange(trigger, 1) is None)


class ConditionRule:
    """`--upload-when` fires if more values match than in the publisher's previous message.

    An action's status lists its earlier goals too, so a second aborted goal must count as a change.
    """

    def __init__(self, condition: Condition, report: Report) -> None:
        self.pattern = Pattern(condition.topic)
        self._condition = condition
        self._report = report
        self._name = f"--upload-when {condition.text!r}"
        self._last = _LastMatches()

    def check_for(self, topic: str, schema: Schema | None) -> Check:
        """Return the check for a topic that matches `pattern`. A wrong path is reported at once."""
        if schema is None or schema.encoding == "json":
            return partial(self._check, topic, JsonEvaluator(self._condition))
        if not schema.schema_encoding:  # a definition may still arrive before the first message
            return partial(self._fail, f"{schema.name} has no definition; give it with --types")
        try:
            evaluator = CdrEvaluator(self._condition, schema)
        except SchemaError as error:
            self._report_misfit(str(error))
            return partial(self._fail, str(error))
        self._report.set_problem(self._name, None)
        return partial(self._check, topic, evaluator)

    def _check(
        self, topic: str, evaluator: CdrEvaluator | JsonEvaluator, publisher: bytes, payload: bytes
    ) -> Firing | None:
        try:
            count = evaluator.matches(payload)
        except SchemaError as error:
            self._report.events["in", "unevaluated"] += 1
            self._report.warn(f"{self._name} ignores some messages, because {error}")
            return None
        if count is None:
            return None
        trigger = Trigger(self._name, topic, publisher)
        before = self._last.exchange(trigger, count)
        return Firing(trigger, before is None) if count > (before or 0) else None

    def _fail(self, reason: str, publisher: bytes, payload: bytes) -> None:
        self._report.events["in", "unevaluated"] += 1
        self._report_misfit(reason)

    def _report_misfit(self, reason: str) -> None:
        self._report.warn(f"error in {self._name}: {reason}. Recording continues")
        if "*" not in self._condition.topic:  # a pattern may also match unrelated types
            text = f"{self._name} does not fit the type of its topic, and cannot trigger"
            self._report.set_problem(self._name, text, receives=True)
