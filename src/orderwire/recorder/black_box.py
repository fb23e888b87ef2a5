"""`--keep` and its triggers: which messages go to the ring, and which windows are uploaded.

A trigger's window reaches the disk before its message does, so that a crash does not leave a logged
alarm without its window (see `Ring.is_pinning`). A trigger that fires too often is refused: its
message is still logged, and the status reports a `trigger_storm` for the time that no window has.

A message gets its stamp when it leaves the bridge's backlog. A window is therefore extended when
its trigger has waited there, or a kept message that arrived in time.

A condition can fire after its message has arrived: when it has held for long enough, or when the
definition of its type arrives. Its window still begins `--before` that message.
"""

import asyncio
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from orderwire.base import NS_PER_S, BufferFullError, LocalProtocolError, MessageTooLargeError
from orderwire.base.intervals import Interval, difference, union
from orderwire.base.patterns import Patterns
from orderwire.messaging.store_first import Recorder
from orderwire.net.clock import GroupClock
from orderwire.participant import Participant, Topic
from orderwire.recorder.report import Report
from orderwire.recorder.triggers.limits import Storms, TriggerShares
from orderwire.recorder.triggers.rules import (
    ConditionRule,
    FilterRule,
    Firing,
    TopicRule,
    Trigger,
    TriggerCheck,
    Undefined,
)
from orderwire.recorder.triggers.syntax import Condition
from orderwire.recorder.triggers.waiting import WaitingMessages
from orderwire.records.bridged import latched_writer, publisher_of
from orderwire.records.durability import Persistent
from orderwire.records.names import shared_name, split_key
from orderwire.records.records import TYPE_HASH_HEADER
from orderwire.records.samples import Envelope
from orderwire.records.schemas import Schema
from orderwire.records.status.records import OVERWRITTEN, TRIGGER_STORM, Drop
from orderwire.spool.ring.ledger import Window, offset_ns
from orderwire.spool.ring.recorder import WINDOWS_MAX, KeptTopic
from orderwire.spool.ring.store import Moment
from orderwire.spool.ring.windows import LINGER_NS, new_id

TOPICS_MAX = 8_192
"""Kept topics that have not been closed."""
STORM_NS = 600 * NS_PER_S
"""A trigger whose windows have overlapped for this long is refused until it pauses."""
TIMER_MIN_S = 0.01
"""The shortest interval in which hold times are checked without a message."""
_DESCRIBE_THE_ROBOT = ("tf_static", "robot_description")
"""No wildcard keeps them, because live viewers and the tables need them outside windows too."""


class Triggers(NamedTuple):
    """`--upload-on`, `--before`, `--after` and `--upload-when`. The topics have the prefix."""

    patterns: tuple[str, ...]
    before_ns: int
    after_ns: int
    conditions: tuple[Condition, ...] = ()
    filters: tuple[Condition, ...] = ()
    """The values of `--upload-on` that are conditions."""


class AcceptedTrigger(NamedTuple):
    """A trigger that has got its window."""

    trigger: Trigger
    arrival: Moment


class TriggerState:
    """The triggers' rules and limits, which persist when the bridge joins again."""

    def __init__(self, triggers: Triggers, report: Report) -> None:
        states = [ConditionRule(each, report) for each in dict.fromkeys(triggers.conditions)]
        self.rules: list[TopicRule | FilterRule] = [
            *map(TopicRule, triggers.patterns),
            *(FilterRule(each, report) for each in dict.fromkeys(triggers.filters)),
            *states,
        ]
        self.held = [each for each in states if each.hold_ns]
        """The rules with a hold time, which can fire without a message."""
        self.waiting = WaitingMessages(report)
        self.now_ns = GroupClock().monotonic_ns
        self.storms = Storms(triggers.before_ns + triggers.after_ns, STORM_NS)
        has_one_topic = len(triggers.patterns) == 1 and "*" not in triggers.patterns[0]
        self.shares = TriggerShares(is_single=has_one_topic and len(self.rules) == 1)


class BlackBox:
    """Writes kept messages to the ring, and opens a window for each accepted trigger.

    It serves one participant of a bridge, which must have a ring.
    """

    def __init__(
        self,
        participant: Participant | Recorder,
        triggers: Triggers,
        report: Report,
        state: TriggerState | None = None,
    ) -> None:
        ring = participant.ring()
        assert ring is not None
        self.ring = ring
        self._source = participant.name
        self._report = report
        self._kept = Patterns(ring.patterns)
        self._state = state or TriggerState(triggers, report)
        self._before_ns = triggers.before_ns
        self._after_ns = triggers.after_ns
        self._topics: dict[str, dict[Schema | None, KeptTopic]] = {}
        """By name and schema."""
        self._loop = asyncio.get_running_loop()
        self._window: Window | None = None
        """That of the last accepted trigger; `None` before the first, and after a clock step."""
        self._last_accepted: AcceptedTrigger | None = None
        """The accepted trigger whose window ends last; `None` once `open_trigger` finds it
        ended."""
        self._open_until_ns = 0
        """When its window ends, as a `Moment.running_ns`."""
        self._refused: list[Interval] = []
        """The stamps that refused triggers asked for, while another window may still get them."""
        self._refused_timeline = ring.now().timeline
        """The timeline of the stamps in `_refused` and `_window`."""
        ring.on_loss = self._count_loss
        ring.on_checkpoint = self._follow_ring
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_ns = math.inf
        """When `_timer` fires. Infinite without a timer, and negative once the ring is closing."""
        self._set_timer()

    def kept_topic(self, name: str, topic: Topic) -> KeptTopic | None:
        """Return the `KeptTopic` for `keep`, or `None` if the topic with this name is not kept.

        `--keep` selects the kept names. `topic` is the one that would otherwise upload the
        messages.
        """
        is_exempt = name.rpartition("/")[2] in _DESCRIBE_THE_ROBOT
        if name not in (self.ring.patterns if is_exempt else self._kept):
            return None
        if name not in self._topics and len(self._topics) >= TOPICS_MAX:
            self._report.warn(f"--keep has matched {TOPICS_MAX} topics; uploading further ones")
            return None
        by_schema = self._topics.setdefault(name, {})
        if topic.schema not in by_schema:
            assert isinstance(topic.durability, Persistent)
            stream_name = _stream_name(name, topic, topic.durability.kafka_topic)
            by_schema[topic.schema] = self.ring.topic(
                name, stream_name, self._source, topic.durability, topic.schema
            )
        return by_schema[topic.schema]

    def close_topic(self, topic: KeptTopic) -> None:
        """Forget a topic whose writers have left. The ring still has its messages."""
        name = topic.template.name
        by_schema = self._topics.get(name, {})
        by_schema.pop(topic.template.schema, None)
        if not by_schema:
            self._topics.pop(name, None)

    def keep(self, topic: KeptTopic, envelope: Envelope) -> bool:
        """Write a message to the ring, or count it as dropped. Return False if it has to wait."""
        name = topic.template.name
        key = envelope.key
        if topic.template.durability.kafka_topic:
            _, key = split_key(key)
        if (writer := latched_writer(name, key, envelope.headers or {})) is not None:
            topic = topic.of_latched(writer)
        try:
            self.ring.write(topic, envelope)
        except BufferFullError:
            return False
        except LocalProtocolError as error:
            reason = "too_large" if isinstance(error, MessageTooLargeError) else "invalid"
            self._report.lose(name, reason, f"dropping messages of {name!r}: {error}")
        else:
            self._report.events["in", "kept"] += 1
        return True

    def checks(self, name: str, schema: Schema | None) -> tuple[TriggerCheck, ...]:
        """Return a topic's trigger checks for `watch`. There are none unless it can trigger."""
        rules = self._state.rules
        return tuple(each.check_for(name, schema) for each in rules if each.pattern.matches(name))

    def watch(
        self, checks: Sequence[TriggerCheck], data: bytes, headers: Mapping[str, bytes]
    ) -> list[AcceptedTrigger]:
        """Open a window if this message fires a trigger. Return the triggers that were accepted."""
        publisher = publisher_of(headers)
        state = self._state
        now_ns = state.now_ns()
        accepted = []
        for check in checks:
            if isinstance(check, Undefined) and (identity := headers.get(TYPE_HASH_HEADER)):
                if state.waiting.add(identity.decode(), check, publisher, data, now_ns):
                    self._set_timer()
            elif firings := check(publisher, data, now_ns):
                accepted += self._fire(firings, now_ns)
        for rule in state.held:
            if rule.due_ns < self._timer_due_ns:
                self._set_timer()
        return accepted

    def evaluate_waiting(self, identity: str, schema: Schema) -> None:
        """Evaluate the messages that have awaited the definition with this type hash or ticket."""
        self._fire(self._state.waiting.evaluate(identity, schema), self._state.now_ns())
        self._advance()

    def _set_timer(self) -> None:
        state = self._state
        due_ns = min([state.waiting.due_ns, *(each.due_ns for each in state.held)])
        if due_ns < self._timer_due_ns:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_due_ns = due_ns
            delay_s = max(TIMER_MIN_S, (due_ns - state.now_ns()) / NS_PER_S)
            self._timer = self._loop.call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer_due_ns = math.inf
        self._advance()

    def _advance(self) -> None:
        """Fire the conditions that have held for long enough."""
        state = self._state
        now_ns = state.now_ns()
        state.waiting.advance(now_ns)
        self._fire([each for rule in state.held for each in rule.advance(now_ns)], now_ns)
        self._set_timer()

    def _fire(self, firings: Sequence[Firing], now_ns: int) -> list[AcceptedTrigger]:
        """Request or refuse the windows of firings, which may lie in the past."""
        now = self._now()
        accepted = []
        for firing, count in _joined(firings, self._before_ns + self._after_ns):
            age_ns = now_ns - firing.began_ns
            arrival = Moment(now.timeline, now.stamp - age_ns, now.running_ns - age_ns)
            end = now.stamp - (now_ns - firing.fired_ns) + self._after_ns
            if refusal := self._refusal(firing):
                self._report.events["in", "trigger_refused"] += count
                self._refuse(firing.trigger, refusal, arrival.stamp - self._before_ns, end)
                continue
            self._report.events["in", "trigger"] += count
            accepted.append(AcceptedTrigger(firing.trigger, arrival))
            self._request(accepted[-1], now, end, is_trigger=True)
            if (until_ns := now.running_ns + end - now.stamp) >= self._open_until_ns:
                self._last_accepted = accepted[-1]
                self._open_until_ns = until_ns
        return accepted

    def open_trigger(self) -> AcceptedTrigger | None:
        """Return the trigger that requests a kept message which arrives now, if there is one."""
        if self._last_accepted is not None and self._now().running_ns > self._open_until_ns:
            self._last_accepted = None
        return self._last_accepted

    def extend_window(self, accepted: AcceptedTrigger, *, is_trigger: bool) -> None:
        """Extend a trigger's window to include a message that leaves the backlog now.

        If that message is the trigger itself, the window also includes `--after`.
        """
        now = self._now()
        end = now.stamp + self._after_ns if is_trigger else now.stamp
        self._request(accepted, now, end, is_trigger=is_trigger)

    def _request(
        self, accepted: AcceptedTrigger, now: Moment, end: int, *, is_trigger: bool
    ) -> None:
        trigger, arrival = accepted
        timeline, stamp, _ = now
        start = arrival.stamp - self._before_ns
        if arrival.timeline != timeline:
            start = stamp - (now.running_ns - arrival.running_ns) - self._before_ns
        last = self._window
        if last is not None and last.start <= start and end <= last.end:
            return
        added_ns = sum(until - since for since, until in self._uncovered(start, end))
        self._refused = difference(self._refused, [(start, end)])
        if last is not None and last.start <= start <= last.end and stamp < last.end + LINGER_NS:
            last.end = max(last.end, end)
            self.ring.add_window(last, is_urgent=False)
        else:
            last = Window(new_id(), start, end, is_trigger=True, timeline=timeline)
            if self._window is None or end >= self._window.end:
                self._window = last
            self.ring.add_window(last, is_urgent=is_trigger)
        self._state.shares.add(trigger, last.id, added_ns)

    def _refuse(self, trigger: Trigger, refusal: str, start: int, end: int) -> None:
        self._report.warn(
            f"ignoring triggers of {trigger.rule} that fire too often, because "
            f"{refusal}; `orderwire fleet fetch` can still get their windows from the ring"
        )
        self._refused = union([*self._refused, *self._uncovered(start, end)])

    def _now(self) -> Moment:
        """Read the ring's clocks. After a clock step, earlier stamps are no longer comparable."""
        now = self.ring.now()
        if now.timeline != self._refused_timeline:
            self._report_refused(until=None)
            self._refused_timeline = now.timeline
            self._window = None
        return now

    def _uncovered(self, start: int, end: int) -> list[Interval]:
        """Return the parts of a time that the last window lacks."""
        last = self._window
        return difference([(start, end)], [] if last is None else [(last.start, last.end)])

    def _refusal(self, firing: Firing) -> str:
        if storm := self._state.storms.refusal(firing, firing.fired_ns):
            return storm
        if self._state.shares.is_exhausted(firing.trigger, self.ring.load):
            return "their share of the ring waits for its upload"
        if len(self.ring.unfinished) >= 2 * WINDOWS_MAX:  # each restart renews the shares
            return "too many windows wait for their upload"
        return ""

    def _follow_ring(self, is_closing: bool) -> None:
        if is_closing:
            self._timer_due_ns = -math.inf
            if self._timer is not None:
                self._timer.cancel()
            self._state.waiting.close()
        self._state.shares.keep_only(self.ring.unfinished)
        self._report_refused(None if is_closing else self.ring.now().stamp - self._before_ns)

    def _report_refused(self, until: int | None) -> None:
        """Report as lost the times that refused triggers asked for, up to `until` if it is set."""
        if not self._refused:
            return
        later = [] if until is None else difference(self._refused, [(self._refused[0][0], until)])
        by_ns = offset_ns(self._refused_timeline)
        for start, end in difference(self._refused, later):
            for pattern in self.ring.patterns:
                self.ring.report(
                    Drop(pattern, TRIGGER_STORM, start + by_ns, end + by_ns, count=None)
                )
        self._refused = later

    def _count_loss(self, loss: Drop) -> None:
        if loss.reason == TRIGGER_STORM:
            return
        text = f"kept messages of {loss.topic!r} are lost: {loss.reason}"
        if loss.reason == OVERWRITTEN:
            text = f"requested messages of {loss.topic!r} were overwritten; raise --keep-mib"
        if loss.count is None:
            self._report.gap(text, reason=None)
        else:
            self._report.drop("in", loss.reason, text, loss.count, is_in_status=True)


def _joined(firings: Sequence[Firing], window_ns: int) -> list[tuple[Firing, int]]:
    """Join each trigger's firings whose windows overlap, and count them.

    A window that has ended cannot grow, so each past firing would take one of its own.
    """
    joined: list[tuple[Firing, int]] = []
    for firing in sorted(firings, key=lambda each: (each.trigger, each.began_ns)):
        last, count = joined[-1] if joined else (firing, 0)
        if (
            count
            and last.trigger == firing.trigger
            and firing.began_ns <= last.fired_ns + window_ns
        ):
            joined[-1] = last._replace(fired_ns=firing.fired_ns), count + 1
        else:
            joined.append((firing, 1))
    return sorted(joined, key=lambda each: each[0].began_ns)


def _stream_name(name: str, topic: Topic, kafka_topic: str | None) -> str:
    """Return the name of the stream that uploads a kept topic.

    In a shared Kafka topic, it has a pattern that shows the topic, unless that is too long.
    """
    if kafka_topic is None:
        return name
    schema_name = None if topic.schema is None else topic.schema.name
    try:
        return shared_name(f"{name}/**", kafka_topic, schema_name)
    except LocalProtocolError:
        return shared_name(topic.name, kafka_topic, schema_name)
