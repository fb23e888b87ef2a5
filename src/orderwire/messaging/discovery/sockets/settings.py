"""The limits and timeouts of the discovery transport."""

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.messaging.discovery.core.messages import MESSAGE_BYTES_MAX
from orderwire.messaging.discovery.core.settings import MEMBERS_MAX


class TransportSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Limits and timeouts of discovery connections. Times are in nanoseconds."""

    connect_ns: int = 3 * NS_PER_S
    """Timeout of the TCP handshake, after which the address is unreachable."""
    attempt_ns: int = 100 * NS_PER_MS
    """Delay before a second, concurrent attempt to connect. It doubles for each further one."""
    attempts_max: int = 3
    half_open_max: int = 128
    """Limit on connection attempts in flight, to all addresses together."""
    dialling_max: int = MEMBERS_MAX
    """Limit on addresses queued because of `half_open_max`. Further ones count as unreachable."""
    hello_ns: int = 10 * NS_PER_S
    """Timeout of the handshake, and of the response to BYE."""
    frame_ns: int = 10 * NS_PER_S
    """Timeout for receiving a message, plus its size divided by `frame_bytes_per_s_min`."""
    frame_bytes_per_s_min: int = 16 << 10
    """Minimum transfer rate of a large message."""
    stuck_ns: int = 10 * NS_PER_S
    """A peer that reads none of our pending data for this long is unreachable."""
    silence_ns: int = 10 * NS_PER_S
    """Timeout for an unresponsive host, enforced by TCP keepalive and TCP_USER_TIMEOUT."""
    idle_ns: int = 30 * NS_PER_S
    """A connection without messages for this long is closed. [FDP/1 R18]"""
    close_ns: int = 2 * NS_PER_S
    """How long closing waits for queued messages to be sent."""
    inbound_max: int = 4_096
    """Limit on inbound connections."""
    unknown_max: int = 1_024
    """Limit on inbound handshakes. At the limit, the oldest is evicted after a grace period."""
    waiting_bytes_max: int = 32 << 20
    """Limit of one address's send queue. Beyond it, the oldest messages are dropped."""
    waiting_total_bytes_max: int = 128 << 20
    """Limit of all send queues together."""
    held_bytes_max: int = 64 << 20
    """Limit on the buffered bytes of all incomplete incoming messages."""
    message_bytes_max: int = MESSAGE_BYTES_MAX


def seconds(value_ns: int) -> float:
    """Convert nanoseconds to seconds."""
    return value_ns / NS_PER_S
