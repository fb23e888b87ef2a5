"""Reports to systemd that the event loop runs, in the protocol of sd_notify(3)."""

import asyncio
import logging
import os
import socket

_LOG = logging.getLogger(__name__)

_INTERVAL_MAX_S = 5.0
_FEEDS_PER_TIMEOUT = 4


async def feed_watchdog() -> None:
    """Report the start, and then feed the unit's watchdog, if it has one, until cancelled."""
    address = os.environ.pop("NOTIFY_SOCKET", "")  # child processes must not report
    if not address:
        return
    await _notify(address, b"READY=1", _INTERVAL_MAX_S)
    if timeout_s := _timeout_s():
        interval_s = min(timeout_s / _FEEDS_PER_TIMEOUT, _INTERVAL_MAX_S)
        while True:
            await _notify(address, b"WATCHDOG=1", interval_s)
            await asyncio.sleep(interval_s)


def _timeout_s() -> float:
    """Return the unit's `WatchdogSec`, or 0 if this process has no watchdog."""
    if os.environ.get("WATCHDOG_PID") not in (None, str(os.getpid())):
        return 0
    microseconds = os.environ.get("WATCHDOG_USEC", "0")
    if not microseconds.isdecimal():
        _LOG.warning("ignoring WATCHDOG_USEC=%r; expected a number of microseconds", microseconds)
        return 0
    return float(microseconds) / 1e6


async def _notify(address: str, state: bytes, retry_s: float) -> None:
    """Send a state to systemd, and retry until it takes the datagram.

    Its queue may be full, or it may be restarting.
    """
    target = f"\0{address[1:]}" if address.startswith("@") else address
    has_warned = False
    while True:
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.sendto(state, socket.MSG_DONTWAIT, target)
            return
        except OSError as error:
            if not has_warned:
                _LOG.warning("cannot notify systemd at NOTIFY_SOCKET=%r: %s", address, error)
            has_warned = True
        await asyncio.sleep(retry_s)
