"""The leader's record of requests that have offsets but are not committed. [S004:R1, R6, G16]"""

from collections.abc import Iterator

from orderwire.broker.log import LogAppended, PartitionLog, ProducerBatch, Refused
from orderwire.broker.log.producers import ProducerTable
from orderwire.broker.replication.view import BrokerId
from orderwire.broker.wire.batch import BatchHeader

SessionKey = tuple[str, int]
"""("producer", producer id) for an idempotent producer, otherwise ("connection", number)."""


class Assigned:
    """One request's batches."""

    __slots__ = (
        "answered",
        "at",
        "base",
        "doubt",
        "end",
        "here",
        "owner",
        "producer",
        "session",
        "size",
        "stored",
        "waiting",
    )

    def __init__(
        self, base: int, end: int, owner: BrokerId, session: SessionKey | None, size: int, at: int
    ) -> None:
        self.base = base
        self.end = end
        """The offset after the last record."""
        self.owner = owner
        """The replica chosen to store it. [S004:R1]"""
        self.session = session
        self.size = size
        self.at = at
        """When it was assigned."""
        self.producer: tuple[int, int, ProducerBatch] | None = None
        """Id, epoch and sequence numbers, if the producer is idempotent."""
        self.stored = False
        """Whether a member is known to have it."""
        self.here = False
        """Whether the leader has a copy, in which case no round can seal it."""
        self.answered = False
        """Whether a client has received a successful response for it."""
        self.doubt = False
        """Whether its owner failed or refused it, so that only a round can decide its outcome."""
        self.waiting: list[tuple[int, int]] = []
        """(token, acks) of each unanswered request for it: the first one and any retries."""


class AssignedProducers:
    """The log's idempotent-producer state, overlaid with batches that are not in the log yet."""

    def __init__(self, log: PartitionLog) -> None:
        self._log = log
        self._overlay = ProducerTable()

    def knows(self, producer_id: int) -> bool:
        """Return whether any batch of this producer is known."""
        return producer_id in self._overlay or producer_id in self._log.producers

    def check(
        self, producer_id: int, epoch: int, first: int, last: int
    ) -> LogAppended | Refused | None:
        """Check a batch's sequence numbers, as `ProducerTable.check` does."""
        table = self._overlay if producer_id in self._overlay else self._log.producers
        return table.check(producer_id, epoch, first, last)

    def note(self, producer_id: int, epoch: int, batch: ProducerBatch, now_ms: int) -> None:
        """Add a batch to the overlay."""
        if producer_id not in self._overlay:
            self._overlay.adopt(producer_id, self._log.producers)
        self._overlay.note(producer_id, epoch, batch, now_ms)

    def go_back(
        self, producer_id: int, stay: list[tuple[int, int, ProducerBatch]], now_ms: int
    ) -> None:
        """Rewind a producer after a seal, keeping only the batches in `stay`."""
        self._overlay.forget(producer_id)
        for _, epoch, batch in stay:
            self.note(producer_id, epoch, batch, now_ms)

    def settle(self, producer_id: int) -> None:
        """Drop a producer's overlay, now that all its batches are in the log."""
        self._overlay.forget(producer_id)


class AssignedList:
    """The uncommitted requests, in offset order. Each is *open* until confirmed or in doubt."""

    def __init__(self) -> None:
        self._by_base: dict[int, Assigned] = {}
        self._by_token: dict[int, Assigned] = {}
        self._open: dict[int, Assigned] = {}
        self._producers: dict[int, int] = {}
        self.pending_bytes = 0

    def __len__(self) -> int:
        return len(self._by_base)

    def __iter__(self) -> Iterator[Assigned]:
        return iter(self._by_base.values())

    @property
    def waiting(self) -> int:
        """The number of unanswered requests."""
        return len(self._by_token)

    @property
    def first(self) -> Assigned | None:
        """The entry with the lowest offset."""
        return next(iter(self._by_base.values()), None)

    @property
    def oldest_open(self) -> Assigned | None:
        """The open entry with the lowest offset, which is also the oldest."""
        return next(iter(self._open.values()), None)

    def open_since(self, late: int) -> list[Assigned]:
        """Return the open entries that were assigned at or before `late`."""
        found: list[Assigned] = []
        for entry in self._open.values():
            if entry.at > late:
                break
            found.append(entry)
        return found

    def below(self, end: int) -> list[Assigned]:
        """Return the entries that start below `end`."""
        found: list[Assigned] = []
        for entry in self._by_base.values():
            if entry.base >= end:
                break
            found.append(entry)
        return found

    def closed(self, entry: Assigned) -> None:
        """Mark an entry as no longer open."""
        self._open.pop(entry.base, None)

    def busy(self, producer_id: int) -> bool:
        """Return whether this idempotent producer has an uncommitted entry."""
        return producer_id in self._producers

    def add(self, entry: Assigned) -> None:
        """Append an entry. Its offsets must be above all others."""
        self._by_base[entry.base] = entry
        if not entry.stored:
            self._open[entry.base] = entry
        if entry.producer is not None:
            producer_id = entry.producer[0]
            self._producers[producer_id] = self._producers.get(producer_id, 0) + 1
        self.pending_bytes += entry.size

    def at(self, base: int) -> Assigned | None:
        """Return the entry that starts at this offset."""
        return self._by_base.get(base)

    def remove(self, entry: Assigned) -> None:
        """Remove a committed or sealed entry. All its requests must have been answered."""
        assert not entry.waiting
        del self._by_base[entry.base]
        self._open.pop(entry.base, None)
        if entry.producer is not None:
            producer_id = entry.producer[0]
            self._producers[producer_id] -= 1
            if not self._producers[producer_id]:
                del self._producers[producer_id]
        self.pending_bytes -= entry.size

    def wait(self, entry: Assigned, token: int, acks: int) -> None:
        """Attach an unanswered request to an entry."""
        entry.waiting.append((token, acks))
        self._by_token[token] = entry

    def forget(self, token: int) -> None:
        """Detach a request whose client no longer waits."""
        entry = self._by_token.pop(token, None)
        if entry is not None:
            entry.waiting = [each for each in entry.waiting if each[0] != token]

    def due(self, entry: Assigned, acks: tuple[int, ...]) -> list[int]:
        """Detach the entry's requests with one of these `acks`, and return their tokens."""
        due = [token for token, each in entry.waiting if each in acks]
        if due:
            entry.waiting = [each for each in entry.waiting if each[1] not in acks]
            for token in due:
                del self._by_token[token]
        return due

    def of_producer(self, producer_id: int) -> list[tuple[int, int, ProducerBatch]]:
        """Return an idempotent producer's uncommitted batches, in order."""
        return [
            each.producer
            for each in self._by_base.values()
            if each.producer is not None and each.producer[0] == producer_id
        ]


def sequenced(header: BatchHeader, base: int) -> tuple[int, int, ProducerBatch] | None:
    """Return the producer state for a batch placed at `base`; None if it is not idempotent."""
    if header.producer_id < 0 or header.base_sequence < 0:
        return None
    batch = ProducerBatch(
        header.base_sequence, header.last_sequence, base, base + header.last_offset_delta
    )
    return header.producer_id, header.producer_epoch, batch
