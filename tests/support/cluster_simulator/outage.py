"""ZooKeeper outages in the simulated cluster, with a check that no broker acts as a stale leader.

Replay or sweep: PYTHONPATH=tests/support python -m cluster_simulator.outage MODE FIRST [COUNT]
"""

import asyncio
import contextlib
import sys
from collections import defaultdict
from itertools import count, pairwise

from cluster_simulator import zookeeper
from cluster_simulator.clients import Client, _base_offset, _error_codes, _produce_request
from cluster_simulator.cluster import SESSION_S
from cluster_simulator.scenario import Scenario, simulate

from orderwire.broker.replication.settings import Mode
from orderwire.broker.wire.records import KafkaRecord

PROBED = ("probed", 0)
GROUP = "probes"
KINDS = ("acks=1", "acks=all", "Fetch", "ListOffsets", "OffsetCommit", "OffsetFetch", "ListGroups")


class Outages(Scenario):
    """ZooKeeper stops, and returns for only some brokers, which lose their links to the others.

    Besides the usual clients, probes send every kind of request to every broker, ignoring the
    metadata. A response must reflect all that was acknowledged before its request was sent.
    """

    def __init__(self, cluster, features, seconds):
        super().__init__(cluster, features, seconds)
        self.power_fails = False
        self.served = defaultdict(list)
        """When each kind of probe succeeded."""
        self.stale = []
        self._end = 0
        self._epoch = 0
        self._committed = -1
        self._commits = count()

    def faults(self):
        probes = [self._probe(each.number) for each in self.cluster.machines]
        return [self._outages(), self._commit(), *probes]

    async def _create_topics(self):
        await super()._create_topics()
        topic = {"name": PROBED[0], "num_partitions": 1, "replication_factor": 3}
        await Client("admin", self.cluster).call(None, "CreateTopics", 7, topics=[topic])

    @contextlib.contextmanager
    def zookeeper_down(self):
        self.cluster.log_event("ZooKeeper stops")
        self.loop.down.add(frozenset([zookeeper.HOST]))
        yield
        self.cluster.log_event("ZooKeeper starts")
        self.loop.down.discard(frozenset([zookeeper.HOST]))

    async def _outages(self):
        cluster, rng = self.cluster, self.rng
        while not self.workloads.stopping:
            await asyncio.sleep(rng.uniform(2, 4))
            with self.zookeeper_down():
                await asyncio.sleep(SESSION_S * rng.uniform(0.5, 3))
            leaders = [
                number
                for place, replicas in cluster.partitions().items()
                for number, one in replicas.items()
                if one["original"] == number and place == PROBED
            ]
            cut = [
                each for each in cluster.machines if each.number in leaders or rng.random() < 0.2
            ]
            others = [zookeeper.HOST]
            if rng.random() < 0.8:
                others += [each.host for each in cluster.machines if each not in cut]
            links = {frozenset([each.host, other]) for each in cut for other in others}
            cluster.log_event(f"down: {sorted(map(sorted, links))}")
            self.loop.down |= links
            if rng.random() < 0.7:  # It was running but unreachable, so sessions have expired.
                for session, client in list(cluster.zookeeper.clients.items()):
                    if client.process.machine in cut:
                        cluster.zookeeper.end(session)
            began = self.loop.time()
            await asyncio.sleep(rng.uniform(3, 9))
            cluster.log_event("all links are up")
            self.loop.down -= links
            self.disturbed.append((began - 1, self.loop.time() + 2))

    async def _commit(self):
        client = Client("committer", self.cluster)
        while not self.workloads.stopping:
            await asyncio.sleep(0.2)
            offset = next(self._commits)
            topics = [{"name": PROBED[0], "partitions": [{"committed_offset": offset}]}]
            body = {"group_id": GROUP, "topics": topics}
            if await client.attempt(("group", GROUP), "OffsetCommit", 7, body):
                self._committed = offset
                self.served["OffsetCommit"].append(self.loop.time())

    async def _probe(self, broker):
        """Each kind has its own connection, so that one that waits does not delay the others."""

        async def repeat(kind):
            client = Client(f"probe-{broker}", self.cluster)
            while not self.workloads.stopping:
                await asyncio.sleep(self.rng.uniform(0, 0.6))
                with contextlib.suppress(OSError):
                    await self._check(client, broker, kind)

        await asyncio.gather(*(repeat(kind) for kind in KINDS if kind != "OffsetCommit"))

    async def _check(self, client, broker, kind):
        end, committed, sent = self._end, self._committed, self.loop.time()
        epoch = self._epoch
        response = await client.call_api(broker, *self._request(kind))
        if any(_error_codes(response)):
            if kind == "Fetch" and 1 in _error_codes(response):
                self._stale(broker, kind, sent, "OFFSET_OUT_OF_RANGE", end)
            return
        found = least = 0
        if kind.startswith("acks"):
            found, least = _base_offset(response), end
            if kind == "acks=all":
                self._end = max(self._end, found + 1)
            if self.cluster.mode is Mode.ACTIVE_STANDBY:  # in other modes, followers answer too
                self._check_epoch(broker, kind, sent, found, epoch)
        elif kind == "ListOffsets" and self.cluster.mode is not Mode.ACTIVE_ACTIVE_LANES:
            found, least = response.topics[0].partitions[0].offset, end  # a lane's owner may lag
        elif kind == "OffsetFetch":
            found, least = response.topics[0].partitions[0].committed_offset, committed
        elif kind == "ListGroups" and GROUP not in [each.group_id for each in response.groups]:
            return
        self.served[kind].append(self.loop.time())
        if found < least:
            self._stale(broker, kind, sent, found, least)

    def _check_epoch(self, broker, kind, sent, offset, least):
        """Offsets do not reveal a stale leader whose log is longer than its successor's."""
        partitions = self.cluster.machines[broker].server.broker.all_partitions()
        (probed,) = (each for each in partitions if (each.topic, each.index) == PROBED)
        epoch = probed.log.epochs.at(offset)
        if epoch < least:
            self._stale(broker, kind, sent, f"epoch {epoch}", f"epoch {least}")
        if kind == "acks=all":
            self._epoch = max(self._epoch, epoch)

    def _stale(self, broker, kind, sent, found, least):
        self.stale.append(
            f"stale leader: broker {broker} answered {kind}, sent at {sent:.3f}, with {found},"
            f" although {least} had been acknowledged"
        )

    def _request(self, kind):
        if kind.startswith("acks"):
            acks = 1 if kind == "acks=1" else -1
            return "Produce", 9, _produce_request(PROBED, [KafkaRecord(b"probe")], acks)
        if kind == "Fetch":
            wanted = {"fetch_offset": self._end, "partition_max_bytes": 1_000}
            return kind, 10, {"topics": [{"topic": PROBED[0], "partitions": [wanted]}]}
        if kind == "ListOffsets":
            return kind, 5, {"topics": [{"name": PROBED[0], "partitions": [{"timestamp": -1}]}]}
        if kind == "OffsetFetch":
            topics = [{"name": PROBED[0], "partition_indexes": [0]}]
            return kind, 7, {"group_id": GROUP, "topics": topics}
        return kind, 4, {}

    def audit(self):
        return self.stale + super().audit()


class LongOutage(Outages):
    """ZooKeeper stops once, for longer than a broker tries to resume a session."""

    START_S, LENGTH_S = 3, 34

    async def _outages(self):
        await asyncio.sleep(self.START_S)
        self._began = self.loop.time()
        with self.zookeeper_down():
            await asyncio.sleep(self.LENGTH_S)

    def audit(self):
        problems = super().audit()
        for kind in KINDS:
            times = [self._began, *self.served[kind], self._began + self.LENGTH_S]
            times = sorted(each for each in times if self._began <= each <= times[-1])
            if (gap := max(b - a for a, b in pairwise(times))) > 2:
                problems.append(f"no broker served {kind} for {gap:.1f} s")
        return problems


def main(mode, first, count="1"):
    for seed in range(int(first), int(first) + int(count)):
        outcome = simulate(Mode(mode), seed, ["transactions"], kind=Outages)
        if count == "1":
            print(*outcome.timeline, sep="\n")
        print(f"seed {seed}: {len(outcome.problems)} problems", *outcome.problems[:3], sep="\n  ")


if __name__ == "__main__":
    main(*sys.argv[1:])
