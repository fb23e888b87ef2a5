"""SDP settings, with presets for the paper, a modern implementation and DDS products.

Product values come from public documentation; undocumented ones are those of `MODERN`.
"""

from typing import Literal

import msgspec

from orderwire.base import ms
from orderwire_lab.baselines.discovery.sdp_messages import HEARTBEAT_BYTES

ACKNACK_NUMBERS_MAX = 256
"""The RTPS limit on the range of a SequenceNumberSet."""


class SdpSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Timing and message sizes of SPDP and SEDP. [S002:sec.2]"""

    announcements: int = 6
    """Number of initial announcements, `announcement_spacing_ns` apart."""
    announcement_spacing_ns: int = ms(100)
    announcement_period_ns: int = ms(30_000)
    """Interval of the later announcements."""
    announcement_jitter_ns: int = ms(1)
    """Maximum random delay of the first announcement. Real hosts are never in lockstep; if they
    were, all would send to the same peer at once and its port would drop a third. [S002:dec.3]"""
    lease_ns: int = ms(100_000)
    """A peer expires after this long without an announcement."""
    reply: Literal["none", "at once", "jittered"] = "jittered"
    """How to re-announce on discovering a peer, which may have missed our initial announcements."""
    reply_jitter_ns: int = ms(100)
    """Maximum random delay of a jittered reply. One reply serves all peers discovered meanwhile."""
    replies: int = 3
    """Number of jittered replies after the latest discovery, since any may be lost."""
    repair_ns: int = ms(1_000)
    """P: the HEARTBEAT period for peers that lack data. The first is sent between P and 2P after
    the start. [S002:dec.4]"""
    acknowledge_each: bool = True
    """Acknowledge every DATA, as in the paper; otherwise only respond to HEARTBEATs."""
    nack_numbers_max: int | None = None
    """Range of sequence numbers per ACKNACK; None is unlimited."""
    follow_up: bool = False
    """Send a HEARTBEAT immediately after DATA."""
    heartbeat_response_ns: int = 0
    """RTPS heartbeatResponseDelay: a reader's delay before its ACKNACK."""
    nack_response_ns: int = 0
    """RTPS nackResponseDelay: a writer's delay before it retransmits."""
    blocking: bool = False
    """Block when the local send queue is full, instead of dropping datagrams."""
    endpoints_per_datagram: int = 1
    participant_bytes: int = 200
    endpoint_bytes: int = 130
    """Payload of a DATA with one endpoint; the default is 196 bytes on the wire."""
    heartbeat_bytes: int = 130
    """Payload of a HEARTBEAT; in the paper's network it equals that of DATA. The size matters with
    `follow_up`, because a smaller datagram can still fit in a full queue. [S002:dec.5]"""


PAPER = SdpSettings()
"""Reproduces the published times: bursts overflow a queue; repair runs each second. [S002:dec.2]"""

MODERN = SdpSettings(
    acknowledge_each=False,
    nack_numbers_max=ACKNACK_NUMBERS_MAX,
    follow_up=True,
    blocking=True,
    endpoint_bytes=250,
    heartbeat_bytes=HEARTBEAT_BYTES,
)
"""The behaviour of a current implementation. [S002:dec.6]"""

VENDORS = {
    "rtps": msgspec.structs.replace(
        MODERN, heartbeat_response_ns=ms(500), nack_response_ns=ms(200)
    ),
    "fastdds": msgspec.structs.replace(
        MODERN,
        announcements=5,
        announcement_period_ns=ms(3_000),
        lease_ns=ms(20_000),
        repair_ns=ms(3_000),
    ),
    "cyclonedds": msgspec.structs.replace(MODERN, announcements=1, repair_ns=ms(100)),
    "connext": msgspec.structs.replace(
        MODERN,
        announcements=5,
        announcement_spacing_ns=ms(1_000),
        repair_ns=ms(3_000),
    ),
    "connext-ros2": msgspec.structs.replace(
        MODERN,
        announcements=5,
        announcement_spacing_ns=ms(1_000),
        repair_ns=ms(100),
    ),
}
"""The defaults of the RTPS specification and of DDS products."""
