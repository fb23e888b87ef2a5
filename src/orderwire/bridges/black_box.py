"""`--keep` and `--upload-on`: which messages go to the ring, and which windows are uploaded.

A trigger message is held until its window is on disk, so that a crash does not leave a logged alarm
without its window. `HOLD_S` bounds that delay. If the ring cannot take another window, or an alarm
is stuck, the trigger is refused: its message is still logged, and the status reports a
`trigger_storm`.
"""

import asyncio
import math
from typing import NamedTuple

from orderwire.bridges.report import Report
from orderwire.kernel import NS_PER_S, BufferFullError, LocalProtocolError, MessageTooLargeError
from orderwire.participant import Participant, Topic
from orderwire.participant.durability import Persistent
from orderwire.participant.envelopes import Envelope
from orderwire.participant.persistent.ring.ledger import Window, offset_ns
from orderwire.participant.persistent.ring.recorder import KeptTopic
from orderwire.participant.persistent.ring.windows import LINGER_NS, new_id
from orderwire.participant.topics import Patterns
from orderwire.persistence.names import shared_name
from orderwire.persistence.status.records import OVERWRITTEN, TRIGGER_STORM, Drop
from orderwire.schemas import Schema

TOPICS_MAX = 1_024
STORM_NS = 600 * NS_PER_S
"""Triggers whose windows have overlapped for this long are refused until they pause."""
HOLD_S = 1.0
"""How long a trigger message waits at most until its window is on disk."""
_NEEDED_BY_EVERY_WINDOW = ("tf_static", "robot_description")
"""ROS 2 publishes these once, so the ring would overwrite them. No wildcard keeps them."""


class Triggers(NamedTuple):
    """The options `--upload-on`, `--before` and `--after`. The patterns have the prefix."""

    patterns: tuple[str, ...]
    before_ns: int
    after_ns: int


class BlackBox:
    """Serves one participant of a bridge, which must have a ring."""

    def __init__(self, participant: Participant, triggers: Triggers, report: Report) -> None:
        ring = participant.ring()
        assert ring is not None
        self.ring, self._source, self._report = ring, participant.name, report
        self._kept, self.trigger_topics = Patterns(ring.patterns), Patterns(triggers.patterns)
        self._before_ns, self._after_ns = triggers.before_ns, triggers.after_ns
        self._topics: dict[tuple[str, Schema | None], KeptTopic] = {}
        self._loop = asyncio.get_running_loop()
        self._window: Window | None = None
        """That of the last trigger that was accepted."""
        self._opened_at = -math.inf
        self._series_began_ns = self._triggered_ns = -math.inf
        ring.on_loss = self._count_loss

    def kept_topic(self, name: str, topic: Topic) -> KeptTopic | None:
        """Return what `keep` needs, if `--keep` selects this name. `topic` would upload it."""
        is_exempt = name.rpartition("/")[2] in _NEEDED_BY_EVERY_WINDOW
        if name not in (self.ring.patterns if is_exempt else self._kept):
            return None
        if (name, topic.schema) not in self._topics:
            if len(self._topics) >= TOPICS_MAX:
                self._report.warn(f"--keep has matched {TOPICS_MAX} topics; uploading further ones")
                return None
            assert isinstance(topic.durability, Persistent)
            stream_name = _stream_name(name, topic, topic.durability.kafka_topic)
            self._topics[name, topic.schema] = self.ring.topic(
                name, stream_name, self._source, topic.durability, topic.schema
            )
        return self._topics[name, topic.schema]

    def keep(self, topic: KeptTopic, envelope: Envelope) -> bool:
        """Write a message to the ring, or count it as dropped. Return False if it has to wait."""
        try:
            self.ring.write(topic, envelope)
        except BufferFullError:
            return False
        except LocalProtocolError as error:
            name = topic.template.name
            reason = "too_large" if isinstance(error, MessageTooLargeError) else "invalid"
            self._report.lose(name, reason, f"dropping messages of {name!r}: {error}")
        else:
            self._report.events["in", "kept"] += 1
        return True

    @property
    def is_pinning(self) -> bool:
        """Whether messages wait, so that no stored trigger lacks its window after a power cut."""
        is_unstored = self.ring.checkpointed_at <= self._opened_at
        return is_unstored and self._loop.time() < self._opened_at + HOLD_S

    def trigger(self) -> None:
        """Request the window around the present time."""
        timeline, stamp, running_ns = self.ring.now()
        if running_ns > self._triggered_ns + self._before_ns + self._after_ns:
            self._series_began_ns = running_ns
        self._triggered_ns = running_ns
        start, end = stamp - self._before_ns, stamp + self._after_ns
        last = self._window if self._window and self._window.timeline == timeline else None
        if refusal := self._refusal(running_ns):
            self._report.events["in", "trigger_refused"] += 1
            self._report.warn(
                f"ignoring triggers, because {refusal}; `orderwire fleet fetch` can still get "
                "their windows from the ring"
            )
            start = start if last is None else max(start, last.end + 1)
            by_ns = offset_ns(timeline)
            for pattern in self.ring.patterns:
                self.ring.report(Drop(pattern, TRIGGER_STORM, start + by_ns, end + by_ns, None))
            return
        self._report.events["in", "trigger"] += 1
        if last is not None and start <= last.end and stamp < last.end + LINGER_NS:
            last.end = max(last.end, end)
            self.ring.add_window(last, is_urgent=False)
        else:
            self._window = Window(new_id(), start, end, is_trigger=True, timeline=timeline)
            self._opened_at = self._loop.time()
            self.ring.add_window(self._window, is_urgent=True)

    def _refusal(self, running_ns: int) -> str:
        if self.ring.is_mostly_pinned:
            return "most of the ring waits for its upload"
        if self.ring.is_busy:
            return "too many windows wait for their upload"
        if running_ns > self._series_began_ns + STORM_NS:
            return f"their windows have overlapped for {STORM_NS // NS_PER_S} s"
        return ""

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


def _stream_name(name: str, topic: Topic, kafka_topic: str | None) -> str:
    """In a shared Kafka topic, use a pattern that shows the topic, unless that is too long."""
    if kafka_topic is None:
        return name
    schema_name = None if topic.schema is None else topic.schema.name
    try:
        return shared_name(f"{name}/**", kafka_topic, schema_name)
    except LocalProtocolError:
        return shared_name(topic.name, kafka_topic, schema_name)
