"""Replicas catch up from a compacted log, in every replication mode."""

import pytest
from broker_harness.compacted import compact, keyed, table, visible
from broker_harness.logs import batch
from broker_harness.replica_group import ReplicaGroup
from broker_harness.replication_cores import CORES

from orderwire.base import NS_PER_MS
from orderwire.broker.coordination.recovery import summarize_replica
from orderwire.broker.log import LogAppended, LogConfig, MemoryStorage
from orderwire.broker.log.compaction_state import CompactionFile
from orderwire.broker.log.storage import LogOutdated
from orderwire.broker.replication.damage import open_or_set_aside
from orderwire.broker.replication.effects import Orphaned, Replace, Republished
from orderwire.broker.replication.settings import Mode
from orderwire.kafka.error_codes import ErrorCode

CONFIG = LogConfig(
    cleanup_policy="compact",
    retention_ms=-1,
    min_cleanable_dirty_ratio=0,
    max_compaction_lag_ms=0,
    delete_retention_ms=60_000,
)
every_mode = pytest.mark.parametrize("mode", list(Mode))


class Group(ReplicaGroup):
    def __init__(self, mode, **settings):
        def make(me, storage, _, settings, now):
            replica, _ = open_or_set_aside(
                storage, lambda: CORES[mode](me, storage, settings, now), 1 << 20, self.outdated
            )
            replica.log.config = CONFIG
            return replica

        self.outdated = None
        super().__init__(make=make, message_bytes_max=200, **settings)

    def send(self, records):
        self._token += 1
        leader = self.original
        self._do(leader, self.at(leader).produce(self._token, 1, records, -1, self.now))
        self.pass_time(3_000)
        return self.answers[self._token]

    def write(self, *batches):
        for pairs in batches:
            assert isinstance(self.send(keyed(*pairs.split())), LogAppended)

    def compact(self, *brokers):
        for each in brokers or self.replicas:
            replica = self.at(each)
            replica.log.sync()
            compact(replica.log, replica.high_watermark, self.now // NS_PER_MS)

    def rejoin(self, broker):
        self.start(broker)
        self.pass_time(5_000)
        assert broker in self.znodes.view().isr
        assert len(set(self.watermarks())) == 1
        assert not self.events_of(Orphaned)
        return table(visible(self.at(broker).log))


@every_mode
def test_a_record_without_a_key_is_refused(mode):
    assert Group(mode).send(batch(b"v")).error == ErrorCode.INVALID_RECORD


@every_mode
@pytest.mark.parametrize("state", ["behind", "compacted", "empty"])
def test_a_follower_whose_end_lies_inside_a_filler_catches_up(mode, state):
    group = Group(mode)
    follower = group.others[0]
    group.write("kept=1 a=1", "a=2", "b=1", "a=3")
    if state == "compacted":
        group.compact(follower)
    group.files[follower].remove("replica-notes")  # it does not know what is committed
    group.crash(follower)
    if state == "empty":
        group.files[follower] = MemoryStorage()
    group.write("a=4", "a=5", "b", "a=6 a=7")
    group.compact()
    assert list(visible(group.at(group.original).log)) == [0, 7, 9]
    assert group.rejoin(follower) == {"kept": (0, "1"), "a": (9, "7")}
    group.write("b=2")
    group.compact()
    assert visible(group.at(follower).log) == {0: "kept=1", 9: "a=7", 10: "b=2"}


@every_mode
def test_a_follower_that_missed_an_expired_tombstone_copies_the_whole_log(mode):
    group = Group(mode)
    follower = group.others[0]
    group.write("kept=1 deleted=1")
    group.crash(follower)
    group.write("deleted", *(f"k{n}=1" for n in range(8)))
    group.compact()
    group.pass_time(61_000)
    group.compact()
    with pytest.raises(LogOutdated, match="tombstones up to 2 have expired") as raised:
        group.rejoin(follower)
    group.crash(follower)
    group.outdated = str(raised.value)
    assert group.rejoin(follower).keys() == {"kept", *(f"k{n}" for n in range(8))}


@every_mode
def test_a_former_leader_does_not_bring_back_its_uncommitted_value(mode):
    group = Group(mode)
    leader = group.original
    group.write("a=1", "b=1")
    group.held.update((leader, other) for other in group.others)
    group._do(
        leader, group.at(leader).produce(999, 1, keyed("a=1", producer=(7, 0, 0)), -1, group.now)
    )
    group.run()
    group.crash(leader)
    group.held.clear()
    group.pass_time(10_000)
    for sequence, pair in enumerate(["a=1", "a", *["b=2"] * 6]):  # a retry, then a deletion
        assert isinstance(group.send(keyed(pair, producer=(7, 0, sequence))), LogAppended)
    group.compact()
    group.start(leader)
    group.pass_time(5_000)
    assert leader in group.znodes.view().isr
    assert not group.events_of(Republished)
    for replica in group.replicas.values():
        assert [value for _, value in table(visible(replica.log)).values()] == ["2"]


@every_mode
def test_cluster_recovery_does_not_mistake_compaction_for_divergence(mode):
    group = Group(mode)
    group.write("a=1 b=1", "a=2", "c=1")
    group.compact(0)
    compacted, whole = (summarize_replica(group.files[each]) for each in (0, 1))
    assert compacted.covers(whole, ())
    assert whole.covers(compacted, ())


def elect_uncleanly(group, broker):
    """Stop the running replicas and replace the ISR by a stopped one."""
    for each in list(group.replicas):
        group.crash(each)
    group.start(broker)
    view = group.znodes.view()
    assert group.znodes.replace(Replace(broker, view.version, view.epoch))
    group.refresh_views()
    group.pass_time(5_000)
    assert group.original == broker


@every_mode
@pytest.mark.parametrize("state", ["compacted", "copying", "catching up"])
def test_a_value_whose_successor_was_lost_survives_on_every_replica(mode, state):
    group = Group(mode, min_insync_replicas=1)
    first, (stale, other) = group.original, group.others
    group.write("kept=1")
    if state != "compacted":
        group.crash(other)
    if state == "copying":
        group.files[other] = MemoryStorage()
    group.write("a=1", *(f"k{n}=1" for n in range(8)))
    group.at(stale).close()
    group.crash(stale)
    group.write("a=2")
    group.compact()
    if state != "compacted":
        group.held.add((first, other))
        group.start(other)
        while group.at(other).log.end_offset < 2:
            group.run()
            group.deliver(first, other) if group.queues[first, other] else group.pass_time(100)
        assert group.at(other).log.end_offset < 10
        group.crash(other)
        group.held.clear()
    elect_uncleanly(group, stale)
    survivors = table(visible(group.at(stale).log))
    assert survivors["a"] == (1, "1")
    with pytest.raises(LogOutdated, match="have been lost") as raised:
        group.rejoin(other)
    group.crash(other)
    group.outdated = str(raised.value)
    assert group.rejoin(other) == survivors


@every_mode
def test_an_uncleanly_elected_leader_keeps_its_partial_copy_as_a_follower(mode):
    group = Group(mode, min_insync_replicas=1)
    stale, other = group.others
    group.write("a=1", "b=1")
    group.crash(other)
    group.files[other] = MemoryStorage()
    group.at(stale).close()
    group.crash(stale)
    group.write("lost=1")
    CompactionFile(group.files[stale]).accept_copy(0, 100, 0, empty=True)
    elect_uncleanly(group, stale)
    group.rejoin(other)
    group.write("c=1")
    group.crash(stale)
    group.pass_time(5_000)
    group.write("d=1")
    assert group.rejoin(stale).keys() == {"a", "b", "c", "d"}
