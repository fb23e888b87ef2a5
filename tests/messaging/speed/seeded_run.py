"""Prints the modules that run compiled, and the deliveries of seeded runs, as JSON."""

import asyncio
import importlib
import json
import random
import zlib

from loopback import free_members

from orderwire import DeltaCausal, Fifo, Impairment, Participant, Topic, Unordered
from orderwire._compiled import MODULES


async def deliveries(order, seed):
    rng, members, samples = random.Random(seed), free_members("ana", "ben"), asyncio.Queue()
    lossy = Impairment(seed=seed, jitter_mean_ms=1, loss_ratio=0.3, duplicate_ratio=0.05)
    async with (
        Participant("ana", members=members, restarted=False, impairment=lossy) as ana,
        Participant("ben", members=members, restarted=False) as ben,
    ):
        ben.reader("*", order=order, callback=samples.put_nowait)
        writers = [ana.writer(Topic(name, order=order)) for name in "ab"]
        for writer in writers:
            await writer.wait_matched()
        total = 0
        for _ in range(40):
            writer, kind = rng.choice(writers), rng.choice(["batch", "keyed", "plain", "plain"])
            sizes = [0, 1, 9] if kind == "batch" else [0, 1, 64, 300, 5_000]
            data = [rng.randbytes(size) for size in rng.choices(sizes, k=rng.randint(1, 30))]
            total += len(data)
            if kind == "batch":
                writer.write_many(data)
            else:
                for each in data:
                    writer.write(each, key="k" if kind == "keyed" else None)
            if rng.random() < 0.7:
                await asyncio.sleep(0.001)
        found = [await samples.get() for _ in range(total)]
        assert ana.counters.retransmitted > 0
    rows = [(s.number, s.place, s.topic, repr(s.key), zlib.crc32(s.data)) for s in found]
    return sorted(rows) if isinstance(order, Unordered) else rows


if __name__ == "__main__":
    orders = Unordered(), Fifo(), DeltaCausal(lifetime_ms=60_000)
    runs = [asyncio.run(deliveries(order, seed)) for seed, order in enumerate(orders)]
    compiled = [n for n in MODULES if importlib.import_module(n).__spec__.origin.endswith(".so")]
    print(json.dumps({"compiled": compiled, "runs": runs}))
