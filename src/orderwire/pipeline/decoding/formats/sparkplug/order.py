"""The order in which a node sent its messages. A clustered server may deliver them in another.

`seq` alone cannot give it: it starts again with each NBIRTH, and data does not name its session.
Messages that arrive close together are therefore compared by their timestamps, and those of one
millisecond by `seq`. The bridge sees all of a node's numbers, so its verdict limits both.
"""

from typing import Protocol

from orderwire.base import NS_PER_MS
from orderwire.records.sparkplug import CLOCK_STEP_MS, MODULUS, NEAR, SparkplugOrder

WINDOW_NS = CLOCK_STEP_MS * NS_PER_MS
"""Messages that arrive further apart were sent in that order."""

Arrival = tuple[int, int, int]
"""The log's time in nanoseconds, the number within a bridge's burst, and the payload's time."""


class NodeMessage(Protocol):
    """A message of a node or of one of its devices."""

    @property
    def at(self) -> Arrival:
        """Its place in the order of arrival."""

    @property
    def seq(self) -> int | None:
        """Its number, if it has one."""

    @property
    def order(self) -> str | None:
        """The bridge's `SparkplugOrder`, if it gave one."""


def precedes(event: NodeMessage, message: NodeMessage, *, trusts_seq: bool) -> bool:
    """Return whether a birth or a death was sent before another message.

    `trusts_seq` lets `seq` decide between equal times even if no bridge has checked the order.
    """
    arrived_first = event.at <= message.at
    if event.seq is None or message.seq is None or abs(event.at[0] - message.at[0]) > WINDOW_NS:
        return arrived_first
    if event.order == SparkplugOrder.NEXT and message.order in (None, SparkplugOrder.NEXT):
        return arrived_first
    if event.at[2] and message.at[2] and 0 < abs(event.at[2] - message.at[2]) <= CLOCK_STEP_MS:
        return event.at[2] < message.at[2]
    if event.order is None and not (trusts_seq and event.at[2] == message.at[2]):
        return arrived_first
    ahead = (message.seq - event.seq) % MODULUS
    if arrived_first:
        return message.order == SparkplugOrder.EARLY or ahead < MODULUS - NEAR
    if event.order is None:
        return 0 < ahead < MODULUS // 2
    if event.order == SparkplugOrder.EARLY or message.order not in (
        SparkplugOrder.EARLY,
        SparkplugOrder.LATE,
    ):
        return False
    return 0 < ahead < (NEAR if message.order == SparkplugOrder.LATE else MODULUS // 2)
