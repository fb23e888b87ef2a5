"""The settings that all members of a total-order group share."""

from enum import Enum

import msgspec

from orderwire.base import GROUP_SIZE_MAX, ms


class Delivery(Enum):
    """The acknowledgement level at which a total-order group delivers a message."""

    # [S003:sec.3.3]

    ACK = "ack"
    """When every destination knows that all others have received it, as originally published."""
    PREACK = "preack"
    """When every destination has received it. Equally safe, with half the latency."""


class Stability(Enum):
    """Which members must accept a PDU before it is stable. [S003:sec.3.3]"""

    DST = "dst"
    """Its destinations."""
    ALL = "all"
    """All members. Simpler, but also waits for members that are not destinations."""


class TotalSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of one group: the same at every member.  Raises ValueError."""

    members: int
    """Number of processes of the first view, ids 0 … members-1."""
    delivery: Delivery = Delivery.ACK
    stability: Stability = Stability.DST
    window: int = 64
    """W: most own messages that some destination has not yet accepted. [S003:sec.3.2]"""
    buffers: int = 4096
    """IBF: the number of receive buffers that a member advertises."""
    headroom: int = 1
    """H of the flow condition. Physically there are (1 + 1/H) · IBF buffers. [S003:sec.3.2]"""
    pending_max: int = 65_536
    """Most application messages that wait for the window."""
    future_max: int = 65_536
    """Most buffered PDUs of an epoch that has not begun here; more are dropped as if lost."""
    ack_delay_ns: int = ms(2)
    """T_ack: how long an acknowledgement may wait to be piggybacked on a message."""
    heartbeat_ns: int = ms(10)
    """T_hb: the initial poll interval while a message is unsettled or a PDU seems to be missing."""
    heartbeat_max_ns: int = ms(200)
    """T_hb_max: the interval grows by half each time, up to this."""
    first_poll_ns: int = 0
    """Least delay of the first poll, for a channel that repairs losses itself. A member whose
    messages wait for the window polls after T_hb, because only a poll may reopen it."""
    control_ns: int = ms(10)
    """T_ctl: the retransmission interval of a recovery's control PDU."""
    view_backoff: bool = False
    """Whether a view change multiplies T_ctl by the number of members, and doubles it up to
    T_hb_max. On a channel that repairs losses, earlier repetitions only delay slow members."""
    nak_ns: int = ms(10)
    """T_nak: the interval between requests for missing messages."""
    guard_ns: int = ms(5)
    """T_guard: the least interval between retransmissions of a PDU."""
    fail_ns: int | None = None
    """T_fail: a member that ignores requests for this long is suspected; None: never."""
    unanimous: bool = False
    """Whether deliveries after a recovery wait until all members have completed it, and not only
    a majority. Any one survivor can then continue the group, and a member that fails has
    skipped no message."""

    def __post_init__(self) -> None:
        if not 1 <= self.members <= GROUP_SIZE_MAX:
            raise ValueError(f"members={self.members} is not within 1 … {GROUP_SIZE_MAX}")
        for name in (
            "window",
            "headroom",
            "pending_max",
            "future_max",
            "ack_delay_ns",
            "heartbeat_ns",
            "control_ns",
            "nak_ns",
        ):
            if getattr(self, name) < 1:
                raise ValueError(f"{name}={getattr(self, name)} is not positive")
        for name in ("guard_ns", "first_poll_ns"):
            if getattr(self, name) < 0:
                raise ValueError(f"{name}={getattr(self, name)} is negative")
        if self.heartbeat_max_ns < self.heartbeat_ns:
            raise ValueError(
                f"heartbeat_max_ns={self.heartbeat_max_ns} is below"
                f" heartbeat_ns={self.heartbeat_ns}"
            )
        if self.fail_ns is not None and self.fail_ns < self.heartbeat_max_ns:
            raise ValueError(
                f"fail_ns={self.fail_ns} is below heartbeat_max_ns={self.heartbeat_max_ns}: a "
                "member would be suspected before it is probed"
            )
        least = self.headroom * self.members
        if self.buffers < least:
            raise ValueError(
                f"buffers={self.buffers} is below headroom · members = {least}: no member could "
                "send"
            )
