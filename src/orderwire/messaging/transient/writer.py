"""A writer that keeps a history and sends it to each newly matched reader."""

import asyncio
import secrets
from collections.abc import Sequence

from orderwire.messaging.envelopes import HeaderValues, Key
from orderwire.messaging.flow.flushing import report_losses
from orderwire.messaging.samples import Written
from orderwire.messaging.topic_domain import TopicDomain
from orderwire.messaging.topics import Topic
from orderwire.messaging.transient.history import META, TAG, TransientHistory
from orderwire.messaging.transient.keeper import HistoryKeeper
from orderwire.messaging.transient.transfers import Transfers
from orderwire.messaging.writer import Writer
from orderwire.records.samples import Envelope, Kept


class TransientWriter(Writer):
    """The writer of a `TransientLocal` topic."""

    def __init__(self, domain: TopicDomain, topic: Topic, depth: int, transfers: Transfers) -> None:
        self._history = TransientHistory(secrets.randbits(63) + 1, topic.name, depth)
        super().__init__(domain, topic, self._history.id)
        self._coalescer = None
        self._transfers, self._now = transfers, domain.clock.now
        self._keeper = HistoryKeeper(domain, self._outlet, self._history, transfers)

    @property
    def evicted(self) -> int:
        """Samples removed from the history because of its size limit."""
        return self._history.evicted

    async def _flush(self, timeout_s: float | None, strict: bool) -> dict[str, int]:
        """Wait for the histories that are being sent, and for the messages written so far."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._domain.sent()
                await self._transfers.sent()
        except TimeoutError:
            raise TimeoutError(
                f"after {timeout_s} s, the history of {self.topic.name!r} or "
                f"{self._domain.unacknowledged}"
            ) from None
        return report_losses([self._domain.take_losses()], strict)

    def close(self) -> None:
        """Close the writer and discard its history. Matched readers still receive theirs."""
        super().close()
        self._keeper.release()

    def write_unkept(self, data: bytes, key: Key = None, headers: HeaderValues = None) -> None:
        """Internal: write to the current readers only, and leave the history as it is."""
        if (coalescer := self._domain.coalescer) is None:
            self._prepare()
            super()._send(self._batch([data], key, headers, None), None)
            return
        self._coalescer = coalescer
        try:
            self._write(data, key, headers, None, None)
        finally:
            self._coalescer = None

    def _send(
        self, envelopes: Sequence[Envelope], lifetime_ns: int | None
    ) -> list[tuple[Written, int]]:
        history = self._history
        first = history.end or history.first
        live = [
            Envelope(each.data, each.key, each.headers, META.pack(TAG, history.id, sequence))
            for sequence, each in enumerate(envelopes, first)
        ]
        sent = super()._send(live, lifetime_ns)
        numbered, ranks = enumerate(envelopes, first), self._keeper.ranks
        for written, count in sent or [(Written(-1, self._now(), 0), len(envelopes))]:
            for place in range(count):
                sequence, each = next(numbered)
                kept = Kept(sequence, each, written.number, written.stamp, place, next(ranks))
                history.add(kept, each.size)
        return sent
