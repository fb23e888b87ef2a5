"""Distinguishes a participant whose lease has expired from one that has said goodbye.

DDS reports both departures alike. Only the time of the participant's last packet differs.
"""

import time
from collections.abc import Callable, Collection

from orderwire.recorder.dds.endpoints import writer_id
from orderwire.recorder.dds.internals import Lease

_PARTICIPANT_ENTITY = "000001c1"
_EARLY_S = 0.05
"""The tolerance for the end of a lease."""


class DdsPresence:
    """Follows the leases of the other participants, which it knows by their GUID's prefix."""

    def __init__(self, read: Callable[[Collection[bytes]], dict[bytes, Lease]]) -> None:
        """`read` is `Internals.leases` of the present participant."""
        self._read = read
        self._present: dict[bytes, str] = {}
        """By a participant's id for `read`, its prefix."""
        self._leases: dict[str, Lease] = {}
        """As last read. One stays after Cyclone has deleted it, until `leave`."""
        self.unfound: set[str] = set()
        """The present ones that Cyclone lacks: a new participant has not found them yet."""
        self.on_vanish: Callable[[str, float, bool], None] = lambda *_: None
        """Receives one without a goodbye, its last packet's time, and `is_unreachable`."""
        self.on_arrival: Callable[[str], None] = lambda _: None

    def arrive(self, prefix: str) -> None:
        """Record that a participant has been discovered."""
        participant_id = writer_id(prefix + _PARTICIPANT_ENTITY)
        self._present[participant_id] = prefix
        self._refresh([participant_id])
        self.on_arrival(prefix)

    def leave(self, prefix: str, *, is_unreachable: bool = False) -> None:
        """Record a departure. `is_unreachable`: a new participant has not found it."""
        self._present.pop(writer_id(prefix + _PARTICIPANT_ENTITY), None)
        if (lease := self._leases.pop(prefix, None)) is None:
            return
        if is_unreachable or time.monotonic() > lease.seen_s + lease.duration_s - _EARLY_S:
            self.on_vanish(prefix, lease.seen_s, is_unreachable)

    def refresh(self) -> None:
        """Read the leases again. This must happen more often than any of them ends."""
        self.unfound = set(self._present.values()) - self._refresh(self._present)

    def _refresh(self, participant_ids: Collection[bytes]) -> set[str]:
        found = {self._present[key]: lease for key, lease in self._read(participant_ids).items()}
        self._leases |= found
        return set(found)

    def seen_s(self) -> dict[str, float]:
        """Return the time of each present participant's last packet."""
        return {prefix: lease.seen_s for prefix, lease in self._leases.items()}
