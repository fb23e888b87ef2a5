"""Power failures at any moment: what was answered is there, and no group is ahead of its data."""

from random import Random

from broker_harness.logs import batch
from broker_harness.nodes import Node, decode
from hypothesis import given, note, settings
from hypothesis import strategies as st

from orderwire.broker.flush import Flush
from orderwire.broker.internal_topics import standalone_topic
from orderwire.broker.metadata.cluster import GROUPS_TOPIC
from orderwire.broker.replies import Reply
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.wire.records import read_records
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.generated.offset_commit import (
    OffsetCommitRequest,
    OffsetCommitRequestPartition,
    OffsetCommitRequestTopic,
)
from orderwire.kafka.generated.produce import (
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)
from orderwire_lab.sim.faulty_storage import FaultyStorage

SETTINGS = BrokerSettings(flush=Flush.GROUP)


class Machine:
    """A broker on disks that forget, and what its clients were told."""

    def __init__(self, chance: Random) -> None:
        self.rng = chance
        self.files = FaultyStorage()
        self.log = FaultyStorage()
        self.node = Node(SETTINGS, self.files)
        self.topic_id = b""
        self.acknowledged: dict[int, bytes] = {}
        """Value by offset of every acknowledged message."""
        self.committed = -1
        self.waiting: list[tuple[int, bytes]] = []
        self.waiting_commit = -1
        self.number = 0

    def boot(self) -> None:
        self.node = Node(
            SETTINGS,
            self.files,
            {(self.topic_id, 0): self.log, (self.offsets_id, 0): self.offsets_log},
        )

    def begin(self) -> None:
        """Make the topic, on the disk that forgets."""
        self.topic_id = self.node.create("t")
        self.node.broker.close(self.node.now)
        self.log, self.offsets_log = FaultyStorage(), FaultyStorage()
        self.offsets_id = standalone_topic(GROUPS_TOPIC, self.node.broker.cluster_id).topic_id
        self.boot()

    def produce(self) -> None:
        value = b"%d" % self.number
        self.number += 1
        data = [TopicProduceData("t", partition_data=[PartitionProduceData(0, batch(value))])]
        _, done = self.node.send(ApiKey.PRODUCE, 9, ProduceRequest(None, 1, 0, data))
        assert isinstance(done, Reply)
        assert done.durable
        answer = decode(ApiKey.PRODUCE, 9, done).responses[0].partition_responses[0]
        self.waiting.append((answer.base_offset, value))

    def commit_offset(self) -> None:
        """As a consumer does: an offset of what it could read."""
        partition = self.node.broker.partition("t", 0)
        assert partition is not None
        offset = partition.high_watermark
        place = [OffsetCommitRequestPartition(0, offset, 0, "")]
        ask = OffsetCommitRequest("g", topics=[OffsetCommitRequestTopic("t", place)])
        _, done = self.node.send(ApiKey.OFFSET_COMMIT, 8, ask)
        assert isinstance(done, Reply)
        assert done.durable
        self.waiting_commit = offset

    def group_commit(self) -> None:
        self.node.commit()
        self.acknowledged.update(self.waiting)
        self.waiting.clear()
        self.committed = max(self.committed, self.waiting_commit)

    def power_failure(self) -> None:
        self.files = self.files.after_crash(self.rng)
        self.log = self.log.after_crash(self.rng)
        self.offsets_log = self.offsets_log.after_crash(self.rng)
        self.waiting.clear()
        self.waiting_commit = -1
        self.boot()
        self.check()

    def check(self) -> None:
        partition = self.node.broker.partition("t", 0)
        assert partition is not None
        found: dict[int, bytes | None] = {}
        offset = 0
        while offset < partition.high_watermark:
            records = list(read_records(bytes(self.node.fetch("t", offset).records)))
            found.update((record.offset, record.value) for record in records)
            offset = records[-1].offset + 1
        for at, value in self.acknowledged.items():
            assert found.get(at) == value, f"acknowledged at {at}, now {found.get(at)!r}"
        shards = self.node.broker.coordinators()
        kept = shards[0].groups.offsets_of("g").get(("t", 0)) if shards else None
        if self.committed >= 0:
            assert kept is not None
            assert kept.offset >= self.committed
        assert kept is None or kept.offset <= partition.log.end_offset


@given(
    chance=st.randoms(use_true_random=False),
    steps=st.lists(
        st.sampled_from(["produce", "produce", "commit_offset", "group_commit", "power_failure"]),
        max_size=40,
    ),
)
@settings(max_examples=100)
def test_acknowledged_writes_survive_power_failures(chance: Random, steps: list[str]) -> None:
    note(" ".join(steps))
    machine = Machine(chance)
    machine.begin()
    for step in [*steps, "power_failure"]:
        getattr(machine, step)()


class Hasty(Machine):
    """A broken twin: it tells producers before the disk has it."""

    def produce(self) -> None:
        super().produce()
        self.acknowledged.update(self.waiting)


def test_acknowledging_before_the_sync_is_detected() -> None:
    def survives(seed: int) -> bool:
        machine = Hasty(Random(seed))
        machine.begin()
        try:
            for step in ("produce", "group_commit", "produce", "produce", "power_failure"):
                getattr(machine, step)()
        except AssertionError:
            return False
        return True

    assert not all(survives(seed) for seed in range(20))
