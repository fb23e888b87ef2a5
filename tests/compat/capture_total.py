"""The parts of `capture.py` for total-order groups and replicated services."""

import asyncio

from bridge_harness.released_robots import start_broker
from broker_harness.persistent_topics import numbers, take
from polling import DEADLINE_S
from release_harness import journal
from service_harness.total_log import crash, service, settled
from service_harness.voter_groups import VOTERS, people
from view_cluster import QUICK

from orderwire import Position
from orderwire.net.zookeeper.server import managed_zookeeper


def voters(folder):
    """The log of a group with voters. See `_group_log`."""
    return _group_log(folder)


def zookeeper(folder):
    """The log of a group in ZooKeeper, without ZooKeeper's own data. See `_group_log`."""
    with managed_zookeeper(settings=QUICK) as server:
        return _group_log(folder, server.address)


def _group_log(folder, zookeeper=None):
    """A group's log, and the spool of its writer `client`, which has died.

    That writer wrote the samples 0 to 7, and the member `a` then wrote 8 and 9. The position
    `auditor` is after sample 3. The result has the token of each sample, from a reader that got
    them live.
    """

    async def write(brokers):
        options = {"client": {"spool": folder / "spool"}, "retention_ms": -1}
        async with service(brokers, "ledger", zookeeper, **options) as group:
            auditor = group.b.reader(group.topic, start=Position("auditor"))
            group.writer.write_many(numbers(8))
            samples, _ = [await take(reader, 8) for reader in group.readers]
            await group.client.flush_spool(DEADLINE_S)
            await crash(group.client)
            group.a.writer(group.topic).write_many(numbers(8, 10))
            await group.a.flush(DEADLINE_S)
            if zookeeper:
                await settled(group.a, group.b)  # they append what the dead writer has not
            await take(auditor, 4)
            await auditor.commit()
            return [each.token for each in samples + await take(group.readers[0], 2)]

    with start_broker(folder / "broker") as broker:
        return {"tokens": asyncio.run(write(broker.address))}


def replicas(folder):
    """A log with the entries 0 to 9, the directories of three voters, and two snapshots.

    The snapshot of `a` has all entries, and that of `b` has 0 to 5.
    """

    async def submit(brokers):
        async with people(brokers=brokers) as group:
            a, b, c = [await journal.start_voter(group, folder, name) for name in VOTERS]
            c.writer(journal.ENTRIES)  # a voter joins with its first writer or reader
            async with journal.replica(a, folder, "a") as whole:
                async with journal.replica(b, folder, "b") as partial:
                    for number in range(6):
                        await partial.submit(journal.Entry(number), DEADLINE_S)
                for number in range(6, 10):
                    await whole.submit(journal.Entry(number), DEADLINE_S)

    with start_broker(folder / "broker") as broker:
        asyncio.run(submit(broker.address))
    return {}


PARTS = (voters, zookeeper, replicas)
