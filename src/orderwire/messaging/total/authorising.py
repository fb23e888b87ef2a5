"""Keeps a stream's samples out of the total order until the log is known to accept them.

The group logs every sample that it delivers, with another login than the writer's if need be. So a
refusal after delivery would be too late. A sender's messages keep their order, so its later ones
wait too.
"""

from collections.abc import Callable, Container, Coroutine
from typing import Any, NamedTuple, Protocol

from orderwire.spool.stream import Stream


class Samples(NamedTuple):
    """The persistent samples in one message."""

    stream: Stream
    sequences: range


class SendBuffer(Protocol):
    """The part of a group that can keep messages back."""

    def hold_from(self, number: int | None) -> None:
        """Keep the queued messages from this number on, or with None send them all."""

    def withdraw(self, numbers: Container[int]) -> None:
        """Send these held messages to no member."""


class Authorising:
    """The held messages of one membership. `spawn` starts a task that ends with it."""

    def __init__(self, spawn: Callable[[Coroutine[Any, Any, None]], None]) -> None:
        self._spawn = spawn
        self._held: dict[Stream, list[tuple[range, range]]] = {}
        """The message numbers and the sequence numbers of each message."""

    def holds(self, stream: Stream | None) -> bool:
        """Return whether a stream's next message must be passed to `add`."""
        if stream is None:
            return False
        is_accepted = stream.prepared.is_set() and not (stream.failure or stream.ending)
        return stream in self._held or not is_accepted

    def add(self, group: SendBuffer, samples: Samples, numbers: range) -> None:
        """Hold a message that has just been queued, if its stream is not known to be accepted."""
        stream = samples.stream
        if not self.holds(stream):
            return
        if not self._held:
            group.hold_from(numbers.start)
        if stream not in self._held:
            self._spawn(self._decide(group, stream))
        self._held.setdefault(stream, []).append((numbers, samples.sequences))

    async def _decide(self, group: SendBuffer, stream: Stream) -> None:
        await stream.prepared.wait()
        refused: set[int] = set()
        for numbers, sequences in self._held.pop(stream):
            if stream.failure:
                refused.update(numbers)
            elif stream.ending is not None and sequences[-1] > stream.ending[0]:
                refused.update(numbers)
                stream.end_after(sequences.start - 1, stream.ending[1])
        if refused:
            group.withdraw(refused)
        group.hold_from(min((each[0][0].start for each in self._held.values()), default=None))
