"""Connected participants for tests that run under every ordering guarantee."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from typing import Any

import pytest
from discovered import until
from loopback import free_members
from polling import DEADLINE_S, NEVER_S

from orderwire import (
    DeltaCausal,
    Fifo,
    Participant,
    Published,
    Reader,
    Sample,
    SelectiveTotal,
    Topic,
    Unordered,
)
from orderwire.messaging.total.sockets.relay import ChannelRelay
from orderwire.net.addresses import join_address

_ORDERS = {
    "unordered": Unordered(),
    "fifo": Fifo(),
    "causal": DeltaCausal(lifetime_ms=NEVER_S * 1_000),
    "published": Published(algorithm="kshemkalyani-singhal"),
    "voters": SelectiveTotal(voters=("voter",)),
}
every_order = pytest.mark.parametrize("kind", [*_ORDERS, "total"])


@asynccontextmanager
async def group(kind: str = "fifo", *more: str, **options: Any) -> AsyncIterator[list[Any]]:
    """Yield the order, ana, ben and any further participants."""
    async with AsyncExitStack() as stack:
        if (order := _ORDERS.get(kind)) is None:
            relay = await ChannelRelay.open(("127.0.0.1", 0))
            stack.push_async_callback(relay.close)
            order = SelectiveTotal(relay=join_address(*relay.address))
        members = free_members("ana", "ben", *more, *getattr(order, "voters", ()))
        people = []
        for name in members:
            each = Participant(name, members=members, restarted=False, **options)
            people.append(await each.__aenter__())
            stack.push_async_callback(each.close, linger_s=0)
        if kind == "voters":  # the others are its clients, and ben has joined
            for each in people.pop(), people[1]:
                each.writer(Topic("unused", order)).close()
                await until(lambda each=each: not each._domains[order.key].unready())
        yield [order, *people]


async def learn(learner: Participant, other: Participant) -> None:
    """Wait until one participant knows all readers that the other has created so far."""
    name = f"barrier/{other.name}/{learner.counters.written}"
    other.responder(name, lambda _: None)
    await learner.wait_responders(name, timeout_s=DEADLINE_S)
    await learner.request(name, timeout_s=DEADLINE_S)


@contextmanager
def without_control_messages(participant):
    """Postpone the control messages that a participant receives until the block ends."""
    matching, calls = participant.matching, []
    matching.control = lambda member, data: calls.append((member, bytes(data)))
    yield
    del matching.control
    for arguments in calls:
        matching.control(*arguments)


async def take(reader: Reader, count: int) -> list[Sample]:
    return [await reader.read(DEADLINE_S) for _ in range(count)]
