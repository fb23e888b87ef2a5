"""A group commit of many partitions syncs them concurrently."""

from threading import Barrier
from types import SimpleNamespace

import pytest

from orderwire.broker.commit import GroupCommit
from orderwire.broker.log import StorageError


def commit_of(run, count, closed=()):
    return GroupCommit(
        [
            (
                SimpleNamespace(log=SimpleNamespace(is_closed=index in closed)),
                0,
                SimpleNamespace(run=lambda index=index: run(index)),
            )
            for index in range(count)
        ]
    )


def test_every_partition_is_synced_once_and_syncs_overlap():
    overlap, synced = Barrier(8, timeout=30), []

    def run(index):
        if index < overlap.parties:
            overlap.wait()
        synced.append(index)

    commit_of(run, 1_000).run()
    assert sorted(synced) == list(range(1_000))


@pytest.mark.parametrize("count", [3, 1_000])
def test_a_failed_sync_fails_the_commit_unless_its_topic_is_deleted(count):
    def run(index):
        if index == count - 1:
            raise StorageError("cannot sync")

    commit_of(run, count, closed={count - 1}).run()
    with pytest.raises(StorageError, match="cannot sync"):
        commit_of(run, count).run()
