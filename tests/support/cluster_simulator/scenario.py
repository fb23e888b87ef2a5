"""One seeded run of the simulated cluster: clients, faults, recovery and the audit.

Replay or sweep: PYTHONPATH=tests/support python -m cluster_simulator.scenario MODE FIRST [COUNT]
"""

import asyncio
import contextlib
import gc
import sys
import tempfile
import warnings
from collections import Counter
from pathlib import Path
from random import Random

import msgspec
from cluster_simulator import zookeeper
from cluster_simulator.clients import Client, Refused, Workloads
from cluster_simulator.cluster import SESSION_S, Cluster
from cluster_simulator.machines import Loop

from orderwire.audit.replicated.audit import judge_partition
from orderwire.audit.replicated.visibility import ALL_PARTITIONS, StoredEvent, Visibility
from orderwire.broker.flush import Flush
from orderwire.broker.replication.settings import Mode
from orderwire.demo.evidence import partition_folder, segments
from orderwire.demo.history import BrokerLife, histories
from orderwire.kafka.error_codes import ErrorCode
from orderwire_lab.chaos.evidence import stored_records
from orderwire_lab.chaos.faults import TOPIC
from orderwire_lab.chaos.status import is_healthy, is_quiescent
from orderwire_lab.chaos.workloads import COMPACTED, CONFIGS, PARTITIONS, TRANSACTIONAL

FEATURES = ("compaction", "transactions", "reassignment")
_FAULTS = (*("crash", "write", "cut", "marker") * 2, "all", "stop", "freeze", "reset", "slow")
_RECOVERY_S = 90


class Outcome(msgspec.Struct):
    problems: list[str]
    """Violations, which start with their invariant; missing evidence; errors."""
    counts: Counter
    timeline: list[str]


class Scenario:
    def __init__(self, cluster, features, seconds):
        self.cluster, self.loop, self.rng = cluster, cluster.loop, cluster.rng
        self.seconds = seconds
        self.topics = [TOPIC, *[COMPACTED] * ("compaction" in features)]
        if "transactions" in features and cluster.mode in (None, Mode.ACTIVE_STANDBY):
            self.topics.append(TRANSACTIONAL)
        self.reassigns = "reassignment" in features and cluster.mode is not None
        self.workloads = Workloads(cluster, self.topics)
        self.power_fails = self.rng.random() < 0.7 and cluster.flush_policy is not Flush.NONE
        """In other runs, acks=1 is checked too."""
        self.counts = Counter()
        self.targets = {}
        self.uncertain = set()
        self.disturbed = []
        self.topic_ids = {}
        self.phase = "startup"

    async def run(self):
        cluster = self.cluster
        self.loop.create_task(cluster.zookeeper.expire_sessions())
        for machine in cluster.machines:
            machine.start()
        await asyncio.sleep(1)
        await self._create_topics()
        self.phase = "I8: the clients"
        jobs = [*self.workloads.jobs(), *self.faults()]
        running = asyncio.gather(*jobs, *[self._reassign()] if self.reassigns else [])
        await asyncio.wait([running], timeout=self.seconds)
        self.workloads.stopping = True
        await running
        self.phase = "I8: recovery"
        await self._settle()
        self.phase = "I8: the final read"
        await self.workloads.read_all()
        await self._settle()

    def faults(self):
        return [self._inject(), self._inject()]

    async def _create_topics(self):
        client = Client("admin", self.cluster)
        for name in self.topics:
            configs = dict(CONFIGS.get(name, {}))
            configs["segment.bytes"] = str(self.rng.choice((1_024, 4_096, 65_536)))
            if name == COMPACTED:
                configs["delete.retention.ms"] = str(self.rng.choice((0, 2_000)))
            topic = {
                "name": name,
                "num_partitions": PARTITIONS,
                "replication_factor": min(3, len(self.cluster.machines)),
                "configs": [{"name": key, "value": value} for key, value in configs.items()],
            }
            created = await client.call(None, "CreateTopics", 7, topics=[topic])
            self.topic_ids[name] = created.topics[0].topic_id.hex()

    async def _inject(self):
        """Two of these run, so faults overlap."""
        cluster, rng = self.cluster, self.rng
        while True:
            await asyncio.sleep(rng.uniform(0, 4))
            if self.workloads.stopping:
                return
            machine = rng.choice(cluster.machines)
            if not machine.process.alive or machine.process.frozen is not None:
                continue
            fault = rng.choice(_FAULTS)
            self.counts[fault] += 1
            began = self.loop.time()
            with self._fault(fault, machine):
                await asyncio.sleep(SESSION_S * rng.uniform(0, rng.choice((1, 2, 2, 6))))
            self.disturbed.append((began - 1, self.loop.time() + 2))

    @contextlib.contextmanager
    def _fault(self, fault, machine):
        cluster, rng, process = self.cluster, self.rng, machine.process
        power, links, timers = self.power_fails and rng.random() < 0.7, set(), []
        cluster.log_event(f"fault {fault} at broker {machine.number}")
        if fault in ("crash", "all"):
            for each in cluster.machines if fault == "all" else [machine]:
                each.crash(power=power)
        elif fault == "write":
            machine.crash_at_disk_operation(rng.randrange(100), power=power)
        elif fault == "marker":  # A coordinator dies with only some of its markers written.
            cluster.on_lost_marker = lambda coordinator: timers.append(
                self.loop.call_later(0.1, lambda: coordinator.crash(power=power))
            )
        elif fault == "stop":
            machine.stop()
        elif fault == "reset":
            for transport in list(process.transports):
                transport.close()
        elif fault == "freeze":
            process.frozen = []
        elif fault == "slow":
            process.disk_delay_s = 0.1
        else:
            others = [zookeeper.HOST, "outside", *(each.host for each in cluster.machines)]
            others.remove(machine.host)
            links = {frozenset([machine.host, each]) for each in others if rng.random() < 0.6}
            cluster.log_event(f"down: {sorted(map(sorted, links))}")
        self.loop.down |= links
        yield
        cluster.log_event(f"end of {fault} at broker {machine.number}")
        self.loop.down -= links
        self.loop.thaw(process)
        cluster.on_lost_marker = None
        for timer in timers:
            timer.cancel()
        machine.doom, process.disk_delay_s = None, 0.002
        for each in cluster.machines:
            if not each.process.alive:
                each.start()

    async def _reassign(self):
        """Moves overlap faults, and replace or cancel each other."""
        client, rng = Client("mover", self.cluster), self.rng
        while not self.workloads.stopping:
            await asyncio.sleep(rng.uniform(0, 1.5))
            known = sorted(self.cluster.partitions())
            if not known:
                continue
            place = rng.choice(known)
            for _ in range(rng.choice((1, 1, 2))):
                cancels = place in self.targets and rng.random() < 0.3
                target = None if cancels else rng.sample(range(4), rng.choice((2, 3, 3, 4)))
                topic = {
                    "name": place[0],
                    "partitions": [{"partition_index": place[1], "replicas": target}],
                }
                self.cluster.log_event(f"reassign {place} to {target}")
                self.targets[place] = None
                try:
                    done = await client.attempt(
                        None, "AlterPartitionReassignments", 0, {"topics": [topic]}
                    )
                except Refused as error:
                    expected = {
                        ErrorCode.NO_REASSIGNMENT_IN_PROGRESS,
                        ErrorCode.INVALID_REPLICA_ASSIGNMENT,
                    }
                    if not expected & {*error.args}:
                        raise
                    continue
                if done:
                    self.targets[place] = target
                    self.counts["cancelled" if cancels else "reassigned"] += 1
                else:  # It may take effect at any later time.
                    self.uncertain.add(place)

    def unsettled(self):
        return {
            place: replicas
            for place, replicas in self.cluster.partitions().items()
            if not (is_healthy(replicas) and is_quiescent(place, replicas))
            or any(one["adding"] or one["removing"] for one in replicas.values())
            or (
                self.targets.get(place)
                and place not in self.uncertain
                and {*replicas} != {*self.targets[place]}
            )
        }

    async def _settle(self):
        await asyncio.sleep(2)
        while self.unsettled() or not all(each.server for each in self.cluster.machines):
            await asyncio.sleep(0.5)

    def _excuse_removed_replicas(self):
        """I4 does not cover a replica that a fault took out of the ISR before its removal."""
        for sent, broker in self.workloads.unreplicated:
            lines = self.cluster.machines[broker].log
            removals = (each for each in lines if f"deleting {TOPIC}-{sent.partition}:" in each)
            if any(float(each.split()[1]) > sent.answered_s for each in removals) and any(
                began <= sent.answered_s <= ended for began, ended in self.disturbed
            ):
                sent.answered_s = 0

    def audit(self):
        """Return the problems that the checkers of `orderwire audit` find."""
        cluster, workloads = self.cluster, self.workloads
        self._excuse_removed_replicas()
        marks = {}
        for machine in cluster.machines:
            machine.export()
            for each in machine.server.broker.all_partitions():
                marks.setdefault((each.topic, each.index), {})[machine.number] = each.high_watermark
        for (topic, partition), ends in marks.items():
            for broker, end in ends.items() if topic in self.topics[1:] else ():
                folder = partition_folder(
                    cluster.machines[broker].folder, self.topic_ids[topic], partition
                )
                records = stored_records(map(Path.read_bytes, segments(folder)), end)
                workloads.history.append(StoredEvent(broker, f"{topic}-{partition}", end, records))
        self.counts += Visibility(workloads.history).removed + workloads.endings
        plain = {each: marks[TOPIC, each] for each in range(PARTITIONS)}
        lives = [
            BrokerLife(
                one.number,
                one.folder,
                one.folder.with_suffix(".log"),
                {each: ends.get(one.number, 0) for each, ends in plain.items()},
            )
            for one in cluster.machines
        ]
        replicas = {each: tuple(ends) for each, ends in plain.items()}
        found = histories(
            TOPIC,
            self.topic_ids[TOPIC],
            PARTITIONS,
            lives,
            replicas,
            workloads.sent,
            workloads.moved,
            [],
            acks_one_lost=cluster.power_failed or cluster.mode is Mode.ACTIVE_STANDBY,
            replicas=replicas,
        )
        if workloads.history:
            found[ALL_PARTITIONS] = workloads.history
        return [
            f"{findings.invariant}: {problem}"
            for partition, events in found.items()
            for findings in judge_partition(("simulated", TOPIC, partition), events)
            for problem in findings.sentences + findings.missing
        ]


def simulate(mode, seed, features=FEATURES, seconds=15, kind=Scenario):
    """Run four brokers in this mode, or a standalone one for None, with `seconds` of faults."""
    with warnings.catch_warnings(action="ignore"):  # Dead processes leave coroutines and streams.
        outcome = _simulate(mode, seed, features, seconds, kind)
        gc.collect()
    return outcome


def _simulate(mode, seed, features, seconds, kind):
    with tempfile.TemporaryDirectory() as folder, contextlib.closing(Loop(Random(seed))) as loop:
        cluster = Cluster(loop, Path(folder), mode)
        scenario = kind(cluster, features, seconds)
        with cluster.installed():
            try:
                loop.run_until_complete(asyncio.wait_for(scenario.run(), seconds + _RECOVERY_S))
                problems = scenario.audit()
            except TimeoutError:
                problems = [f"{scenario.phase} did not finish; {scenario.unsettled()}"]
            except Refused as error:
                problems = [f"a client was refused: {error}"]
            for machine in cluster.machines:
                machine.crash()
    return Outcome(cluster.errors + problems, scenario.counts, cluster.timeline)


def main(mode, first, count="1"):
    for seed in range(int(first), int(first) + int(count)):
        outcome = simulate(None if mode == "standalone" else Mode(mode), seed)
        if count == "1":
            print(*outcome.timeline, dict(outcome.counts), sep="\n")
        print(f"seed {seed}: {len(outcome.problems)} problems", *outcome.problems[:3], sep="\n  ")


if __name__ == "__main__":
    main(*sys.argv[1:])
