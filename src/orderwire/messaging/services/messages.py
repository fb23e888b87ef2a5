"""The header of requests and replies, and their sending with backpressure."""

import asyncio
import struct
from collections import deque
from collections.abc import Callable
from enum import IntEnum
from functools import lru_cache
from typing import NamedTuple, Protocol

from orderwire.base import BufferFullError, OrderwireError, ProcessId
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.topic_domain import TopicDomain
from orderwire.messaging.writer import RETRY_PAUSE_S
from orderwire.records.samples import Envelope, encode_headers

META = struct.Struct("<BHQQd")
_OUTLETS_MAX = 1_024


class CallKind(IntEnum):
    """What a message is. After the last three, the handler has not run."""

    REQUEST = 0
    REPLY = 1
    ERROR = 2
    CLOSED = 3
    OVERLOADED = 4
    EXPIRED = 5


class Meta(NamedTuple):
    """The fields of `META`."""

    kind: int
    sender: ProcessId
    request: int
    responder: int
    timeout_s: float
    """Counted from the request's timestamp."""


class CallMessage(Protocol):
    """A request or a reply."""

    member: ProcessId
    name: str

    def envelope(self) -> Envelope | None:
        """Return what to send now, or None if it is no longer wanted."""

    def left(self, error: OrderwireError | None) -> None:
        """The message has been sent or dropped, or has failed with this error."""


class Courier:
    """Sends messages at once. Those for a member with a full buffer wait in one queue."""

    def __init__(self, me: ProcessId, domain: TopicDomain) -> None:
        self._me = me
        self._domain = domain
        assert domain.coalescer is not None
        self._bursts = domain.coalescer
        self._loop = asyncio.get_running_loop()
        self._queues: dict[ProcessId, tuple[deque[CallMessage], asyncio.Task[None]]] = {}
        self._outlet: Callable[[ProcessId, str], Outlet] = lru_cache(_OUTLETS_MAX)(self._new_outlet)

    def send(self, message: CallMessage) -> None:
        """Send or queue a message. It is dropped if its member is not connected."""
        if (waiting := self._queues.get(message.member)) is not None:
            waiting[0].append(message)
        elif not self._write(message):
            queue = deque((message,))
            self._queues[message.member] = queue, self._loop.create_task(self._drain(queue))

    def reset(self, member: ProcessId | None) -> None:
        """Drop the queued messages of one member, or of all."""
        for each in list(self._queues) if member is None else (member,):
            if (waiting := self._queues.pop(each, None)) is not None:
                waiting[1].cancel()
                for message in waiting[0]:
                    message.left(None)

    def _new_outlet(self, member: ProcessId, name: str) -> Outlet:
        outlet = Outlet(0, name, self._domain.key, me=self._me)
        outlet.slow_member = "block"
        outlet.expect(member)
        return outlet

    def _write(self, message: CallMessage) -> bool:
        """Return false if the message must wait."""
        envelope, failure = message.envelope(), None
        if envelope is not None and self._domain.matching.is_known(message.member):
            outlet = self._outlet(message.member, message.name)
            headers = encode_headers(envelope.headers) if envelope.headers else None
            try:
                self._bursts.write(
                    outlet, envelope.data, envelope.key, headers, envelope.meta, None
                )
            except BufferFullError:
                return False
            except OrderwireError as error:
                failure = error
        message.left(failure)
        return True

    async def _drain(self, queue: deque[CallMessage]) -> None:
        member = queue[0].member
        while queue:
            await asyncio.sleep(RETRY_PAUSE_S)
            try:
                await self._domain.drain(self._outlet(member, queue[0].name))
            except OrderwireError as error:
                queue.popleft().left(error)
            while queue and self._write(queue[0]):
                queue.popleft()
        del self._queues[member]
