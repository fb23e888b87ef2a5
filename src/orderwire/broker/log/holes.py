"""The offset ranges whose batches a log has lost to corruption.  [S004:9.10]

Placeholders cover them in the segments, so offsets stay contiguous and are never reused. Replicas
copy placeholders like other batches. Consumers cannot pass one until its loss is accepted, and
it is *settled*: the remaining markers give every transaction its right outcome.
"""

from collections.abc import Callable, Iterable
from typing import Any

import msgspec
from msgspec.structs import replace

from orderwire.broker.log.model import Refused
from orderwire.broker.log.sealed import seal, unseal
from orderwire.broker.log.storage import Storage
from orderwire.kafka.error_codes import ErrorCode

HOLES = "holes"
_VERSION = 1
_UNCHECKED = -1
"""In the holes of release 0.4.0, which did not settle them."""


class Hole(msgspec.Struct, frozen=True, array_like=True):
    """The offsets from `start` up to `end`."""

    start: int
    end: int
    reason: str
    lost: bool = False
    """Every other replica has responded that it lacks them too."""
    accepted: bool = False
    """Consumers may skip them once they are lost."""
    unreplayed: bool = False
    """The log's producer and transaction state may lack their batches."""
    copied: bool = False
    """The placeholder came from another replica."""
    unsettled_from: int | None = _UNCHECKED
    """The first offset of a transaction whose marker may be among them; None once settled."""
    one_data_batch: bool = False
    """They were a single batch of records, and so held no marker."""

    @property
    def settled(self) -> bool:
        """Whether no transaction needs a marker among these offsets."""
        return self.unsettled_from is None

    @property
    def skipped(self) -> bool:
        """Whether consumers pass it."""
        return self.lost and self.accepted and self.settled

    @property
    def offsets(self) -> str:
        """For messages."""
        return f"offsets {self.start} to {self.end - 1}"

    def refusal(self) -> Refused:
        """Return a consumer's error. Clients retry a storage error, but report corruption."""
        error = ErrorCode.CORRUPT_MESSAGE if self.lost else ErrorCode.KAFKA_STORAGE_ERROR
        return Refused(error, f"{self.offsets} are corrupt")

    def status(self) -> dict[str, Any]:
        """As JSON."""
        state = "skipped" if self.skipped else "lost" if self.lost else "missing"
        return {"from": self.start, "to": self.end, "state": state, "reason": self.reason}


class TxnOutcome(msgspec.Struct, frozen=True, array_like=True):
    """How a producer's transaction with records from `start` up to `end` has ended."""

    producer_id: int
    start: int
    end: int
    commit: bool | None
    """None: it was still open at `end`."""


class _HolesFile(msgspec.Struct, array_like=True):
    version: int
    holes: list[Hole]
    outcomes: list[TxnOutcome] = []


def clipped(holes: Iterable[Hole], start: int, end: int) -> list[Hole]:
    """Return the parts of holes from `start` up to `end`."""
    return [
        replace(hole, start=max(hole.start, start), end=min(hole.end, end))
        for hole in holes
        if max(hole.start, start) < min(hole.end, end)
    ]


class Holes:
    """The content of HOLES. If that is unreadable, a read that meets a placeholder rebuilds it."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        file = unseal(storage.read_file(HOLES), _HolesFile)
        if file is None or file.version != _VERSION:
            file = _HolesFile(_VERSION, [])
        self.all = file.holes
        """Ascending. Some may lie below the log's start."""
        self.outcomes = file.outcomes
        """Of transactions whose marker may be in a hole."""
        self.on_copied: Callable[[], None] | None = None
        self.writes_wait_until = 0
        """Until this instant, writes wait for the repair of the producer state."""

    def store(self, holes: Iterable[Hole], outcomes: list[TxnOutcome] | None = None) -> None:
        """Replace all holes durably, joining equal neighbours. Raises StorageError."""
        joined: list[Hole] = []
        for hole in sorted(holes, key=lambda each: each.start):
            if joined and replace(joined[-1], start=joined[-1].end, end=hole.end) == hole:
                joined[-1] = replace(joined[-1], end=hole.end)
            else:
                joined.append(hole)
        if outcomes is None:
            outcomes = self.outcomes
        if joined != self.all or outcomes != self.outcomes:
            self._storage.replace_file(HOLES, seal(_HolesFile(_VERSION, joined, outcomes)))
            self.all, self.outcomes = joined, outcomes

    def cut(self, end: int) -> None:
        """Forget the offsets from `end` on."""
        self.store(clipped(self.all, 0, end), [each for each in self.outcomes if each.end <= end])

    def add_copied(
        self, ranges: Iterable[tuple[int, int]], log_end: int, open_from: int | None
    ) -> None:
        """Record placeholders that are about to be appended, and where a transaction may begin."""
        reason = "the replica that was copied lacks them"
        new = [
            Hole(start, end, reason, unreplayed=True, copied=True, unsettled_from=open_from)
            for start, end in ranges
        ]
        self.store([*clipped(self.all, 0, log_end), *new])
        if self.on_copied is not None:
            self.on_copied()

    def lose(self, start: int, end: int, *, accepted: bool = False, settled: bool = False) -> None:
        """Record that no replica has these offsets."""
        lost = [
            replace(
                hole,
                lost=True,
                accepted=accepted or hole.accepted,
                unsettled_from=None if settled else hole.unsettled_from,
            )
            for hole in clipped(self.all, start, end)
        ]
        self.store([*clipped(self.all, 0, start), *lost, *clipped(self.all, end, 1 << 63)])

    @property
    def needs_settling(self) -> bool:
        """Whether a repair of the closed log should check or rewrite markers now."""
        unsettled = [hole for hole in self.all if not hole.settled]
        if any(hole.unsettled_from == _UNCHECKED for hole in unsettled):
            return True
        return bool(unsettled) and all(hole.lost and hole.accepted for hole in unsettled)

    def first(self, offset: int) -> Hole | None:
        """Return the hole at this offset, or else the next one."""
        return next((hole for hole in self.all if hole.end > offset), None)

    def blocking(self, offset: int) -> Hole | None:
        """Like `first`, among the holes that consumers cannot pass."""
        return next((hole for hole in self.all if hole.end > offset and not hole.skipped), None)
