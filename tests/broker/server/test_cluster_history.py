"""A broker's own history: bounded, kept over a kill, and honest about what it lost."""

import asyncio
import resource
from pathlib import Path
from types import SimpleNamespace

import pyarrow as pa
import pytest
from polling import DEADLINE_S

from orderwire.audit.replicated.history import by_partition, parts_from
from orderwire.audit.replicated.invariants import ElectionEvent, Event, Missing, RepublishEvent
from orderwire.broker.log import LogConfig
from orderwire.broker.metadata.cluster import GROUPS_TOPIC
from orderwire.broker.partitions import Partition
from orderwire.broker.replication.effects import Deposed, Elected, Republished
from orderwire.broker.replication.view import BrokerId
from orderwire.broker.server import cluster_history
from orderwire.broker.server.cluster_history import SPOOL, ClusterHistory
from orderwire.broker.server.history_options import HistoryOptions
from orderwire.broker.server.history_spool import HistorySpool
from orderwire.trace.errors import TraceError
from orderwire.trace.replication_schema import history_schema

ME = BrokerId(2)


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Settle in the time that a loaded machine takes."""
    monkeypatch.setattr(cluster_history, "_CLOSE_S", DEADLINE_S)


class Kept:
    """A topic: records are acknowledged when they are polled for."""

    def __init__(self, fails: int = 0) -> None:
        self.batches: list[pa.RecordBatch] = []
        self.sent = 0
        self.acknowledged = 0
        self.fails = fails

    def write(self, batch: pa.RecordBatch) -> None:
        if self.fails:
            self.fails -= 1
            raise TraceError("no")
        self.batches.append(batch)
        self.sent += 1

    def poll(self) -> None:
        self.acknowledged = self.sent

    def close(self) -> None:
        pass

    def events_by_writer(self) -> dict[str, list[Event]]:
        """By writer, of all partitions together."""
        found: dict[str, list[Event]] = {}
        for _, rows in by_partition(pa.Table.from_batches(self.batches, history_schema())):
            for writer, noted in parts_from(rows).written.items():
                found.setdefault(writer, []).extend(each.event for each in noted)
        return found


class Nowhere:
    """A broker without partitions."""

    def partition(self, topic: str, index: int) -> Partition | None:
        return None


def make_history(folder: Path, life: str) -> ClusterHistory:
    return ClusterHistory(HistoryOptions(), folder, ME, life)


def published(history: ClusterHistory, kept: Kept) -> None:
    async def run() -> None:
        history.publish(Nowhere(), "run", lambda: kept)
        await history.settle()
        history.close()

    asyncio.run(asyncio.wait_for(run(), DEADLINE_S))


def test_history_has_the_events_that_the_checker_needs_and_omits_its_own_topic(
    tmp_path: Path,
) -> None:
    history = make_history(tmp_path, "a")
    history.noted("t", 0, Elected(4))
    history.noted("t", 0, Deposed(4, "asked to"))
    history.noted("t", 0, Republished(3, 9, False))
    history.noted("t", 0, Republished(3, 9, True))
    history.noted(HistoryOptions().topic, 0, Elected(1))
    history.noted(GROUPS_TOPIC, 0, Elected(1))
    kept = Kept()
    published(history, kept)
    assert kept.events_by_writer() == {"2/a": [ElectionEvent(4, ME), RepublishEvent(9)]}
    assert (tmp_path / SPOOL).read_bytes() == b""


def test_commits_of_a_compacted_topic_are_reported_missing_once(tmp_path: Path) -> None:
    history, kept = make_history(tmp_path, "a"), Kept()
    log = SimpleNamespace(config=LogConfig(cleanup_policy="compact"))
    partition = SimpleNamespace(topic="t", index=0, log=log)
    history.advanced(partition, 1)
    history.advanced(partition, 2)
    published(history, kept)
    assert kept.events_by_writer() == {"2/a": [Missing("the batches of a compacted topic", 0)]}


def test_a_killed_process_leaves_its_rows_to_the_next(tmp_path: Path) -> None:
    history = make_history(tmp_path, "a")
    history.noted("t", 0, Elected(4))
    history.flush()
    history.noted("t", 0, Elected(5))
    history.flush()
    with (tmp_path / SPOOL).open("ab") as spool:
        spool.write(b"\0\0\0\x50torn")
    after = make_history(tmp_path, "b")
    after.noted("t", 0, Elected(6))
    kept = Kept()
    published(after, kept)
    assert kept.events_by_writer() == {
        "2/a": [ElectionEvent(4, ME), ElectionEvent(5, ME)],
        "2/b": [ElectionEvent(6, ME)],
    }


def test_rows_beyond_the_bound_are_counted_and_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster_history, "ROWS_MAX", 3)
    history = make_history(tmp_path, "a")
    for epoch in range(10):
        history.noted("t", 0, Elected(epoch))
    kept = Kept()

    async def run() -> None:
        history.publish(Nowhere(), "run", lambda: kept)
        while not any(
            isinstance(each, Missing) for of in kept.events_by_writer().values() for each in of
        ):
            await asyncio.sleep(0.01)
        history.close()

    asyncio.run(asyncio.wait_for(run(), DEADLINE_S))
    *first, missing = kept.events_by_writer()["2/a"]
    assert first == [ElectionEvent(epoch, ME) for epoch in range(3)]
    assert isinstance(missing, Missing)
    assert missing.rows == 7


@pytest.mark.parametrize(("fails", "lost"), [(1, False), (3, True)])
def test_a_failed_append_is_retried_and_then_reported(
    tmp_path: Path, fails: int, lost: bool
) -> None:
    history = make_history(tmp_path, "a")
    history.noted("t", 0, Elected(4))
    kept = Kept(fails)

    async def run() -> None:
        history.publish(Nowhere(), "run", lambda: kept)
        while not kept.batches:
            await asyncio.sleep(0.01)
        history.close()

    asyncio.run(asyncio.wait_for(run(), DEADLINE_S))
    told = kept.events_by_writer()["2/a"]
    assert [type(each) for each in told] == [Missing if lost else ElectionEvent]


def test_a_full_disk_neither_raises_nor_tears_the_spool(tmp_path: Path) -> None:
    history = make_history(tmp_path, "a")
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (10, limits[1]))
    try:
        for epoch in range(2):  # The first write is short, and the next one fails.
            history.noted("t", 0, Elected(epoch))
            history.flush()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    history.close()
    spool = HistorySpool(tmp_path / SPOOL)
    assert [row.event for row in spool.recover()] == [ElectionEvent(0, ME), ElectionEvent(1, ME)]
    spool.close()
