"""A replica whose files may be an old copy does not lead without the other in-sync replicas."""

from copy import deepcopy

import pytest
from broker_harness.replica_group import ReplicaGroup
from broker_harness.replication_cores import CORES

from orderwire.broker.flush import Flush
from orderwire.broker.log import LogAppended, MemoryStorage
from orderwire.broker.replication.durable_state import DurableState
from orderwire.broker.replication.settings import Mode

pytestmark = pytest.mark.parametrize("mode", list(Mode))


def group_of(mode, **settings):
    return ReplicaGroup(
        make=lambda me, storage, _, settings, now: CORES[mode](me, storage, settings, now),
        min_insync_replicas=1,
        **settings,
    )


def write(group, value):
    token = group.produce(value)
    group.pass_time(100)
    assert isinstance(group.answers[token], LogAppended)


def crash_all(group):
    """Stop all at once, so that the ISR stays. ZooKeeper gets the high watermark only lazily."""
    for each in group.ids:
        group.znodes.end_session(group.sessions[each])
    for each in group.ids:
        group.crash(each)
    group.znodes.sync_start = (0, 0, 0)


@pytest.mark.parametrize("flush", [Flush.GROUP, Flush.NONE])
@pytest.mark.parametrize("alone_ms", [0, 60_000])
def test_an_old_copy_does_not_truncate_the_others(mode, alone_ms, flush):
    group = group_of(mode, flush=flush)
    restored = group.original
    write(group, b"before the backup")
    backup = deepcopy(group.files[restored])
    write(group, b"after the backup")
    committed = group.log(restored)
    crash_all(group)
    group.files[restored] = backup
    DurableState.make_unconfirmed(backup)
    group.start(restored)
    group.pass_time(alone_ms)
    for each in set(group.ids) - {restored}:
        group.start(each)
    group.pass_time(30_000)
    write(group, b"after the restore")
    for each in group.ids:
        assert group.log(each)[:2] == committed
        assert not DurableState(group.files[each]).is_unconfirmed
    assert group.znodes.isr == group.ids


@pytest.mark.parametrize("is_one_replaced", [False, True])
def test_a_cluster_whose_directories_were_all_copied_needs_no_operator(mode, is_one_replaced):
    group = group_of(mode)
    write(group, b"kept")
    committed = group.log(0)
    crash_all(group)
    for each in group.ids:
        DurableState.make_unconfirmed(group.files[each])
    if is_one_replaced:
        group.files[2] = MemoryStorage()
    for each in group.ids:
        group.start(each)
    group.pass_time(30_000)
    write(group, b"later")
    assert [group.log(each)[:1] for each in group.ids] == [committed] * 3
    assert not any(DurableState(files).is_unconfirmed for files in group.files.values())
    assert not group.znodes.losses
