"""A broker server's limits, and the error with which it stops."""

import msgspec

from orderwire.base import NS_PER_S
from orderwire.base.errors import OrderwireError


class BrokerLimits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What one listener grants its clients."""

    request_bytes_max: int = 100 << 20
    """Longest request frame."""
    connections_max: int = 20_000
    """Open connections."""
    connections_per_address_max: int = 10_000
    """Open connections from one address."""
    receive_bytes_max: int = 2 << 30
    """All receive buffers together. An idle connection has 64 KiB."""
    pipelined_max: int = 1_000
    """Requests of one connection that wait for their replies."""
    backlog_bytes_max: int = 4 << 20
    """Unsent response bytes at which the broker stops reading a client's requests."""
    first_request_ns: int = 10 * NS_PER_S
    """A connection that has sent no whole request by then is closed."""
    frame_ns: int = 30 * NS_PER_S
    """Timeout for receiving a request, plus its size divided by `frame_bytes_per_s_min`."""
    frame_bytes_per_s_min: int = 2 << 10
    """Minimum transfer rate of a large request."""
    idle_ns: int = 600 * NS_PER_S
    """A connection without traffic for this long is closed."""
    shrink_ns: int = 5 * NS_PER_S
    """How long an unused large buffer is kept."""
    disk_free_bytes_min: int = -1
    """New records and partitions are refused below this much free disk space. A negative value
    selects 128 MiB or an eighth of the file system, whichever is less."""


class BrokerFailed(OrderwireError):
    """The broker had to stop, for example because a failed disk cannot guarantee durability."""
