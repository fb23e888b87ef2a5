"""What a bridge does with the messages of a topic that the log refuses.

Without a spool, a refused message can only stay unacknowledged at its source. That loses nothing at
first, but fills an MQTT server's in-flight window and so stops all topics. The bridge therefore
drops a refused topic's messages, unless the failure seems to affect every topic, as a wrong login
does. A retry writes a message again, so live readers may receive it twice.
"""

import time
from collections import deque
from collections.abc import Sequence
from typing import Any, TypeAlias

from orderwire.base import PersistenceError
from orderwire.base.backoff import Backoff
from orderwire.spool.failures import AppendDeniedError, LoginRejectedError

Write: TypeAlias = tuple[bytes, Any, Any]
"""Payload, key and headers."""

RETRY_MIN_S = 0.5
RETRY_MAX_S = 30.0
HELD_MESSAGES_MAX = 10
"""More unacknowledged messages could fill an MQTT server's in-flight window."""
HELD_BYTES_MAX = 64 << 20
_OVERHEAD_BYTES = 1_024


class TopicRefusal:
    """The state of a topic from a failed append until its next successful one.

    Its messages are held and retried once. After that they are held only while this delays no
    other topic, and otherwise dropped until `retry_at`.
    """

    def __init__(self) -> None:
        self.held: deque[Write] = deque()
        """The messages for the next attempt, in their original order."""
        self.retry_at = 0.0
        """The `time.monotonic()` of the next attempt. The first retry is immediate."""
        self._kind: type[PersistenceError] = PersistenceError
        self._held_bytes = self._failures = self._dropped = 0
        self._backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S)

    def fail(self, error: PersistenceError, unlogged: Sequence[Write]) -> None:
        """Record a failed append, and hold its messages ahead of the others."""
        pause_s = self._backoff.next() if self._failures else 0.0
        self._kind = type(error)
        self.retry_at = time.monotonic() + pause_s
        self._failures += 1
        self.held.extendleft(reversed(unlogged))
        self._held_bytes = sum(len(each[0]) + _OVERHEAD_BYTES for each in self.held)

    def hold(self, write: Write) -> bool:
        """Keep a message for the next attempt; return whether there was space."""
        if self._held_bytes >= HELD_BYTES_MAX:
            return False
        self.held.append(write)
        self._held_bytes += len(write[0]) + _OVERHEAD_BYTES
        return True

    def delays_others(self, log_accepts: bool) -> bool:
        """Return whether the held messages delay other topics, and must therefore be dropped.

        `log_accepts`: the log has accepted any topic.
        """
        # Wrong credentials affect every topic, so dropping would only empty the source's queue.
        if self._failures < 2 or self._kind is LoginRejectedError:
            return False
        if log_accepts:
            return True
        denied = self._kind is AppendDeniedError
        return not denied and len(self.held) + self._dropped >= HELD_MESSAGES_MAX

    def drop(self) -> None:
        """Discard the held messages."""
        self._dropped += len(self.held)
        self.held.clear()
