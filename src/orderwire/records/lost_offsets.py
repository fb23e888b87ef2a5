"""Finds the offsets whose records the brokers have lost to corruption.

After `orderwire log repair`, a consumer passes them as it passes markers and compacted records.
Orderwire's brokers name them in ListOffsets, for two reserved ranges of timestamps. Other brokers
find no record at such a time, which means that nothing is lost.
"""

from collections.abc import Callable, Mapping
from typing import TypeVar

from orderwire.base import OrderwireError

_LOSS_START = 0x7E << 56
_LOSS_END = 0x7D << 56

P = TypeVar("P")


class RepairPendingError(OrderwireError):
    """Offsets are unreadable, but another replica may still have them. Try again later."""


def find_lost_offsets(
    offsets_for_times: Callable[[dict[P, int]], Mapping[P, int]], wanted: Mapping[P, range]
) -> list[tuple[P, range]]:
    """Return the lost parts of each partition's range. Call it after reading those ranges.

    `offsets_for_times` returns an offset or -1 for every partition, or raises. Without a loss it
    is called once. Raises RepairPendingError.
    """
    found: list[tuple[P, range]] = []
    positions = {where: offsets.start for where, offsets in wanted.items() if offsets}
    while positions:
        starts = offsets_for_times({where: _LOSS_START + at for where, at in positions.items()})
        starts = {
            where: starts[where]
            for where, position in positions.items()
            if position <= starts[where] < wanted[where].stop
        }
        if not starts:
            break
        ends = offsets_for_times({where: _LOSS_END + at for where, at in starts.items()})
        positions = {}
        for where, start in starts.items():
            if ends[where] < 0:
                raise RepairPendingError(
                    f"{where} is corrupt at offset {start}, and waits for another replica"
                )
            if ends[where] > start:  # Otherwise another broker has a record with such a timestamp.
                found.append((where, range(start, min(ends[where], wanted[where].stop))))
                positions[where] = ends[where]
    return found
