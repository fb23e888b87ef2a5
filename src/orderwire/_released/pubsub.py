"""Released functions of the transport and of discovery. They need no extra."""

import logging
import socket
from collections.abc import Callable, Iterable

from orderwire.aio.discovery.host import monotonic_now as monotonic_now
from orderwire.aio.net.addresses import looked_up
from orderwire.aio.net.clock import ClockError, kernel_clock_error
from orderwire.discovery.domains import merged
from orderwire.discovery.map_codec import partial
from orderwire.discovery.maps import EndpointData, ForeignData, Map
from orderwire.discovery.messages import MapRecord
from orderwire.kernel import NS_PER_US, LocalProtocolError, MessageTooLargeError
from orderwire.participant.total.payload import MESSAGE_BYTES_MAX

_LOG = logging.getLogger("orderwire.aio.net.clock")


async def looked_up_ipv4(address: str) -> tuple[str, int]:
    """Resolve HOST:PORT to an IPv4 address and a port. Raises as `looked_up` does."""
    family, (number, port) = await looked_up(address)
    if family != socket.AF_INET:
        raise LocalProtocolError(f"{address} resolves to {number}: expected an IPv4 address")
    return number, port


def warn_about_clock(
    epsilon_ns: int, read: Callable[[], ClockError | None] = kernel_clock_error
) -> bool:
    """Log a warning when two such clocks may differ by more than ε.  Returns whether it did.

    Each clock may be off by the kernel's bound, so two of them differ by at most twice as much.
    Members on one machine share its clock and need no such check.
    """
    error = read()
    if error is None or 2 * error.bound_ns <= epsilon_ns:
        return False
    _LOG.warning(
        "clock error of up to %d us on each side (%s) may exceed epsilon = %d us; "
        "late messages may be accepted out of order: raise epsilon or synchronise the clocks",
        error.bound_ns // NS_PER_US,
        "synchronised" if error.synchronised else "not synchronised",
        epsilon_ns // NS_PER_US,
    )
    return True


def foreign_of(maps: Iterable[Map]) -> tuple[ForeignData, ...]:
    """Merge the foreign entries in the MAPs of the local domain's gateways."""
    return merged(entry for whole in maps for entry in whole.foreign)


def lookup(record: MapRecord, wanted: Callable[[str], bool]) -> list[EndpointData]:
    """Return the endpoints whose topics satisfy `wanted`."""
    return list(partial(record, wanted).endpoints)


def require_size(data_bytes: int) -> None:
    """Raise LocalProtocolError if a payload is too large for one message."""
    if data_bytes > MESSAGE_BYTES_MAX:
        raise MessageTooLargeError(
            f"payload of {data_bytes} bytes is too large for a total-order group, at most "
            f"{MESSAGE_BYTES_MAX}; split it into smaller messages"
        )
