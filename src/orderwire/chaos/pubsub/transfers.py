"""A member's part in the scenes: numbered transfers, each in an ordering domain of its own."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

import orderwire as ow
from orderwire.chaos.pubsub.journal import Journal

BULK_BYTES, BULK_SAMPLES = 60_000, 500
"""The transfer is larger than a send buffer."""
_SAMPLES_PER_ALARM = 50
_HELD_SAMPLES = 20
_WORK_S = 0.002
_SEQ_BYTES = 4


class Transfers:
    """The public methods are commands. `call` calls a method of either API."""

    def __init__(
        self, participant: Any, call: Callable[..., Awaitable[Any]], journal: Journal, prefix: str
    ) -> None:
        self._participant, self._call = participant, call
        self._journal, self._prefix = journal, prefix
        self._blocking = not isinstance(participant, ow.Participant)

    async def hold(self) -> None:
        """Read slowly, with a short queue that makes the writer wait."""

        async def work(sample: ow.Sample) -> None:
            self._record("held", sample)
            await asyncio.sleep(_WORK_S)

        options = {"overflow": ow.Overflow.HOLD, "queue_samples_max": _HELD_SAMPLES}
        await self._reader("held", callback=work, **options)

    async def feed(self) -> None:
        """Write to `hold` as fast as it allows."""
        writer = await self._writer("held", 1)
        for seq in range(BULK_SAMPLES):
            await self._write(writer, "held", seq, BULK_BYTES)
        await self._finish(writer, "held")

    async def work(self) -> None:
        """Read a bulk transfer with a callback that occupies the event loop, and read alarms."""

        async def work(sample: ow.Sample) -> None:
            self._record("bulk", sample)
            time.sleep(_WORK_S)

        async def alarm(sample: ow.Sample) -> None:
            self._record("alarms", sample)

        await self._reader("bulk", callback=work)
        await self._reader("alarms", callback=alarm)

    async def flood(self) -> None:
        """Write the bulk transfer and the alarms for `work`."""
        bulk, alarms = await self._writer("bulk", 1), await self._writer("alarms", 1)
        for alarm, first in enumerate(range(0, BULK_SAMPLES, _SAMPLES_PER_ALARM)):
            await self._write(bulk, "bulk", first, BULK_BYTES, _SAMPLES_PER_ALARM)
            await self._write(alarms, "alarms", alarm, _SEQ_BYTES)
        await self._finish(alarms, "alarms")
        await self._finish(bulk, "bulk")

    async def view(self, frames: int) -> None:
        """Subscribe to `film`, and acknowledge this many frames."""
        seen = await self._writer("seen", 1) if frames else None
        reader = await self._reader("frames")
        if seen is None:
            return
        for _ in range(frames):
            self._record("frames", await self._take(reader))
            await self._call(seen.write, b"")

    async def film(self, frames: int, size: int, pause_s: float) -> None:
        """Write paced frames to two viewers.

        The next frame follows the healthy viewer's acknowledgement, so that viewer is never slow,
        however busy the machine is.
        """
        seen = await self._reader("seen")
        writer = await self._writer("frames", 2)
        for seq in range(frames):
            await self._write(writer, "frames", seq, size)
            await self._take(seen)
            await asyncio.sleep(pause_s)
        await self._finish(writer, "frames")

    def _topic(self, transfer: str) -> ow.Topic:
        name = f"{self._prefix}-{transfer}"
        return ow.Topic(name, ow.Fifo(domain=name))

    async def _reader(self, transfer: str, **options: Any) -> Any:
        return await self._call(self._participant.reader, self._topic(transfer), **options)

    async def _take(self, reader: Any) -> Any:
        return await self._call(reader.take if self._blocking else reader.read)

    async def _writer(self, transfer: str, readers: int) -> Any:
        writer = await self._call(self._participant.writer, self._topic(transfer))
        await self._call(writer.wait_matched, readers)
        return writer

    async def _write(
        self, writer: Any, transfer: str, first: int, size: int, count: int = 1
    ) -> None:
        numbers = range(first, first + count)
        payloads = [seq.to_bytes(_SEQ_BYTES).ljust(size, b"\0") for seq in numbers]
        write, data = (writer.write_many, payloads) if count > 1 else (writer.write, payloads[0])
        options = {"timeout_s": 0} if self._blocking else {}
        waited = False
        while True:
            try:
                await self._call(write, data, **options)
                break
            except (ow.BufferFullError, TimeoutError):
                waited, options = True, {}
                if not self._blocking:
                    await writer.drain()
        for seq in numbers:
            self._journal.record("sent", transfer=transfer, seq=seq, waited=waited)

    async def _finish(self, writer: Any, transfer: str) -> None:
        try:
            losses = await self._call(writer.flush)
        except ow.MessagesDroppedError as error:
            losses = error.counts
        self._journal.record("finished", transfer=transfer, losses=losses)

    def _record(self, transfer: str, sample: ow.Sample) -> None:
        self._journal.record(
            "taken",
            transfer=transfer,
            seq=int.from_bytes(sample.data[:_SEQ_BYTES]),
            size=len(sample.data),
            dropped_before=sample.dropped_before,
        )
