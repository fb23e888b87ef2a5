"""Corrects spooled samples of an earlier boot whose clock was ahead until the shutdown."""

import logging
from collections.abc import Collection

from orderwire.base import NS_PER_S
from orderwire.net.clock import STEP_MIN_NS, is_synchronised
from orderwire.spool.stream import Stream
from orderwire.spool.upload.log_clock import LogClock

_LOG = logging.getLogger(__name__)


async def move_out_of_future(stream: Stream, streams: Collection[Stream], log: LogClock) -> bool:
    """Let the samples of a stream's boot end when this participant opened, if they end later.

    The present clock may be the wrong one, so the brokers or NTP must confirm it. Returns whether
    any timeline has changed.
    """
    wall, boot = log.wall, stream.timeline.boot
    if stream.timeline.wall is not None:
        return False
    related = [s for s in streams if s.timeline.wall is None and s.timeline.boot == boot]
    opened_ns = wall.origin_ns() + wall.opened_ns
    if not boot:  # these may be from several boots
        related = [each for each in related if end_ns(each) > opened_ns]
    if max(map(end_ns, related), default=0) <= opened_ns + STEP_MIN_NS:
        return False
    await log.wait()
    if log.origin_ns is not None:
        opened_ns = max(wall.origin_ns(), log.origin_ns) + wall.opened_ns
    elif not is_synchronised():
        return False
    lead_ns = max(map(end_ns, related)) - opened_ns
    if lead_ns <= STEP_MIN_NS:
        return False
    _LOG.warning(
        "samples that were spooled before a reboot are dated in the future; moving them back by "
        "%.0f s, so that they end when this process started",
        lead_ns / NS_PER_S,
    )
    for each in related:
        if boot or end_ns(each) > opened_ns:
            each.timeline.move(-lead_ns)
    return True


def end_ns(stream: Stream) -> int:
    """Return the record time of a stream's last sample."""
    return stream.timeline.record_ns(stream.written, stream.stamp)
