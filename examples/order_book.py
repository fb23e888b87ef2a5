"""Replicate an order book on two matching engines with total order.

Three traders publish bids and asks concurrently, to be matched first come, first served. Both
engines read both topics and make the same trades. Dora reads only the bids and sees them in the
same order as the engines. These three are the group's voters, so it needs no server.
"""

import asyncio
from collections import deque

from orderwire import Participant, Reader, SelectiveTotal, Topic

NAMES = ("engine-1", "engine-2", "dora", "ana", "ben", "carl")
MEMBERS = {name: f"127.0.0.1:{7441 + at}" for at, name in enumerate(NAMES)}
LOTS = 40


async def trade(participant: Participant, order: SelectiveTotal) -> None:
    """Alternate bids and asks as fast as backpressure allows."""
    bids = participant.writer(Topic("book/bids", order))
    asks = participant.writer(Topic("book/asks", order))
    await bids.wait_matched(3)
    await asks.wait_matched(2)
    for number in range(LOTS):
        for writer in (bids, asks):
            writer.write(f"{participant.name} {number}".encode())
            await writer.drain()
        await asyncio.sleep(0)


async def match(reader: Reader) -> list[tuple[str, str]]:
    """Match bids with asks in delivery order."""
    waiting: dict[str, deque[str]] = {"book/bids": deque(), "book/asks": deque()}
    trades = []
    for _ in range(3 * 2 * LOTS):
        sample = await reader.read()
        waiting[sample.topic].append(sample.data.decode())
        if all(waiting.values()):
            trades.append((waiting["book/bids"].popleft(), waiting["book/asks"].popleft()))
    return trades


async def main() -> None:
    order = SelectiveTotal(voters=("engine-1", "engine-2", "dora"))
    people = {name: Participant(name, members=MEMBERS) for name in NAMES}
    async with asyncio.TaskGroup() as opening:
        for each in people.values():
            opening.create_task(each.__aenter__())
    engines = [people[name].reader("book/*", order=order) for name in ("engine-1", "engine-2")]
    bids = people["dora"].reader("book/bids", order=order)
    matching = [asyncio.create_task(match(engine)) for engine in engines]
    await asyncio.gather(*(trade(people[name], order) for name in ("ana", "ben", "carl")))
    one, other = [await each for each in matching]
    seen = [(await bids.read()).data.decode() for _ in range(3 * LOTS)]
    print(f"{len(one)} trades; both engines agree: {one == other}")
    print(
        f"Dora saw the bids in the order in which they were served: {seen == [b for b, _ in one]}"
    )
    for each in reversed(people.values()):  # the voters last
        await each.close()


asyncio.run(main())
