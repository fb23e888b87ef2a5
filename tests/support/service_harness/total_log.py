"""Groups with a persistent topic, and the faults of their members."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from broker_harness.persistent_topics import consume, persistent
from discovered import until
from msgspec.structs import replace
from polling import DEADLINE_S
from view_cluster import relay_of

from orderwire import PersistenceError
from service_harness.voter_groups import ORDER, domain_of, people

SOLE_VOTER = replace(ORDER, voters=("a",))


@asynccontextmanager
async def members(brokers, name, zookeeper=None, **options):
    """Starts the members of a group in ZooKeeper, or without one of a group whose voter is `a`."""
    async with AsyncExitStack() as stack:
        order = replace(SOLE_VOTER, group=name)
        if zookeeper is not None:
            await stack.enter_async_context(relay_of(zookeeper, name))
            order = replace(order, voters=(), zookeeper=zookeeper)
        group = await stack.enter_async_context(
            people("client", "late", brokers=brokers, **options)
        )
        group.order = order
        yield group


@asynccontextmanager
async def service(brokers, name, zookeeper=None, *, client=None, trace=None, **durability):
    """Two replicas, `a` and `b`, and a `client` with a matched writer."""
    async with members(brokers, name, zookeeper, trace=trace) as group:
        group.topic = topic = persistent(name, group.order, **durability)
        group.a, group.b = await group.start("a"), await group.start("b")
        group.client = await group.start("client", **client or {})
        group.readers = [each.reader(topic, start="earliest") for each in (group.a, group.b)]
        group.writer = group.client.writer(topic)
        await group.writer.wait_matched(2, DEADLINE_S)
        for each in (group.a, group.b, group.client) if zookeeper else ():
            await until(lambda each=each: domain_of(each).agreed.complete)
        yield group


def stop_appending(participant):
    """Keep a writer's records in its buffer, as in the moment after their delivery."""
    participant._persistent._appender._produce = lambda stream: False


def resume_appending(participant):
    del participant._persistent._appender._produce


async def crash(participant):
    """End a participant without letting it append anything more."""
    if (appender := participant._persistent._appender) is not None:
        close = appender.close
        appender.close = lambda timeout_s: close(0)
    domain = domain_of(participant)
    if domain.order.voters:
        domain._links.send = lambda peer, frame: None
    else:
        domain._group._member.close()
    with suppress(PersistenceError):
        await participant.close(linger_s=0)


async def exclude(*participants):
    """Exclude members at the same moment, and wait until they have noticed."""
    groups = {each: domain_of(each)._group for each in participants}
    for group in groups.values():
        group._exclude("the test wants it")
    while any(
        domain_of(each)._group is group and not domain_of(each).lost
        for each, group in groups.items()
    ):
        await asyncio.sleep(0)


async def settled(*participants):
    """Wait until these members hold no sample."""
    await until(lambda: not any(domain_of(each).log.held.size for each in participants))


async def values(brokers, name, partitions=1):
    """What a plain Kafka consumer reads."""
    return [
        record.value()
        for partition in range(partitions)
        for record in await asyncio.to_thread(consume, brokers, name, partition)
    ]
