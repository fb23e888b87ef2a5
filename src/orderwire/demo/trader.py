"""A trader: writes updates of all instruments to the order book, and keeps those that it reads."""

import asyncio
from hashlib import blake2b
from random import Random
from typing import Any

import msgspec

from orderwire.base import NS_PER_MS
from orderwire.demo.children import Parent
from orderwire.demo.settings import (
    BOOK,
    BOOK_INTERVAL_MS,
    BOOK_UPDATES,
    FLOOR,
    INSTRUMENTS,
    TRADER_SESSION_MS,
    PriceUpdate,
    TraderSettings,
)
from orderwire.participant import Participant, Sample, SelectiveTotal, Topic, Trace, Writer


class _Book:
    """The current price of each instrument with its writer, and a digest of its updates.

    The last update wins, so books are equal only if the updates arrived in the same order.
    """

    def __init__(self) -> None:
        self.updates: list[PriceUpdate] = []
        self.longest_pause_ns = 0
        self._digests: dict[str, bytes] = {}
        self._stands: dict[str, str] = {}

    def update(self, sample: Sample) -> None:
        if self.updates:
            pause_ns = sample.delivered - self.updates[-1].time_ns
            self.longest_pause_ns = max(self.longest_pause_ns, pause_ns)
        self.updates.append(
            PriceUpdate(sample.delivered, sample.topic, sample.source, sample.number)
        )
        said = f"{sample.source} {sample.data.decode()}"
        self._stands[sample.topic] = said
        before = self._digests.get(sample.topic, b"")
        self._digests[sample.topic] = blake2b(before + said.encode(), digest_size=8).digest()

    def told(self) -> dict[str, Any]:
        """Return the book as it is reported to the parent process."""
        return {
            "updates": self.updates,
            "longest_pause_ms": round(self.longest_pause_ns / NS_PER_MS, 1),
            "stands": self._stands,
            "digests": {topic: digest.hex() for topic, digest in self._digests.items()},
        }


async def _trade(writers: list[Writer], chance: Random) -> int:
    """Write updates to the instruments round-robin, and return their number."""
    written = 0
    for _ in range(BOOK_UPDATES):
        for writer in writers:
            await writer.drain()
            written += writer.write(b"%d" % chance.randrange(9_000, 11_000)) is not None
        await asyncio.sleep(BOOK_INTERVAL_MS / 1_000)
    return written


async def _run(leader: Parent) -> None:
    settings = msgspec.json.decode(await leader.settings(), type=TraderSettings)
    order = SelectiveTotal(group=BOOK, least=settings.traders, session_ms=TRADER_SESSION_MS)
    book = _Book()
    async with Participant(
        settings.name,
        domain=FLOOR,
        zookeeper=settings.zookeeper,
        trace=Trace(run=settings.run, path=settings.trace),
    ) as trader:
        trader.reader(settings.reads, order=order, callback=book.update)
        writers = [trader.writer(Topic(name, order)) for name in INSTRUMENTS]
        for writer in writers:
            await writer.wait_matched(settings.readers[writer.topic.name])
        leader.say("ready")
        if await leader.order() is None:
            return
        written = await _trade(writers, Random(settings.name))
        await trader.flush()
        leader.say("traded", written=written)
        if await leader.order() is None:
            return
        await trader.drain()
    leader.say("left", **book.told())


if __name__ == "__main__":
    asyncio.run(_run(Parent()))
