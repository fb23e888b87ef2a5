"""Keeps copies of the messages that a condition cannot evaluate before their definition arrives."""

import math
from collections import Counter, deque
from typing import NamedTuple

from orderwire.base import NS_PER_S
from orderwire.recorder.report import Report
from orderwire.recorder.triggers.rules import Firing, TriggerCheck, Undefined
from orderwire.records.schemas import Schema

BYTES_MAX = 32 << 20
"""Beyond this, the type with the most bytes loses its oldest messages."""
TYPES_MAX = 1_024
PATIENCE_NS = 20 * NS_PER_S
"""A condition is reported as unusable once a message has waited this long. It keeps waiting."""
_MESSAGE_BYTES = 256
"""Charged per message, so that the limit also bounds the memory of many small ones."""


class _Message(NamedTuple):
    check: Undefined
    publisher: bytes
    payload: bytes
    arrival_ns: int


class WaitingMessages:
    """The messages by the type hash or ticket of the definition that they await."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._messages: dict[str, deque[_Message]] = {}
        self._bytes: Counter[str] = Counter()
        self._total_bytes = 0
        self._due_ns: dict[tuple[str, Undefined], float] = {}
        """When each check is reported, or infinity once it has been."""

    @property
    def due_ns(self) -> float:
        """When `advance` next has work."""
        return min(self._due_ns.values(), default=math.inf)

    def add(
        self, identity: str, check: Undefined, publisher: bytes, payload: bytes, now_ns: int
    ) -> bool:
        """Keep a message. Return whether that has changed `due_ns`."""
        message = _Message(check, publisher, payload, now_ns)
        self._messages.setdefault(identity, deque()).append(message)
        self._count(identity, message, 1)
        is_new = (identity, check) not in self._due_ns
        if is_new:
            self._due_ns[identity, check] = now_ns + PATIENCE_NS
        while self._total_bytes > BYTES_MAX:
            self._drop_oldest(max(self._bytes, key=self._bytes.__getitem__))
        while len(self._due_ns) > TYPES_MAX:
            self._drop_all(next(iter(self._due_ns))[0])
        return is_new

    def advance(self, now_ns: int) -> None:
        """Report the conditions whose messages have waited for too long."""
        for (identity, check), due_ns in self._due_ns.items():
            if due_ns <= now_ns:
                self._due_ns[identity, check] = math.inf
                check.report()

    def evaluate(self, identity: str, schema: Schema) -> list[Firing]:
        """Evaluate the messages that have awaited this definition, each at its time of arrival."""
        checks: dict[Undefined, TriggerCheck] = {}
        firings: list[Firing] = []
        for check, publisher, payload, arrival_ns in self._take(identity):
            if check not in checks:
                checks[check] = check.rule.check_for(check.topic, schema)
            firings += checks[check](publisher, payload, arrival_ns)
        return firings

    def close(self) -> None:
        """Count the messages that still wait as unevaluated."""
        for identity in list(self._messages):
            self._drop_all(identity)

    def _drop_all(self, identity: str) -> None:
        for check, publisher, payload, _ in self._take(identity):
            check(publisher, payload)

    def _take(self, identity: str) -> deque[_Message]:
        self._total_bytes -= self._bytes.pop(identity, 0)
        self._due_ns = {key: due for key, due in self._due_ns.items() if key[0] != identity}
        return self._messages.pop(identity, deque())

    def _drop_oldest(self, identity: str) -> None:
        message = self._messages[identity].popleft()
        self._count(identity, message, -1)
        self._report.events["in", "unevaluated"] += 1
        self._report.warn(
            f"{message.check.rule.name} ignores some messages, because too many wait for the "
            f"definition of {message.check.type_name}; give it with --types"
        )

    def _count(self, identity: str, message: _Message, sign: int) -> None:
        size = sign * (len(message.payload) + _MESSAGE_BYTES)
        self._bytes[identity] += size
        self._total_bytes += size
