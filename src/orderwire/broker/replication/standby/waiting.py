"""Produce requests that wait until enough replicas have their batches."""

from heapq import heappop, heappush

from orderwire.broker.log import LogAppended, Refused
from orderwire.broker.replication.effects import Answer, Effects
from orderwire.kafka.error_codes import ErrorCode


class PendingProduces:
    """Pending produce requests, ordered by the offset that they wait for."""

    def __init__(self) -> None:
        self._results: dict[int, LogAppended] = {}
        """Each pending token's response. Heap entries without one were forgotten."""
        self._for_all: list[tuple[int, int]] = []
        """Heap of (last offset, token) for acks=all, which waits for the high watermark."""
        self._for_disk: list[tuple[int, int]] = []
        """The same for acks=1, which waits for the leader's fsync."""

    def __len__(self) -> int:
        return len(self._results)

    def add(self, token: int, acks: int, result: LogAppended) -> None:
        """Hold a response until its last offset is committed or, for acks=1, synced."""
        self._results[token] = result
        heappush(self._for_disk if acks == 1 else self._for_all, (result.last_offset, token))

    def forget(self, token: int) -> None:
        """Drop the response to a request whose client no longer waits."""
        self._results.pop(token, None)

    def due(self, high_watermark: int, on_disk: int) -> Effects:
        """Remove and return the responses whose offsets have been reached."""
        effects: Effects = []
        for heap, limit in ((self._for_all, high_watermark), (self._for_disk, on_disk)):
            while heap and heap[0][0] < limit:
                _, token = heappop(heap)
                result = self._results.pop(token, None)
                if result is not None:
                    effects.append(Answer(token, result))
        return effects

    def fail(self, error: ErrorCode, reason: str) -> Effects:
        """Fail every pending request. Its batches may still be committed."""
        effects: Effects = [Answer(token, Refused(error, reason)) for token in self._results]
        self._results.clear()
        self._for_all.clear()
        self._for_disk.clear()
        return effects
