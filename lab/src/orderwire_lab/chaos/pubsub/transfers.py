"""A member's part in the scenes: numbered transfers, by default in separate ordering domains."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from itertools import product
from typing import Any

import orderwire as ow
from orderwire_lab.chaos.journal import Journal

BULK_BYTES, BULK_SAMPLES = 60_000, 500
"""The transfer is larger than a send buffer."""
POSES = 20_000
"""More than the 16,384 timestamps that `Unordered` remembers of a sender."""
_FIRST_ORDERS = tuple(product(("fifo", "unordered"), ("known", "new")))
FIRST_WRITES = len(_FIRST_ORDERS)
_POSE_PAUSE_S = 0.000_1
"""Keeps the poses from being sent as bursts."""
_POSES_PER_CALL = 100
_MAP_BYTES = 30_000_000
_SCANS = 200
_NEW_WRITERS = 5
"""The declarations of the first few leave at once, and those of the others in a later batch."""
_START_UP_S = 0.5
_SAMPLES_PER_ALARM = 50
_HELD_SAMPLES = 20
_WORK_S = 0.002
_SEQ_BYTES = 4


class TransferCommands:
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

        await self._reader(
            "held", callback=work, overflow=ow.Overflow.HOLD, queue_samples_max=_HELD_SAMPLES
        )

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

    async def log(self, transfer: str, order: str) -> None:
        """Read the earlier traffic of `scan`."""
        await self._reader(transfer, self._order(order, "scan"), callback=self._taken)

    async def watch(self, group: str, order: str | None) -> None:
        """Read a group of topics with a pattern. Without `order`, follow the writers."""
        chosen = None if order is None else self._order(order, group.partition("/")[0])
        pattern = f"{self._prefix}-{group}/*"
        await self._call(self._participant.reader, pattern, order=chosen, callback=self._taken)
        self._journal.record("watching", transfer=group)

    async def scan(self, transfer: str, order: str) -> None:
        """Write small samples once a reader is matched."""
        writer = await self._writer(transfer, 1, self._order(order, "scan"))
        for seq in range(_SCANS):
            await self._write(writer, transfer, seq, _SEQ_BYTES)
            await asyncio.sleep(_WORK_S)
        await self._finish(writer, transfer)

    async def follow(self) -> None:
        """Read `start_up` without an order, as a member of half of its ordering domains."""
        for order in "fifo", "unordered":
            await self._writer(f"status-{order}", 0, self._order(order, "known"))
        await self.watch("plant", None)

    async def start_up(self) -> None:
        """Create writers, write to the last one at once, and keep the event loop busy."""
        await self._writer("plant/ready", 1)  # now this member knows the reader
        writers = []
        for seq, (order, domain) in enumerate(_FIRST_ORDERS):
            chosen = self._order(order, domain)
            for axis in range(_NEW_WRITERS - 1):
                await self._writer(f"axis/{seq}/{axis}", 0, chosen)
            writers.append(await self._writer(f"plant/first-{seq}", 0, chosen))
            await self._write(writers[-1], "plant/first", seq, _SEQ_BYTES)
            time.sleep(_START_UP_S)
            await asyncio.sleep(_START_UP_S)
        for writer in writers:
            await self._finish(writer, "plant/first")

    async def track(self) -> None:
        """Read the map and the poses of `drive`."""
        for transfer in "map", "poses":
            options = {"callback": self._taken, "overflow": ow.Overflow.HOLD}
            await self._reader(transfer, self._order("unordered", "robot"), **options)

    async def drive(self) -> None:
        """Write a large map, and then single poses in the same ordering domain."""
        order = self._order("unordered", "robot")
        maps, poses = await self._writer("map", 1, order), await self._writer("poses", 1, order)
        await self._write(maps, "map", 0, _MAP_BYTES)

        def write_poses(first: int) -> None:
            for seq in range(first, first + _POSES_PER_CALL):
                poses.write(seq.to_bytes(_SEQ_BYTES))
                self._journal.record("sent", transfer="poses", seq=seq, waited=False)
                due = time.monotonic() + _POSE_PAUSE_S
                while time.monotonic() < due:
                    pass  # on a busy machine, the shortest sleep takes milliseconds

        for first in range(0, POSES, _POSES_PER_CALL):
            if not self._blocking:
                await poses.drain()
            await self._call(write_poses, first)
            await asyncio.sleep(_WORK_S)
        await self._finish(poses, "poses")
        await self._finish(maps, "map")

    def _order(self, order: str, domain: str) -> ow.Order:
        return {
            "fifo": ow.Fifo(domain=f"{self._prefix}-{domain}"),
            "unordered": ow.Unordered(domain=f"{self._prefix}-{domain}"),
            "total": ow.SelectiveTotal(group=self._prefix),  # the round's group has a relay
        }[order]

    def _topic(self, transfer: str, order: ow.Order | None) -> ow.Topic:
        return ow.Topic(f"{self._prefix}-{transfer}", order or self._order("fifo", transfer))

    async def _reader(self, transfer: str, order: ow.Order | None = None, **options: Any) -> Any:
        return await self._call(self._participant.reader, self._topic(transfer, order), **options)

    async def _take(self, reader: Any) -> Any:
        return await self._call(reader.take if self._blocking else reader.read)

    async def _writer(self, transfer: str, readers: int, order: ow.Order | None = None) -> Any:
        writer = await self._call(self._participant.writer, self._topic(transfer, order))
        if readers:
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

    async def _taken(self, sample: ow.Sample) -> None:
        """Record a sample of the topic `PREFIX-TRANSFER` or `PREFIX-TRANSFER-NUMBER`."""
        self._record(sample.topic.split("-")[1], sample)

    def _record(self, transfer: str, sample: ow.Sample) -> None:
        self._journal.record(
            "taken",
            transfer=transfer,
            seq=int.from_bytes(sample.data[:_SEQ_BYTES]),
            size=len(sample.data),
            dropped_before=sample.dropped_before,
        )
