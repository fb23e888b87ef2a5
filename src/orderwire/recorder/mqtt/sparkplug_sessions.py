"""Assigns the messages of a Sparkplug node to its sessions, in whatever order they arrive.

A session starts with an NBIRTH, and only that message names it. A clustered server may deliver a
session's first messages before its NBIRTH, and its last ones after the next. A message therefore
joins the session in which it leaves the smallest gap, unless its timestamp rules that one out.
An NBIRTH takes back the recent messages that may have overtaken it, and assigns them again.
"""

import math
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from orderwire.records.sparkplug import CLOCK_STEP_MS, MODULUS, NEAR, REORDER_S, SparkplugOrder

REORDERED_MAX = 16 * MODULUS
"""How many later messages may overtake one."""
SESSIONS_MAX = 8
"""The newest sessions, among which a message is assigned."""


class NumberedMessage(NamedTuple):
    """A message with a `seq`."""

    kind: str
    number: int
    sent_ms: int
    """On the node's clock; 0 if unknown."""
    arrived_s: float
    previous_s: float
    """When the node's previous message arrived."""


class _Step(NamedTuple):
    """How a message changed its session."""

    message: NumberedMessage
    high: int | None
    newest_ms: int
    """The session's values before the message."""
    filled: tuple[int, NumberedMessage] | None


def _is_later(sent_ms: int, other_ms: int) -> bool:
    """Return whether `sent_ms` is later than `other_ms`, for two messages that arrived together."""
    return other_ms > 0 and 0 < sent_ms - other_ms <= CLOCK_STEP_MS


@dataclass(slots=True)
class SparkplugSession:
    """The messages from one NBIRTH to the next. Positions are `seq` without its wrap-around."""

    high: int | None = None
    born_ms: int = 0
    newest_ms: int = 0
    starts_at_zero: bool = True
    """False if its NBIRTH had another number. The node's next one may then have any."""
    closes_s: float = math.inf
    ended_ms: int | None = None
    """If none of its messages came before the next NBIRTH, the time of that birth."""
    joined_s: float = -math.inf
    """When its first message arrived, if that was not its NBIRTH."""
    awaited: dict[int, NumberedMessage] = field(default_factory=dict)
    """The skipped positions, each with the message that skipped it."""
    steps: deque[_Step] = field(default_factory=lambda: deque(maxlen=REORDERED_MAX))
    lost: list[NumberedMessage] = field(default_factory=list)
    """For each loss that is not reported yet, the message that skipped it."""

    def gap_before(self, message: NumberedMessage) -> int | None:
        """Return how many numbers a message skips; None if it fills a gap or is a repetition."""
        if self.high is None:
            return 0
        skipped = (message.number - self.high - 1) % MODULUS
        if skipped == MODULUS - 1 or self._gap_for(message) is not None:
            return None
        if skipped >= MODULUS // 2 and _is_later(self.newest_ms, message.sent_ms):
            return None
        precedes_first = skipped >= MODULUS - NEAR and message.arrived_s < self.joined_s + REORDER_S
        return None if precedes_first else skipped

    def _gap_for(self, message: NumberedMessage) -> int | None:
        """Return the awaited position that a message fills, if any."""
        if self.high is None or not self.awaited:
            return None
        behind = (self.high - message.number) % MODULUS
        if behind < MODULUS - 1 and self.high - behind == next(iter(self.awaited)):
            return self.high - behind  # it continues from before a jump
        if _is_later(self.newest_ms, message.sent_ms):
            depth = REORDERED_MAX
        else:
            depth = MODULUS // 2 + 1
        positions = range(self.high - behind, self.high - depth, -MODULUS)
        return next((each for each in positions if each in self.awaited), None)

    def cost(self, message: NumberedMessage) -> int:
        """Return how unlikely it is that a message belongs here, as a number of lost messages."""
        gap = 0 if self._gap_for(message) is not None else self.gap_before(message)
        if gap is None or self.high is None:
            gap = NEAR
        # Some nodes send buffered data with its own time, so an early time is not conclusive.
        return gap + NEAR if _is_later(self.born_ms, message.sent_ms) else gap

    def add(self, message: NumberedMessage) -> SparkplugOrder | None:
        """Take a message, and return its `SparkplugOrder` unless it is the next one."""
        while self.steps and self.steps[0].message.arrived_s + REORDER_S <= message.arrived_s:
            self.steps.popleft()
        skipped = self.gap_before(message)
        position = self._gap_for(message)
        filled = None if position is None else (position, self.awaited.pop(position))
        self.steps.append(_Step(message, self.high, self.newest_ms, filled))
        if skipped is None:
            return SparkplugOrder.LATE if filled else SparkplugOrder.EARLY
        self.newest_ms = message.sent_ms
        if self.high is None:
            self.high = message.number
            self.joined_s = message.arrived_s
            return SparkplugOrder.EARLY
        self.high += skipped + 1
        if skipped:
            self.awaited |= dict.fromkeys(range(self.high - skipped, self.high), message)
            for each in list(islice(self.awaited, max(0, len(self.awaited) - REORDERED_MAX))):
                self.lost.append(self.awaited.pop(each))
        is_doubtful = self.awaited or message.arrived_s < self.joined_s + REORDER_S
        return SparkplugOrder.EARLY if is_doubtful else None

    def take_back(self, birth: NumberedMessage) -> list[NumberedMessage]:
        """Undo the recent messages from the first one that may have overtaken a birth."""
        taken = []
        first = next((at for at, s in enumerate(self.steps) if _may_follow(s, birth)), math.inf)
        while len(self.steps) > first:
            message, high, self.newest_ms, filled = self.steps.pop()
            if filled:
                self.awaited[filled[0]] = filled[1]
            if high is not None and self.high is not None:
                for position in range(high + 1, self.high):
                    self.awaited.pop(position, None)
            else:
                self.joined_s = -math.inf
            self.high = high
            taken.append(message)
        return taken[::-1]

    def expire(self, now_s: float) -> list[NumberedMessage]:
        """Return, for each message that is certainly lost, the one that skipped it."""
        due = {at: by for at, by in self.awaited.items() if by.arrived_s + REORDER_S <= now_s}
        # If a jump includes the number of an NBIRTH, the numbers before it may never have existed.
        births = {id(by): at for at, by in due.items() if self._may_be_birth(at)}
        lost = self.lost
        self.lost = []
        for position, by in due.items():
            del self.awaited[position]
            if position >= births.get(id(by), position):
                lost.append(by)
        return lost

    def _may_be_birth(self, position: int) -> bool:
        return position % MODULUS == 0 or not self.starts_at_zero


def _may_follow(step: _Step, birth: NumberedMessage) -> bool:
    message = step.message
    is_next = step.high is not None and message.number == (step.high + 1) % MODULUS
    is_recent = message.arrived_s + REORDER_S > birth.arrived_s
    return is_recent and (not is_next or _is_later(message.sent_ms, birth.sent_ms))


class EdgeNode:
    """The current session of an edge node, and those that may still get messages."""

    def __init__(self, last: int | None = None) -> None:
        self.sessions = [SparkplugSession(last)]

    @property
    def last(self) -> int | None:
        """The highest `seq` of the current session."""
        high = self.sessions[-1].high
        return None if high is None else high % MODULUS

    @property
    def is_settled(self) -> bool:
        """Whether `expire` has nothing to do."""
        first, *later = self.sessions
        return not (later or first.awaited or first.lost)

    def has_wrapped(self, number: int | None, sent_ms: int) -> bool:
        """Return whether a later message has the last `seq` again, so that it is no repetition."""
        newest_ms = self.sessions[-1].newest_ms
        return self.is_settled and number == self.last and 0 < newest_ms < sent_ms

    @property
    def fewest_lost_in_wrap(self) -> int:
        """The fewest messages that are lost if `has_wrapped`.

        A new session may have reached the same number.
        """
        if not self.sessions[-1].starts_at_zero:
            return 1
        return self.last or MODULUS - 1

    def forget(self) -> None:
        """Accept any number as the next one."""
        if self.last is not None:
            self.sessions[-1].closes_s = -math.inf
            self.sessions.append(SparkplugSession())

    def add(self, message: NumberedMessage) -> tuple[SparkplugOrder | None, int]:
        """Add a message to its session. Return its `SparkplugOrder` and how many numbers it skips.

        The `SparkplugOrder` is `None` if it is the next message.
        """
        if message.kind == "NBIRTH":
            return self._start(message), 0
        session = self._session_of(message)
        skipped = session.gap_before(message)
        order = session.add(message)
        return order if session is self.sessions[-1] else SparkplugOrder.OLD, skipped or 0

    def _start(self, birth: NumberedMessage) -> SparkplugOrder | None:
        earlier = self.sessions[-1]
        taken = earlier.take_back(birth)
        earlier.closes_s = birth.arrived_s + REORDER_S
        session = SparkplugSession(birth.number, birth.sent_ms, birth.sent_ms, birth.number == 0)
        self.sessions.append(session)
        for message in taken:
            self._session_of(message).add(message)
        if earlier.high is None:
            earlier.ended_ms = birth.sent_ms
        return SparkplugOrder.LATE if session.steps else None

    def _session_of(self, message: NumberedMessage) -> SparkplugSession:
        if len(self.sessions) == 1:
            return self.sessions[0]
        return min(self._candidates(message), key=lambda session: session.cost(message))

    def _candidates(self, message: NumberedMessage) -> Iterator[SparkplugSession]:
        """Yield the open sessions, newest first, down to one that was born before the message."""
        for session in reversed(self.sessions[-SESSIONS_MAX:]):
            if session.closes_s <= message.arrived_s:
                return
            if session.ended_ms is None or _is_later(session.ended_ms, message.sent_ms):
                yield session
            if _is_later(message.sent_ms, session.born_ms):
                return

    def expire(self, now_s: float) -> list[NumberedMessage]:
        """Like `SparkplugSession.expire`, for all sessions."""
        lost = [by for session in self.sessions for by in session.expire(now_s)]
        *earlier, current = self.sessions
        self.sessions = [*(s for s in earlier if s.closes_s > now_s or s.awaited), current]
        return lost
