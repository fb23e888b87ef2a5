"""Batches numbered PDUs into datagrams, optionally repeating the previous datagram's PDUs.

A receiver drops duplicates by number, so they cost only bandwidth. When a datagram is lost and the
next one repeats its PDUs, the receiver need not wait for the transport's repair.
"""

import asyncio
from collections.abc import Callable

from orderwire.base import NS_PER_S

BATCH_PDUS_MAX = 4_096


class PduBatch:
    """Collects PDUs and makes datagrams of them.

    `head(first)` returns the header of a datagram whose first PDU has that number; `send(data)`
    sends one. Each is at most `bytes_max` long, unless one PDU alone is longer. With `repeats`,
    PDUs are repeated while `is_lossy()`. At other times a backlog may fill `burst_bytes()` instead.
    """

    def __init__(
        self,
        head: Callable[[int], bytes],
        send: Callable[[bytes], None],
        *,
        head_bytes: int,
        bytes_max: int,
        repeats: bool,
        is_lossy: Callable[[], bool] = lambda: True,
        burst_bytes: Callable[[], int] = lambda: 0,
    ) -> None:
        self._is_lossy = is_lossy
        self._burst_bytes = burst_bytes
        self._head_bytes = head_bytes
        self._head = head
        self._send = send
        self._capacity_bytes = bytes_max - head_bytes
        self._repeats = repeats
        self._limit = self._capacity_bytes // 2 if repeats else self._capacity_bytes
        """Bytes of new PDUs in a datagram."""
        self._next = 1
        self._pdus: list[bytes] = []
        self._bytes = 0
        self.overflowing = False
        """While `send` runs: whether another datagram will follow."""
        self.repeating = False
        """While `send` runs: whether this datagram is a copy, or will have one."""
        self._last: list[bytes] = []
        """The last datagram's new PDUs, if they are to be repeated."""
        self.last_datagram = b""
        """The datagram to resend if no other follows it; empty once resent."""

    def __len__(self) -> int:
        return len(self._pdus)

    @property
    def next_number(self) -> int:
        """The number of the next PDU that is added."""
        return self._next

    def add(self, pdu: bytes) -> None:
        """Append a PDU, first sending the batch if the PDU does not fit."""
        size = len(pdu)
        if self._pdus and not self._fits(self._bytes + size):
            self.overflowing = True
            self.flush()
            self.overflowing = False
        self._pdus.append(pdu)
        self._bytes += size
        self._next += 1

    def _fits(self, total: int) -> bool:
        return len(self._pdus) < BATCH_PDUS_MAX and (
            total <= self._limit
            or (not self._is_lossy() and self._head_bytes + total <= self._burst_bytes())
        )

    def flush(self) -> None:
        """Send what has been added."""
        pdus = self._pdus
        if not pdus:
            return
        first = self._next - len(pdus)
        if self._repeats and self._is_lossy():
            last = self._last
            room = self._capacity_bytes - self._bytes
            begin = len(last)
            while begin and len(last[begin - 1]) <= room:
                begin -= 1
                room -= len(last[begin])
            copies = last[begin:]
            datagram = self._head(first - len(copies)) + b"".join(copies) + b"".join(pdus)
            self._last = pdus
            self.last_datagram = datagram if self._bytes <= self._limit else b""
        else:
            datagram = self._head(first) + b"".join(pdus)
            self._last, self.last_datagram = [], b""
        self._pdus = []
        self._bytes = 0
        self.repeating = bool(self.last_datagram)
        self._send(datagram)

    def forget(self) -> None:
        """Repeat none of the PDUs sent so far."""
        self._last, self.last_datagram = [], b""

    def repeat(self) -> None:
        """Send the last datagram once more, unless that has been done."""
        datagram, self.last_datagram = self.last_datagram, b""
        if datagram:
            self._send(datagram)


class Repeater:
    """Sends a last datagram once more when none has followed it for a while."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, after_ns: int, repeat: Callable[[], None]
    ) -> None:
        self._loop = loop
        self._after_s = after_ns / NS_PER_S
        self._repeat = repeat
        self._due_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def sent(self) -> None:
        """Restart the delay, because a datagram was sent."""
        self._due_s = self._loop.time() + self._after_s
        if self._timer is None:
            self._timer = self._loop.call_at(self._due_s, self._repeat_if_due)

    def stop(self) -> None:
        """Cancel the repetition until another datagram is sent."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _repeat_if_due(self) -> None:
        self._timer = None
        if self._loop.time() < self._due_s:  # More datagrams were sent meanwhile.
            self._timer = self._loop.call_at(self._due_s, self._repeat_if_due)
        else:
            self._repeat()
