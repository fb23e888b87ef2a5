"""The messages of SDP and SDPBloom, and their sizes as UDP payloads.

Sources: [S002:sec.2], RTPS 2.x sections 8.5 and 9.4.
"""

from functools import cache
from typing import TypeAlias

import msgspec

RTPS_BYTES = 36
"""RTPS header and INFO_DST."""
HEARTBEAT_BYTES = RTPS_BYTES + 32
ACKNACK_BYTES = RTPS_BYTES + 28
"""With an empty bitmap. A range of n sequence numbers adds n bits, in 32-bit words."""
KEY_BYTES = 4
"""Size of one key in a `SedpRequest`."""

ENDPOINTS_MAX = 65_536
"""Endpoints per participant."""


class Announcement(msgspec.Struct, frozen=True, gc=False):
    """SPDP: announces a participant. With SDPBloom it includes the filter of its endpoints."""

    filter_bits: int = 0
    """The Bloom filter's bitmap."""
    filter_bytes: int = 0
    """Size of the filter; 0 for none."""


class Goodbye(msgspec.Struct, frozen=True, gc=False):
    """SPDP: the participant leaves."""


class SedpHeartbeat(msgspec.Struct, frozen=True, gc=False):
    """SEDP: sequence numbers 0 … count − 1 are available. Requests an ACKNACK."""

    count: int


class AckNack(msgspec.Struct, frozen=True, gc=False):
    """SEDP: acknowledges the sequence numbers below `end`, except those in `missing`.

    `base` is the first missing number, or `end` if there is none.
    """

    base: int
    end: int
    missing: int
    """Bitmap in which bit i is sequence number i, not an offset from `base`."""


class SedpData(msgspec.Struct, frozen=True, gc=False):
    """SEDP DATA: one endpoint, or `endpoints_per_datagram` of them."""

    number: int


class EndpointAck(msgspec.Struct, frozen=True, gc=False):
    """SEDP as the paper describes it: the acknowledgement of one DATA."""

    number: int


class SedpRequest(msgspec.Struct, frozen=True):
    """SDPBloom: requests the endpoints with these keys."""

    keys: tuple[int, ...]


SdpPdu: TypeAlias = (
    Announcement | Goodbye | SedpHeartbeat | AckNack | SedpData | EndpointAck | SedpRequest
)


@cache
def endpoint_data(number: int) -> SedpData:
    """Return the shared DATA instance for a sequence number."""
    assert 0 <= number < ENDPOINTS_MAX, f"endpoint {number}"
    return SedpData(number)


@cache
def endpoint_ack(number: int) -> EndpointAck:
    """Return the shared acknowledgement instance for a sequence number."""
    return EndpointAck(number)


def control_bytes(pdu: SdpPdu, participant_bytes: int, heartbeat_bytes: int) -> int:
    """Return the UDP payload size of any PDU except DATA."""
    match pdu:
        case EndpointAck():
            return ACKNACK_BYTES
        case Announcement(filter_bytes=size):
            return participant_bytes + size
        case Goodbye():
            return participant_bytes
        case SedpHeartbeat():
            return heartbeat_bytes
        case AckNack(base=base, missing=missing):
            return ACKNACK_BYTES + 4 * -(-(missing >> base).bit_length() // 32)
        case SedpRequest(keys=keys):
            return RTPS_BYTES + 24 + KEY_BYTES * len(keys)
        case SedpData():
            raise AssertionError("endpoint data is as large as its settings say")
