"""Consecutive volatile writes to the same members, as one message of the group.

The message is `BURST`, the burst's timestamp and a burst whose samples name their topics. It takes
one of the sender's message numbers for each write.
"""

import asyncio
import contextlib
from functools import lru_cache

from orderwire.base import ClosedError, Instant, MembershipLostError
from orderwire.messaging.causal.core.bursts import BurstBuilder
from orderwire.messaging.control import VOLATILE
from orderwire.messaging.samples import Written
from orderwire.messaging.subscriptions import name_prefix
from orderwire.messaging.total.groups import Group
from orderwire.messaging.total.payload import BURST, encode_stamp
from orderwire.records.samples import Envelope, encode_headers

BURST_BYTES = 16_000


@lru_cache(16_384)
def _topic_field(name: str) -> bytes:
    return name_prefix(name, VOLATILE) + b"\0"


class OpenBurst:
    """The writes of this event-loop iteration. Call `seal` before any other write to the group."""

    def __init__(self) -> None:
        self._builder = BurstBuilder(1)
        self._group: Group | None = None
        """None while no burst is open."""
        self._mask = 0
        self._loop = asyncio.get_running_loop()

    def add(
        self, group: Group, mask: int, topic: str, sample: Envelope, now: int
    ) -> Written | None:
        """Take a sample, unless it is large, need not wait, or the send buffer is nearly full."""
        builder, field = self._builder, _topic_field(topic)
        headers = encode_headers(sample.headers) if sample.headers else None
        size = len(field) + len(sample.data) + len(sample.key or b"") + len(headers or b"")
        if self._group is None or mask != self._mask or not builder.fits(1, size):
            self.seal()
            # Sealing must not fill the buffer, or a write after `drain` could fail.
            if size > BURST_BYTES // 2 or not (group.waiting and group.can_spare(2 * BURST_BYTES)):
                return None
            self._group, self._mask = group, mask
            builder.start(group.next_number, now, BURST_BYTES)
            self._loop.call_soon(self.seal)
        builder.add(field, sample.data, sample.key, headers, None, now, False)
        number = builder.first_number + builder.count - 1
        return Written(number, Instant(builder.stamp), mask.bit_count())

    def seal(self) -> None:
        """Queue the open burst, if any."""
        group, self._group, builder = self._group, None, self._builder
        if group is not None:
            count, parts = builder.count, builder.finish()
            payload = b"".join((BURST, encode_stamp(Instant(builder.stamp)), *parts))
            with contextlib.suppress(MembershipLostError, ClosedError):  # the next call raises it
                group.write_parts([payload], self._mask, count)
