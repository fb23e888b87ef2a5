"""Sends control messages, in batches when many are due at once."""

import asyncio
from collections.abc import Callable

import msgspec

from orderwire.base import ProcessId
from orderwire.messaging.control import ControlBatch, encode

IMMEDIATE_MAX = 4
"""Messages per member and loop iteration that are sent at once, ahead of any data written next."""
BATCH_BYTES_MAX = 64 << 10


class _Queue(msgspec.Struct):
    count: int = 0
    size: int = 0
    messages: list[bytes] = []


class MemberOutbox:
    """Keeps the order of the messages to each member."""

    def __init__(self, send: Callable[[ProcessId, bytes], None]) -> None:
        self._send = send
        self._queues: dict[ProcessId, _Queue] = {}
        self._loop = asyncio.get_running_loop()

    def send(self, member: ProcessId, data: bytes) -> None:
        """Send an encoded message, at the latest in the next iteration of the event loop."""
        if (queue := self._queues.get(member)) is None:
            if not self._queues:
                self._loop.call_soon(self.flush)
            queue = self._queues[member] = _Queue()
        queue.count += 1
        if queue.count <= IMMEDIATE_MAX:
            self._send(member, data)
            return
        if queue.size + len(data) > BATCH_BYTES_MAX:
            self._send_batch(member, queue)
        queue.messages.append(data)
        queue.size += len(data)

    def discard(self, member: ProcessId) -> None:
        """Drop what is queued for a connection that has ended."""
        self._queues.pop(member, None)

    def flush(self) -> None:
        """Send everything that is queued."""
        queues, self._queues = self._queues, {}
        for member, queue in queues.items():
            self._send_batch(member, queue)

    def _send_batch(self, member: ProcessId, queue: _Queue) -> None:
        if queue.messages:
            batch, queue.messages, queue.size = ControlBatch(queue.messages), [], 0
            self._send(member, encode(batch))
