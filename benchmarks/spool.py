"""The spool: its cost while the log is up, and the speed at which it uploads a backlog.

write  Samples per second from the first write to the end of a flush, with and without a spool.
drain  Bytes per second of a backlog of 500 kB samples, against a plain confluent-kafka producer.
live   Median delay of paced samples to another process, during that upload and without one.
"""

import asyncio
import multiprocessing
import os
import socket
import statistics
import tempfile
import time
from pathlib import Path

import harness
from confluent_kafka import Producer

from orderwire import Fifo, Participant, Persistent, Topic, sync
from orderwire.server.broker import BrokerProcess

FRAME_BYTES = 500_000
PACED_SAMPLES = 1_000


async def write(brokers: str, spool: Path | None, size: int, count: int, *, online: bool) -> float:
    async with Participant("robot", brokers=brokers, spool=spool) as participant:
        writer = participant.writer(Topic("bench", Fifo(), durability=Persistent()))
        flush = participant.flush if online else participant.flush_spool
        await flush()
        payload, began = os.urandom(size), time.perf_counter()
        for _ in range(count):
            writer.write(payload)
            await writer.drain()
        await flush()
        return count / (time.perf_counter() - began)


async def upload(brokers: str, spool: Path) -> float:
    began = time.perf_counter()
    async with Participant("robot", brokers=brokers, spool=spool) as participant:
        count = participant.spool.samples
        await participant.flush()
        return count * FRAME_BYTES / (time.perf_counter() - began)


def listen(results) -> None:
    with sync.Participant("listener") as participant:
        reader, delays = participant.reader("pose", order=Fifo()), []
        while True:
            if (sample := reader.take()).data:
                delays.append(time.monotonic_ns() - int(sample.data))
            else:
                results.send(statistics.median(delays) / 1_000)
                delays.clear()


async def pace(brokers: str, spool: Path, results, *, uploads: bool) -> float:
    async with Participant("robot", brokers=brokers, spool=spool) as participant:
        writer = participant.writer(Topic("pose", Fifo()))
        await writer.wait_matched()
        for number in range(PACED_SAMPLES):
            await asyncio.sleep(0.01)
            if uploads and not participant.spool.samples:
                assert number > 50, "the backlog is too small"
                break
            writer.write(b"%320d" % time.monotonic_ns())
        writer.write(b"")
        await participant.flush()
        return results.recv()


def produce(brokers: str, count: int) -> float:
    payload, began = os.urandom(FRAME_BYTES), time.perf_counter()
    settings = {"enable.idempotence": True, "queue.buffering.max.kbytes": 64 << 10}
    producer = Producer({"bootstrap.servers": brokers} | settings)
    sent = 0
    while sent < count:
        try:
            producer.produce("bench", payload, partition=0)
            sent += 1
        except BufferError:
            producer.poll(0.01)
    producer.flush()
    return count * FRAME_BYTES / (time.perf_counter() - began)


def run(folder: Path, total_bytes: int) -> dict[str, tuple[float, float]]:
    """Return the rate with the spool, and that of its baseline, by case."""
    rates, frames = {}, total_bytes // FRAME_BYTES
    with BrokerProcess.start(folder / "log", tied=True) as broker, socket.socket() as closed:
        for size, count in (64, total_bytes // 5_000), (FRAME_BYTES, frames // 5):
            spooled, plain = (
                asyncio.run(write(broker.address, spool, size, count, online=True))
                for spool in (folder / "spool", None)
            )
            rates[f"writes_of_{size}_bytes_per_s"] = spooled, plain
        closed.bind(("127.0.0.1", 0))
        nowhere = f"127.0.0.1:{closed.getsockname()[1]}"
        asyncio.run(write(nowhere, folder / "spool", FRAME_BYTES, frames, online=False))
        plain = produce(broker.address, frames)  # afterwards, it would reuse the spool's memory
        rates["drain_bytes_per_s"] = asyncio.run(upload(broker.address, folder / "spool")), plain
        asyncio.run(write(nowhere, folder / "spool", FRAME_BYTES, frames, online=False))
        context = multiprocessing.get_context("spawn")
        results, theirs = context.Pipe()
        (listener := context.Process(target=listen, args=[theirs], daemon=True)).start()
        rates["live_delay_us"] = tuple(
            asyncio.run(pace(broker.address, folder / "spool", results, uploads=uploads))
            for uploads in (True, False)
        )
        listener.kill()
    return rates


def main() -> None:
    options = harness.arguments(__doc__, repeats=3).parse_args()
    runs = []
    for _ in range(options.repeats):
        with tempfile.TemporaryDirectory() as folder:
            os.environ["ORDERWIRE_RUNTIME_DIR"] = f"{folder}/runtime"
            os.environ.pop("ORDERWIRE_ADDRESS", None)
            runs.append(run(Path(folder), 250_000_000 if options.quick else 5_000_000_000))
    cases = {case: [each[case] for each in runs] for case in runs[0]}
    harness.report(
        "spool",
        ours={case: [round(ours) for ours, _ in pairs] for case, pairs in cases.items()},
        rivals={case: [round(other) for _, other in pairs] for case, pairs in cases.items()},
        ratios={
            case: round(statistics.median(ours / other for ours, other in pairs), 3)
            for case, pairs in cases.items()
        },
        repeats=options.repeats,
        as_json=options.json,
    )


if __name__ == "__main__":
    main()
