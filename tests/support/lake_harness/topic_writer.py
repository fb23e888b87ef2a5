"""Drives the ingest's planner for one topic, with batches that a test chooses. Needs no Spark."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial

from msgspec import UNSET, UnsetType

from orderwire.pipeline.ingestion.brokers import BrokerProbes
from orderwire.pipeline.ingestion.planner import IngestBatch, Planner
from orderwire.pipeline.ingestion.progress import IngestTotals
from orderwire.pipeline.ingestion.resume import Recovery, Resume, check_table, resume_topics
from orderwire.pipeline.journal.journal import Append, CommitJournal
from orderwire.pipeline.journal.log import IngestLog
from orderwire.pipeline.journal.state import (
    CommitPosition,
    IngestCommit,
    Skipped,
    TypedBatch,
    named,
)
from orderwire.pipeline.log.surveys import Surveyor
from orderwire.pipeline.log.topic_probe import TopicProbe
from orderwire.pipeline.storage.lake import Appended
from orderwire.pipeline.storage.tables import TABLES


class TopicWriter:
    """Commits the batches of one topic."""

    def __init__(
        self,
        log: IngestLog,
        probe: TopicProbe,
        starting: str,
        recovery: Recovery,
        totals: IngestTotals,
    ) -> None:
        self.log, self.totals, self.probe = log, totals, probe
        self.planner = Planner(log.lake, log.table, BrokerProbes(lambda _: probe), recovery, totals)
        self.plan = self.planner.survey([log.topic], lambda _: starting)[log.topic]
        self._next: IngestBatch | None = None

    @property
    def state(self) -> IngestCommit:
        """The state after the last batch."""
        return self.planner.states[self.log.topic]

    @property
    def batch(self) -> int:
        """The number of the last committed batch."""
        last = self.planner.journal.last
        return last.batch if last else -1

    @property
    def offsets(self) -> dict[int, int]:
        """The next offset to ingest, per partition."""
        return {number: position.end for number, position in self.state.partitions.items()}

    def commit_plan(self) -> None:
        """Record the starting position in a commit without rows."""
        table = self.log.table
        nothing = partial(self.log.lake.append_table, table, TABLES[table].schema.empty_table())
        self.commit(nothing, self.offsets)

    def next_batch(self, ends: Mapping[int, int]) -> IngestBatch:
        """Plan the batch up to these offsets."""
        topic = self.log.topic
        self.planner.survey([topic], lambda _: None)
        batch = self.planner.plan(named({topic: ends}))
        self.planner.include(batch, topic)
        return batch

    def begin(self, ends: Mapping[int, int]) -> dict[int, CommitPosition]:
        """Identify the records at which a batch ends. Call it before they are read."""
        self._next = self.next_batch(ends)
        return self._next.states[self.log.topic].partitions

    def commit(
        self,
        append: Append,
        ends: Mapping[int, int],
        skipped: tuple[Skipped, ...] = (),
        typed: TypedBatch | UnsetType = UNSET,
    ) -> Appended:
        """Commit the records from the current offsets up to `ends`. Raises PipelineError."""
        planner = self.planner
        batch, self._next = self._next or self.next_batch(ends), None
        skipped = tuple(dict.fromkeys(self.state.skipped + skipped))
        planner.include(batch, self.log.topic, skipped=skipped, typed=typed)
        planner.refresh()
        upsert = isinstance(typed, TypedBatch) and typed.upsert
        return planner.commit(batch, planner.journal.claim(), append, replaces_rows=upsert)

    def check_fence(self) -> None:
        """Raise WriterConflictError if another writer of this topic has committed."""
        self.planner.refresh()


@contextmanager
def open_writer(
    log: IngestLog, probe: TopicProbe, starting: str, recovery: Recovery, totals: IngestTotals
) -> Iterator[TopicWriter]:
    """Lock the topic's ingest, and decide where it continues."""
    with log.lake.lock(log.name, f"ingest of topic {log.topic}"):
        yield TopicWriter(log, probe, starting, recovery, totals)


def resume(log: IngestLog, probe: TopicProbe, starting: str, recovery: Recovery) -> Resume:
    """Decide where to continue. Raises PipelineError if records would be lost or duplicated."""
    journal = CommitJournal(log.lake, log.table)
    check_table(journal, recovery)
    brokers = BrokerProbes(lambda _: probe)
    survey = Surveyor(brokers.topic_ids).survey([log.topic], brokers.bounds)
    return resume_topics(journal, brokers, survey, {log.topic: starting}, recovery)[log.topic]
