"""Plans the batches of many topics for one journal, and checks them against the log.

`survey` compares the table's positions with the brokers' topic ids and watermarks. `plan` fixes a
batch's ranges, and identifies the last record of each before any task reads it. `commit` checks
those records and the topic ids again, so that no batch mixes the records of two different logs.

A topic that is recreated or truncated meanwhile raises InterferenceError, and the batch is not
committed. `resume` decides how a new planner continues from there.
"""

import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from msgspec.structs import replace

from orderwire.pipeline.account.ledger import AccountLedger
from orderwire.pipeline.errors import InterferenceError
from orderwire.pipeline.ingestion.brokers import BrokerProbes
from orderwire.pipeline.ingestion.progress import IngestTotals
from orderwire.pipeline.ingestion.resume import (
    Recovery,
    Resume,
    after_gaps,
    check_table,
    resume_topics,
)
from orderwire.pipeline.journal.journal import Append, CommitJournal
from orderwire.pipeline.journal.state import (
    CommitPosition,
    IngestCommit,
    Skipped,
    named,
    replaced_logs,
)
from orderwire.pipeline.log import anchors
from orderwire.pipeline.log.exclusion import RecordFilter, all_records
from orderwire.pipeline.log.offsets import Bounds, OffsetRange, Offsets, RecordBytes, TopicPartition
from orderwire.pipeline.log.shares import Share
from orderwire.pipeline.log.surveys import Surveyor, TopicSurvey
from orderwire.pipeline.log.topic_probe import RecordDigest
from orderwire.pipeline.sequences.arrivals import Parcel
from orderwire.pipeline.storage.lake import Appended, Lake

_LOG = logging.getLogger(__name__)
_BEGINNING = CommitPosition(first=0, start=0, end=0)


@dataclass
class IngestBatch:
    """The records of one commit."""

    ranges: list[OffsetRange]
    states: dict[str, IngestCommit]
    """The topics that the commit changes, as they are after it."""
    record_bytes: RecordBytes = field(default_factory=dict)
    """The size of each partition's last record, which stands for the others."""
    arrivals: list[Parcel] | None = None
    """Their numbers, if the tasks have reported them. Otherwise the new files are read."""

    @property
    def topics(self) -> list[str]:
        """The topics that have a range."""
        return sorted({each.topic for each in self.ranges})

    @property
    def size(self) -> int:
        """The number of offsets."""
        return sum(each.end - each.start for each in self.ranges)


class Planner:
    """Surveys the log, and plans and commits the batches of one journal.

    Every method raises PipelineError if records would be lost or repeated.

    Attributes:
        states (dict[str, IngestCommit]): Where each topic that was surveyed continues.
        unrecorded (set[str]): The topics whose state the next commit must record.
        must_commit (bool): Whether that commit is needed even without new records.
        shared (frozenset[str]): The Kafka topics that are keyed by topic names.
        record_filter (RecordFilter): Leaves out the unwanted topics in those.
        surveyed (Survey): The latest topic ids and watermarks. No batch ends beyond these.
    """

    def __init__(
        self,
        lake: Lake,
        table: str,
        brokers: BrokerProbes,
        recovery: Recovery,
        totals: IngestTotals,
    ) -> None:
        self.brokers = brokers
        self.recovery = recovery
        self.totals = totals
        self.journal = open_journal(lake, table, recovery)
        self.ledger = AccountLedger(self.journal, brokers.compacted)
        self.states: dict[str, IngestCommit] = {}
        self.unrecorded: set[str] = set()
        self.must_commit = self.journal.is_restored or bool(self.journal.removals)
        self.shared: frozenset[str] = frozenset()
        self.record_filter: RecordFilter = all_records
        self.surveyed = TopicSurvey({}, {})
        self._surveyor = Surveyor(brokers.topic_ids)

    def survey(
        self, topics: Collection[str], start_of: Callable[[str], str | None]
    ) -> dict[str, Resume]:
        """Compare the positions with the log. Return where the topics not seen before continue."""
        journal = self.journal
        self.refresh()
        journal.check_rows()
        survey = self.surveyed = self._surveyor.survey(topics, self.brokers.bounds)
        for topic in survey.bounds.keys() & self.states.keys():
            self._check_topic(self.states[topic])
        starts = {topic: start_of(topic) for topic in survey.bounds if topic not in self.states}
        if not starts:
            return {}
        with journal.lake.files_lock(journal.table):
            self.refresh()
            plans = resume_topics(journal, self.brokers, survey, starts, self.recovery)
        for topic, plan in plans.items():
            self.states[topic] = plan.state
            self.must_commit |= plan.must_commit
            if plan.must_commit or topic not in journal.topics:
                self.unrecorded.add(topic)
        return plans

    @property
    def has_unrecorded_offsets(self) -> bool:
        """Whether a topic continues after offset 0, and no commit says so yet."""
        states = (self.states[topic] for topic in self.unrecorded)
        return any(at.end for state in states for at in state.partitions.values())

    def refresh(self) -> None:
        """Check the fence. Only a built-in table can have further ingests, of other topics."""
        if self.journal.is_typed:
            self.journal.check_fence()
        else:
            self.journal.refresh(self.states.keys() | self.surveyed.bounds.keys())

    def _check_topic(self, state: IngestCommit) -> None:
        topic = state.topic
        bounds = self.surveyed.bounds[state.topic]
        if self.surveyed.ids.get(topic) != state.topic_id:
            raise _recreated(topic)
        for number, (low, high) in bounds.items():
            end = self.position(TopicPartition(topic, number)).end
            if high < end:
                raise InterferenceError(f"topic {topic} was truncated during the ingest; run again")
            if end < low:
                self.states[topic] = after_gaps(self.states[topic], bounds, self.recovery)
                self.unrecorded.add(topic)
                self.must_commit = True

    def position(self, where: TopicPartition) -> CommitPosition:
        """Return where a partition continues. One that has appeared since starts at 0."""
        return self.states[where.topic].partitions.get(where.partition, _BEGINNING)

    def backlog(self) -> tuple[Offsets, Offsets]:
        """Return the position and the surveyed end of each partition that has new records."""
        starts = {}
        ends = {}
        for where, marks in named(self.surveyed.bounds).items():
            if (start := self.position(where).end) < marks.high:
                starts[where] = start
                ends[where] = marks.high
        return starts, ends

    def plan(self, ends: Offsets) -> IngestBatch:
        """Return the batch up to these offsets. Its last records are identified before any task."""
        bounds = named(self.surveyed.bounds)
        old = {p: at for p in sorted(ends) if (at := self.position(p)).end != ends[p]}
        for where, at in old.items():
            if where not in bounds or not at.end < ends[where] <= bounds[where].high:
                raise InterferenceError(f"{where} was truncated during the ingest; run again")
        batch = IngestBatch(
            [OffsetRange(*where, at.end, ends[where]) for where, at in old.items()], {}
        )
        floors = {where: max(at.end, bounds[where].low) for where, at in old.items()}
        found = anchors.find(self.brokers.last_records, floors, {p: ends[p] for p in old})
        batch.record_bytes = self.brokers.record_bytes()
        for topic in sorted(self.unrecorded.union(batch.topics)):
            self.include(batch, topic)
        for where, at in old.items():
            new = replace(at, start=at.end, end=ends[where])
            if anchor := found.get(where):
                last = RecordDigest(anchor.offset, anchor.sha256)
                new = replace(new, last=last, epoch=anchor.epoch)
            batch.states[where.topic].partitions[where.partition] = new
        return batch

    def without_known(self, shares: list[Share]) -> list[Share]:
        """Let the tasks of a batch skip the samples that were ingested before the log changed."""
        topics = {
            topic
            for share in shares
            for topic, partition, start, _ in share.ranges
            if start < (self.position(TopicPartition(topic, partition)).reread_end or 0)
        }
        if not topics:
            return shares
        known = self.ledger.known_samples(topics)
        return [Share(share.client, share.ranges, known.removed_from) for share in shares]

    def include(self, batch: IngestBatch, topic: str, **changes: Any) -> None:
        """Let a batch record a topic's state, with these fields changed."""
        if (state := batch.states.get(topic)) is None:
            state = self.states[topic]
            unmoved = {n: replace(at, start=at.end) for n, at in state.partitions.items()}
            state = replace(state, partitions=unmoved)
        batch.states[topic] = replace(state, **changes)

    def commit(self, batch: IngestBatch, number: int, append: Append, **more: Any) -> Appended:
        """Commit a batch under a claimed number; see `CommitJournal.commit`."""
        journal = self.journal
        verify = partial(self._after_reading, batch)
        account = partial(self.ledger.account_after, batch.ranges, batch.arrivals)
        appended = journal.commit(
            append, number, batch.states, verify=verify, account=account, **more
        )
        for topic, state in batch.states.items():
            self.states[topic] = replace(journal.topics[topic], skipped=())
            self.totals.skipped += state.skipped
            for each in state.skipped:
                _LOG.warning("skipped %s", each)
        self.unrecorded = set()
        self.must_commit = False
        if appended.rows:
            self.totals.rows[journal.table] += appended.rows
        self.totals.batches += 1
        return appended

    def _after_reading(self, batch: IngestBatch) -> None:
        self.verify(batch)
        self._include_losses(batch)

    def _include_losses(self, batch: IngestBatch) -> None:
        """Record the offsets that the batch's readers have passed after `orderwire log repair`."""
        for each in self.brokers.lost_offsets(batch.ranges):
            lost = Skipped(**each._asdict(), records=each.end - each.start, reason="corrupt")
            known = batch.states[each.topic].skipped
            if lost not in known:
                self.include(batch, each.topic, skipped=(*known, lost))

    def verify(self, batch: IngestBatch) -> None:
        """Check, after a batch was read, that the logs are still those that it was planned from."""
        ids = self.brokers.topic_ids(batch.topics)
        for topic in batch.topics:
            if ids.get(topic) != self.states[topic].topic_id:
                raise _recreated(topic)
        if batch.ranges:
            bounds = named(self.brokers.bounds(batch.topics))
            moved = [TopicPartition(each.topic, each.partition) for each in batch.ranges]
            self._check_logs({where: self.position(where) for where in moved}, bounds)
            after = {p: batch.states[p.topic].partitions[p.partition] for p in moved}
            self._check_logs(after, bounds)

    def _check_logs(
        self, positions: Mapping[TopicPartition, CommitPosition], bounds: Bounds
    ) -> None:
        if changed := replaced_logs(self.brokers.last_records, positions, bounds):
            where, why = min(changed.items())
            raise InterferenceError(
                f"topic {where.topic} was truncated during the ingest: {why}; run again"
            )


def open_journal(lake: Lake, table: str, recovery: Recovery) -> CommitJournal:
    """Read a table's journal for writing, and check the table. Raises LakeError."""
    with lake.files_lock(table):
        journal = CommitJournal(lake, table)
        check_table(journal, recovery)
        if journal.is_typed:
            journal.discard_unfinished()
        for each in journal.tables:
            lake.repair(each)
    return journal


def _recreated(topic: str) -> InterferenceError:
    return InterferenceError(f"topic {topic} was recreated during the ingest; run again")
