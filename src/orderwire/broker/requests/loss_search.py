"""Names a log's lost offsets in ListOffsets, since a consumer cannot see those that it skips.

The timestamp's highest byte selects the query, and the rest is an offset. Such times lie over
200 million years ahead. The client is `records/lost_offsets.py`.
"""

from orderwire.broker.log.holes import Holes

_LOSS_START = 0x7E
"""Finds the first unreadable offset at or after the given one."""
_LOSS_END = 0x7D
"""Finds the end of the range with the given offset, if no replica has that range."""
_OFFSET_BITS = 56


def search_losses(holes: Holes, timestamp: int) -> int | None:
    """Return the offset that was found, or -1. Return None for an ordinary timestamp."""
    query, offset = divmod(timestamp, 1 << _OFFSET_BITS)
    if query not in (_LOSS_START, _LOSS_END):
        return None
    hole = holes.first(offset)
    if hole is None:
        return -1
    if query == _LOSS_START:
        return max(hole.start, offset)
    return hole.end if hole.lost and hole.start <= offset else -1
