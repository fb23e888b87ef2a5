"""Measure the size of causal metadata, and how long a bound on it delays messages.

Real participants write at a steady rate over loopback. Each writes its own topic, which the next
`--readers` members read, so that a message names predecessors that its readers did not get.
"""

import argparse
import asyncio
import json
import statistics
from contextlib import AsyncExitStack

from orderwire import DeltaCausal, Order, Participant, Published, Topic, Writer

LIFETIME_MS = 250
TAG_BYTES_MAX = 32
ORDERS = {
    "`DeltaCausal`, unbounded": DeltaCausal(lifetime_ms=LIFETIME_MS),
    f"`DeltaCausal`, `tag_bytes_max={TAG_BYTES_MAX}`": DeltaCausal(
        lifetime_ms=LIFETIME_MS, tag_bytes_max=TAG_BYTES_MAX
    ),
    **{
        f"`{name}`, `max_cb=4`": Published(algorithm=name, lifetime_ms=LIFETIME_MS, max_cb=4)
        for name in ("yoshimoto-maxcb", "yoshimoto-maxcb-oldest")
    },
}


async def measure(
    order: Order, members: int, readers: int, rate: int, seconds: float
) -> dict[str, float]:
    """Return the metadata per copy of a message, the delays and the delivered share."""
    topics = [Topic(f"bounded/{at}", order) for at in range(members)]
    delays: list[float] = []
    count = round(rate * seconds)

    async def write(writer: Writer, index: int) -> None:
        await asyncio.sleep(index / members / rate)
        for _ in range(count):
            writer.write(bytes(64))
            await asyncio.sleep(1 / rate)

    async with AsyncExitStack() as stack:
        group = [
            await stack.enter_async_context(Participant(at, domain="bounded", restarted=False))
            for at in range(members)
        ]
        for at, topic in enumerate(topics):
            for step in range(1, readers + 1):
                reading = group[(at + step) % members]
                reading.reader(topic, callback=lambda sample: delays.append(sample.delay_ms))
        writers = [member.writer(topic) for member, topic in zip(group, topics, strict=True)]
        for writer in writers:
            await writer.wait_matched(readers, 30)
        await asyncio.gather(*map(write, writers, range(members)))
        await asyncio.sleep(2 * LIFETIME_MS / 1_000)
        control_bytes = sum(member.counters.control_bytes for member in group)
    copies = count * members * readers
    return {
        "metadata_bytes": control_bytes / copies,
        "median_ms": statistics.median(delays),
        "p99_ms": statistics.quantiles(delays, n=100)[-1],
        "delivered_percent": 100 * len(delays) / copies,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, default=16)
    parser.add_argument("--readers", type=int, default=4, help="of each member's topic")
    parser.add_argument("--rate", type=int, default=20, help="messages per second and member")
    parser.add_argument("--seconds", type=float, default=4)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    if not 0 < options.readers < options.members:
        parser.error(f"--readers must be from 1 to {options.members - 1}, got {options.readers}")
    load = options.members, options.readers, options.rate, options.seconds
    results = {label: asyncio.run(measure(order, *load)) for label, order in ORDERS.items()}
    if options.json:
        print(json.dumps(results))
        return
    for label, figures in results.items():
        print(f"{label}: " + ", ".join(f"{name} {value:.1f}" for name, value in figures.items()))


if __name__ == "__main__":
    main()
