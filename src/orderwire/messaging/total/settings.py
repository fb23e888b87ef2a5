"""The settings of a member of a total-order group. [S003]"""

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, LocalProtocolError
from orderwire.messaging.total.core.settings import Delivery
from orderwire.messaging.total.sockets.pack import PackLimits
from orderwire.messaging.total.sockets.port import Deaf
from orderwire.messaging.total.sockets.relay import (
    refuse_datagram_bytes,
    refuse_multicast_interface,
    refuse_receive_bytes,
)
from orderwire.net.tls import Credentials

HEARTBEAT_MAX_NS = 100 * NS_PER_MS
"""Longest interval between polls of a waiting member, and so the minimum of `fail_ns`."""
COUNT_MAX = 1 << 24
_DURATION_MAX_NS = 86_400 * NS_PER_S


class TotalGroupSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of a `TotalGroup`. Use the same values at all members, except those marked local.

    Raises:
        LocalProtocolError: A value is invalid.
    """

    delivery: Delivery = Delivery.PREACK
    """The acknowledgement level at which messages are delivered."""
    window: int = 64
    """Maximum batches in flight per member."""
    buffers: int = 1_024
    """Maximum batches buffered at a receiver, including those the application has not read."""
    pack_bytes: int = 16_384
    """Maximum size of a batch of queued messages with the same destinations."""
    queue_messages_max: int = 4_096
    """Capacity of the send buffer in messages. `TotalGroup.write` waits while it is full."""
    receive_bytes: int | None = None
    """Local socket receive buffer size (`SO_RCVBUF`); `None` for as much as the kernel allows."""
    datagram_bytes_max: int | None = None
    """Maximum datagram size; `None` to derive it from the path MTU."""
    repeats: bool = True
    """Repeat small messages in the next datagram, so that a single loss needs no repair."""
    multicast_interface: str = "127.0.0.1"
    """Address of the local interface that receives the relay's multicast datagrams."""
    outages: tuple[Deaf, ...] = ()
    """Simulated local receive outages, for tests."""
    fail_ns: int = 2 * NS_PER_S
    """Failure-detection timeout, after which an unresponsive member is suspected."""
    linger_ns: int = 500 * NS_PER_MS
    """A closing member of a fixed group keeps responding until it has been idle this long."""
    insecure: bool = False
    """Allow non-loopback addresses without `credentials`."""
    credentials: Credentials | None = None
    """Local certificate that authenticates and encrypts the traffic. The relay needs one too."""

    def __post_init__(self) -> None:
        if not isinstance(self.delivery, Delivery):
            raise LocalProtocolError(
                f"delivery={self.delivery!r} must be Delivery.PREACK or Delivery.ACK"
            )
        for name, least, most in (
            ("window", 1, COUNT_MAX),
            ("buffers", 1, COUNT_MAX),
            ("pack_bytes", 1, PackLimits().message_bytes_max),
            ("queue_messages_max", 1, COUNT_MAX),
            ("fail_ns", HEARTBEAT_MAX_NS, _DURATION_MAX_NS),
            ("linger_ns", 0, _DURATION_MAX_NS),
        ):
            value = getattr(self, name)
            if type(value) is not int or not least <= value <= most:
                raise LocalProtocolError(
                    f"{name}={value!r} must be a whole number from {least} to {most}"
                )
        refuse_datagram_bytes(self.datagram_bytes_max)
        refuse_receive_bytes(self.receive_bytes)
        refuse_multicast_interface(self.multicast_interface)
        if not isinstance(self.outages, tuple) or not all(
            isinstance(outage, Deaf) for outage in self.outages
        ):
            raise LocalProtocolError(f"outages={self.outages!r} must be a tuple of Deaf")
