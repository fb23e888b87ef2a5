"""Checks of this host's wall clock, and of its difference from the peers and the group time."""

import time
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime

from orderwire.base import NS_PER_S
from orderwire.base.time import UNSET_BEFORE_NS
from orderwire.messaging.causal.core.clock_sync import PeerClock
from orderwire.net.clock import STEP_MIN_NS, is_synchronised
from orderwire.server.doctor.findings import Finding

_USE_NTP = "Run an NTP client, such as chrony or systemd-timesyncd"


def check_clock() -> Finding:
    """Check the clock that dates persistent records. It contacts nothing."""
    now_ns = time.time_ns()
    shown = f"{datetime.fromtimestamp(now_ns // NS_PER_S, UTC):%Y-%m-%d %H:%M:%S} UTC"
    if now_ns < UNSET_BEFORE_NS:
        return Finding("clock", "problem", f"the wall clock is not set: it shows {shown}", _USE_NTP)
    if is_synchronised():
        return Finding("clock", "ok", f"{shown}, synchronised according to the kernel")
    message = f"{shown}, not synchronised according to the kernel; records get this time"
    return Finding("clock", "note", message, _USE_NTP)


def check_group_time(group_ns: int, peers: Mapping[str, PeerClock]) -> Iterator[Finding]:
    """Compare the group time and each peer's wall clock with the local wall clock."""
    lead_ns = group_ns - time.time_ns()
    for name, peer in peers.items():
        if abs(peer.offset_ns) - peer.error_ns > STEP_MIN_NS:
            message = f"the wall clock of {name} is {_difference(peer.offset_ns)}"
            yield Finding("clock", "warning", message, f"{_USE_NTP}, on both hosts")
    if abs(lead_ns) > STEP_MIN_NS:
        message = f"the group time, which live samples carry, is {_difference(lead_ns)}"
        remedy = "Correct the wrong clock. To reset the group time, stop all members at once"
        yield Finding("clock", "warning", message, remedy)


def _difference(lead_ns: int) -> str:
    side = "ahead of" if lead_ns > 0 else "behind"
    return f"{abs(lead_ns) / NS_PER_S:.0f} s {side} this host's wall clock"
