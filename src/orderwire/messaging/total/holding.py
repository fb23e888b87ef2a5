"""Makes the writers of a full reader's topics wait, and no others.

A member that stopped taking messages from its group would block every later message of their
senders, and would no longer greet new members. So it keeps taking them, and a full reader's queue
exceeds its limit. At `EXCESS_BYTES`, the member tells the others to refuse writes to that reader's
topics. What they have already accepted still arrives.

At `EXCESS_BYTES_MAX`, the member does stop taking messages, and ST's flow control makes their
senders wait.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Annotated

import msgspec

from orderwire.base import (
    BufferFullError,
    LocalProtocolError,
    ProcessId,
    RemoteProtocolError,
    parsed,
)
from orderwire.base.names import NAME_BYTES_MAX
from orderwire.base.patterns import Pattern
from orderwire.messaging.reader import Reader
from orderwire.messaging.samples import Sample

_LOG = logging.getLogger(__name__)

FULL_READERS = b"\x0b*full"
"""The header of a list of `FullReader`s, which is that of an invalid topic name."""

EXCESS_BYTES = 16 << 20
EXCESS_BYTES_MAX = 256 << 20
SAMPLE_BYTES = 256
"""The memory of a queued sample besides its payload, approximately."""
CHECK_S = 0.01
STALLED_S = 2.0
"""A reader that stays full for this long is named in a warning."""
WARNING_INTERVAL_S = 60.0


class FullReader(msgspec.Struct, frozen=True, array_like=True):
    """A member's report of a full reader."""

    pattern: Annotated[str, msgspec.Meta(max_length=NAME_BYTES_MAX)]
    reads_own: bool
    holds: bool
    """Whether its writers must wait."""
    is_stalled: bool


_decoder = msgspec.msgpack.Decoder(list[FullReader])


@dataclass
class _Excess:
    since_s: float
    size: int = 0


class FullReaders:
    """Reports this member's full readers.

    `send(payload, members)` writes to the group, and returns the members that it could write to.
    """

    def __init__(self, send: Callable[[bytes, set[ProcessId]], Iterable[ProcessId]]) -> None:
        self.must_pause = False
        """Whether the member must stop taking messages."""
        self._send = send
        self._full: dict[Reader, _Excess] = {}
        self._reported: dict[ProcessId, list[FullReader]] = {}
        """The last report to each member."""
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None

    def add_member(self, member: ProcessId) -> None:
        """Take a member's first greeting."""
        self._reported[member] = []

    def keep(self, members: Collection[ProcessId]) -> None:
        """Forget every member that is not in `members`."""
        self._reported = {each: last for each, last in self._reported.items() if each in members}

    def filled(self, reader: Reader, samples: Sequence[Sample]) -> None:
        """Account for samples that have left a reader full."""
        excess = self._full.get(reader)
        if excess is None:
            excess = self._full[reader] = _Excess(self._loop.time())
        excess.size += sum([len(each.data) + SAMPLE_BYTES for each in samples])
        self.must_pause |= excess.size >= EXCESS_BYTES_MAX
        if self._timer is None:
            self._timer = self._loop.call_later(CHECK_S, self._check)

    def _check(self) -> None:
        self._full = {key: each for key, each in self._full.items() if key.holds and not key.closed}
        self._timer = self._loop.call_later(CHECK_S, self._check) if self._full else None
        self.must_pause = any(each.size >= EXCESS_BYTES_MAX for each in self._full.values())
        report = []
        for reader, excess in self._full.items():
            holds = excess.size >= EXCESS_BYTES
            is_stalled = self._loop.time() - excess.since_s >= STALLED_S
            if holds or is_stalled:
                report.append(FullReader(reader.pattern.text, reader._own, holds, is_stalled))
        if outdated := {each for each, last in self._reported.items() if last != report}:
            for member in self._send(FULL_READERS + msgspec.msgpack.encode(report), outdated):
                self._reported[member] = report


@dataclass(frozen=True)
class _Holder:
    name: str
    patterns: list[Pattern]
    may_read: Callable[[str], bool]


class HeldTopics:
    """The topics that this member must not write to, according to the members' reports."""

    def __init__(self, group: str) -> None:
        self.holders: dict[ProcessId, _Holder] = {}
        self._group = group
        self._warned_s: dict[ProcessId, float] = {}
        self._changed = asyncio.Event()

    def receive(
        self,
        member: ProcessId,
        name: str,
        payload: bytes,
        may_read: Callable[[str], bool],
        *,
        own: bool,
    ) -> None:
        """Take a member's report, which replaces its last one. Raises RemoteProtocolError."""
        report = parsed(_decoder.decode, payload[len(FULL_READERS) :], "list of full readers")
        holding = [each for each in report if each.holds and (each.reads_own or not own)]
        try:
            patterns = [Pattern(each.pattern) for each in holding]
        except LocalProtocolError as error:
            raise RemoteProtocolError(str(error)) from None
        if patterns:
            self.holders[member] = _Holder(name, patterns, may_read)
        else:
            self.holders.pop(member, None)
        self._changed.set()
        now_s = asyncio.get_running_loop().time()
        last_s = self._warned_s.get(member)
        stalled = [repr(each.pattern) for each in report if each.is_stalled]
        if stalled and (last_s is None or now_s - last_s >= WARNING_INTERVAL_S):
            self._warned_s[member] = now_s
            _LOG.warning(
                "member %r of group %r has a full reader of %s, which makes the writers of its "
                "topics wait; read or close it, or give it overflow=Overflow.DROP_OLDEST",
                *(name, self._group, ", ".join(stalled)),
            )

    def keep(self, members: Collection[ProcessId]) -> None:
        """Forget every member that is not in `members`."""
        self.holders = {key: each for key, each in self.holders.items() if key in members}
        self._warned_s = {key: each for key, each in self._warned_s.items() if key in members}
        self._changed.set()

    def _names(self, topic: str) -> tuple[str, ...]:
        return tuple(
            holder.name
            for holder in self.holders.values()
            if any(each.matches(topic) for each in holder.patterns) and holder.may_read(topic)
        )

    def require_free(self, topic: str) -> None:
        """Raise BufferFullError if a reader of this topic is full."""
        if names := self._names(topic):
            error = BufferFullError(
                f"a reader of topic {topic!r} is full at {', '.join(names)}; await writer.drain() "
                "and retry"
            )
            error.members = names
            raise error

    async def wait_free(self, topic: str) -> bool:
        """Wait until `require_free` passes; return whether that took any waiting."""
        waited = False
        while self._names(topic):
            waited = True
            self._changed.clear()
            await self._changed.wait()
        return waited
