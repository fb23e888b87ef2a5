"""Where an ingest continues: decided from the table, then checked against the broker.

Needs no Spark and changes nothing.
"""

import logging
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from contextlib import closing, suppress
from time import monotonic, sleep
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from orderwire.pipeline.errors import DataLossError, LakeError, PipelineError, TopicChangedError
from orderwire.pipeline.ingestion.brokers import BrokerProbes
from orderwire.pipeline.ingestion.checkpoints import (
    CHECKPOINTS,
    applications_of,
    end_offsets,
    last_batch,
)
from orderwire.pipeline.journal.journal import RAW, CommitJournal
from orderwire.pipeline.journal.lineage import EXPIRED, effective_own_commit, effective_removals
from orderwire.pipeline.journal.log import IngestLog
from orderwire.pipeline.journal.rows import stored_digests, tally_topics
from orderwire.pipeline.journal.state import (
    CommitPosition,
    IngestCommit,
    PartitionTally,
    Skipped,
    named,
    replaced_logs,
)
from orderwire.pipeline.log import offsets
from orderwire.pipeline.log.offsets import TopicPartition, Watermarks
from orderwire.pipeline.log.surveys import TopicSurvey
from orderwire.pipeline.log.topic_probe import TopicProbe
from orderwire.pipeline.storage import features
from orderwire.pipeline.storage.delta_log import data_file_sizes

_LOG = logging.getLogger(__name__)
_BEGINNING = CommitPosition(first=0, start=0, end=0)
_GAPS_SHOWN_MAX = 10
TRANSACTION_WAIT_SECONDS = 90
"""Exceeds the default `transaction.timeout.ms` of producers."""


class Recovery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Conditions under which an ingest continues instead of failing."""

    skip_gaps: bool = False
    """Continue after records that the broker deleted before they were ingested."""
    skip_bad_records: bool = False
    """Save records of a trace topic that are not traces in `_rejected`, and continue."""
    accept_changed_topic: bool = False
    """Ingest a topic that was recreated or truncated. Its earlier rows stay in the table."""
    accept_deleted_rows: bool = False
    """Continue although rows were deleted from the table. They stay deleted."""


class Resume(msgspec.Struct, frozen=True, kw_only=True):
    """The state from which the ingest of one topic continues."""

    state: IngestCommit
    behind: bool
    """The broker has records after the state's positions."""
    must_commit: bool
    """The state holds a decision that no commit records yet."""
    rebuild_dests: bool


def check_table(journal: CommitJournal, recovery: Recovery) -> None:
    """Raise LakeError if the table is unwritable, or has lost files, or rows without consent."""
    lake = journal.lake
    for table in journal.tables:
        if (snapshot := lake.snapshot(table)) is None:
            continue
        features.check_writable(snapshot)
        sizes = data_file_sizes(snapshot.root, snapshot.files)
        for path, logged_size in snapshot.files.column("size_bytes").items():
            if sizes.get(path) != logged_size:
                raise LakeError(
                    f"data file {path} of table {table} is missing or truncated. Restore it from "
                    "a backup, or restore the table to a version before it was added"
                )
    _deletion_accepted(journal.table, journal.removals, recovery)


class _Stored(NamedTuple):
    """A topic's state according to the table, before it is checked against the broker."""

    state: IngestCommit
    is_new: bool
    must_commit: bool
    rebuild_dests: bool


def resume_topics(
    journal: CommitJournal,
    brokers: BrokerProbes,
    survey: TopicSurvey,
    starts: Mapping[str, str | None],
    recovery: Recovery,
) -> dict[str, Resume]:
    """Decide where to continue. Raises PipelineError if records would be lost or duplicated.

    `starts` has the `startingOffsets` of each, which apply if it was never ingested. With None it
    starts at offset 0, so that its expired records are a gap.
    """
    stored = {}
    tallies = _tallies(journal, starts)
    for topic, starting in starts.items():
        bounds = survey.bounds[topic]
        stored[topic] = _stored(journal, topic, bounds, starting, tallies.get(topic, {}), recovery)
    same = {
        t: each.state
        for t, each in stored.items()
        if not survey.is_recreated(t, each.state.topic_id)
    }
    for topic, state in same.items():
        survey.bounds[topic] = _after_open_transactions(state, brokers, survey.bounds[topic])
    ingested = named({topic: state.partitions for topic, state in same.items()})
    replaced = replaced_logs(brokers.last_records, ingested, named(survey.bounds))
    plans = {}
    versions = journal.versions()
    for topic, (old, is_new, must_commit, rebuild_dests) in stored.items():
        bounds = survey.bounds[topic]
        topic_id = survey.ids.get(topic)
        positions = _checked_positions(journal.log(topic), old, brokers, survey, replaced, recovery)
        state = replace(
            old, topic_id=topic_id, partitions=positions, skipped=(), read_versions=versions
        )
        state = after_gaps(state, bounds, recovery)
        behind = any(state.partitions[n].end < marks.high for n, marks in bounds.items())
        # The first batch records a plain start.
        changed = not behind if is_new else topic_id != old.topic_id
        plans[topic] = Resume(
            state=state,
            behind=behind,
            must_commit=must_commit or changed or state.partitions != old.partitions,
            rebuild_dests=rebuild_dests,
        )
    return plans


def _tallies(journal: CommitJournal, topics: Iterable[str]) -> dict[str, dict[int, PartitionTally]]:
    """Count the topics' rows in `raw_messages`, unless the records account for all of its rows."""
    lake = journal.lake
    table = journal.table
    last = journal.last
    if table != RAW:
        return {}
    recorded = {topic: state.tallies for topic, state in journal.topics.items()}
    rows = sum(tally.rows for tally in named(recorded).values())
    if last and not lake.removals(table, last.read_version)[0]:
        if rows == lake.rows(table):
            return recorded
        if lake.expired_rows(table) and lake.rows_ever(table) >= last.rows:
            return recorded  # they still count the rows that retention has removed
    if (snapshot := lake.snapshot(table)) is not None:
        features.check_readable(snapshot)
    return tally_topics(lake.statistics(table), {topic: {} for topic in topics})


def _stored(
    journal: CommitJournal,
    topic: str,
    bounds: Mapping[int, Watermarks],
    starting: str | None,
    tallies: dict[int, PartitionTally],
    recovery: Recovery,
) -> _Stored:
    log = journal.log(topic)
    latest = journal.topics.get(topic)
    earlier = rebuild = False
    if is_migrated := latest is None and journal.has_own_commits(topic):
        if log.typed:
            latest, removals = effective_own_commit(log)
            _deletion_accepted(log.table, removals, recovery)
        else:
            latest = next(log.own_commits(), None)
        earlier = any(applications_of(log.lake, table, log.name) for table in log.tables)
        earlier |= log.last_batch() > 0  # even if the Delta log has been lost
        rebuild = len({log.lake.recorded(table, log.application) for table in log.tables}) > 1
    if is_lost := latest is None and journal.has_lost_records:
        starting = None if starting == "earliest" else starting
    state = latest or _initial(log, bounds, starting, earlier=earlier)
    if log.trace:
        state = _trace_state(log, state, recovery)
        if latest is None:
            rebuild |= earlier or is_lost
        else:
            rebuild |= state is not latest or bool(_removals(log, "dests", latest))
    elif not log.typed:
        state = _raw_state(log, state, tallies, recovery)
    if latest is None:
        changed = bool(state.tallies) or starting not in ("earliest", None)
    else:
        changed = state is not latest
    return _Stored(state, latest is None, changed or is_migrated or rebuild, rebuild)


def _initial(
    log: IngestLog, bounds: Mapping[int, Watermarks], starting: str | None, *, earlier: bool
) -> IngestCommit:
    """Return the start for a table without commit records: a new one, or the first release's."""
    reached: dict[int, int] = {}
    if earlier:
        checkpoint = log.lake.root / CHECKPOINTS / log.name
        with suppress(LakeError):
            reached = end_offsets(checkpoint, last_batch(checkpoint, "commits"), log.topic)
    wanted = offsets.parse_wanted("startingOffsets", starting or "earliest")
    if earlier and wanted == "earliest":
        # The checkpoint may be ahead of the table, so it only serves to reveal a gap.
        start = {n: min(marks.low, reached.get(n, 0)) for n, marks in bounds.items()}
    elif reached:
        start = reached
    elif starting is None:
        start = dict.fromkeys(bounds, 0)
    else:
        if not isinstance(wanted, str):  # it may name other topics too
            wanted = {p: offset for p, offset in wanted.items() if p.topic == log.topic}
        resolved = offsets.resolve("startingOffsets", wanted, named({log.topic: bounds}))
        start = {name.partition: offset for name, offset in resolved.items()}
    positions = {number: CommitPosition(offset, offset, offset) for number, offset in start.items()}
    return IngestCommit(topic=log.topic, partitions=positions)


def _removals(log: IngestLog, table: str, commit: IngestCommit) -> list[str]:
    """Return the operations since a commit that may have removed rows, newest first."""
    if table not in commit.read_versions:
        return []
    operations, complete = effective_removals(log.lake, table, commit.read_versions[table])
    if not complete and (not log.trace or log.lake.rows_ever(table) < commit.table_rows[table]):
        operations.append(EXPIRED)
    return operations


def _deletion_accepted(table: str, removals: list[str], recovery: Recovery) -> bool:
    """Return whether rows stay deleted. Rows that a restore removed are ingested again."""
    if not removals or removals[0] == "RESTORE":
        return False
    what = f"table {table} was changed by {removals[0]} after the last ingest"
    if not recovery.accept_deleted_rows:
        raise LakeError(
            f"{what}, so ingested rows may be missing. Restore the table to the version before "
            "that change, or pass --accept-deleted-rows to continue without them"
        )
    _LOG.warning("%s; deleted rows are not ingested again", what)
    return True


def _rewound(commit: IngestCommit) -> dict[int, CommitPosition]:
    return {n: CommitPosition(p.first, p.first, p.first) for n, p in commit.partitions.items()}


def _trace_state(log: IngestLog, latest: IngestCommit, recovery: Recovery) -> IngestCommit:
    """Return `latest` itself if it still describes the table, or else the state that does."""
    removals = _removals(log, log.table, latest)
    if not removals:
        return latest
    if _deletion_accepted(log.table, removals, recovery):
        return replace(latest, files={})
    # Events do not carry their offsets, but they are deduplicated: reading again is safe.
    _LOG.warning("table events was restored; reading %s again from its start", log.topic)
    return replace(latest, partitions=_rewound(latest))


def _raw_state(
    log: IngestLog, latest: IngestCommit, tallies: dict[int, PartitionTally], recovery: Recovery
) -> IngestCommit:
    """Return `latest` itself if it still describes the table, or else the state that does."""
    if tallies == latest.tallies:
        return latest
    if _deletion_accepted(log.table, _removals(log, log.table, latest), recovery):
        return replace(latest, tallies=tallies)
    for commit in log.commits():
        if commit.tallies == tallies:
            _LOG.warning("table %s was restored; %s continues from its rows", log.table, log.topic)
            return commit
    from_rows = {number: _after_rows(log, number, tally) for number, tally in tallies.items()}
    return IngestCommit(topic=log.topic, partitions=_rewound(latest) | from_rows, tallies=tallies)


def _after_rows(log: IngestLog, partition: int, tally: PartitionTally) -> CommitPosition:
    end = tally.highest + 1
    if tally.rows != end - tally.lowest:
        _LOG.warning(
            "table %s holds %d rows of %s/%d for offsets %d to %d. Unless the topic is compacted "
            "or transactional, earlier runs lost or duplicated rows; ingest it into a new lake",
            *(log.table, tally.rows, log.topic, partition, tally.lowest, tally.highest),
        )
    last = stored_digests(log.lake, log.topic, partition, tally.highest)[-1]
    return CommitPosition(tally.lowest, end, end, last)


def _after_open_transactions(
    state: IngestCommit, brokers: BrokerProbes, bounds: dict[int, Watermarks]
) -> dict[int, Watermarks]:
    """Return the bounds once no open transaction precedes a position.

    An ingest with read_uncommitted, the default of 0.1.0, may have passed the last stable offset.
    """

    def beyond(marks: Mapping[int, Watermarks]) -> set[int]:
        return {n for n, at in state.partitions.items() if n in marks and marks[n].high < at.end}

    if not beyond(bounds):
        return bounds
    probe = brokers.probe(state.topic)
    with closing(probe.uncommitted()) as everything:
        truncated = beyond(everything.bounds())
    deadline = monotonic() + TRANSACTION_WAIT_SECONDS
    while waiting := beyond(bounds) - truncated:
        if monotonic() >= deadline:
            number = min(waiting)
            raise PipelineError(
                f"{state.topic}/{number} has an open transaction at offset {bounds[number].high}, "
                f"before the table's position {state.partitions[number].end}. Run the ingest again "
                "when it has ended, or abort it with kafka-transactions"
            )
        sleep(0.5)
        bounds = probe.bounds()
    return bounds


def _checked_positions(
    log: IngestLog,
    state: IngestCommit,
    brokers: BrokerProbes,
    survey: TopicSurvey,
    replaced: Mapping[TopicPartition, str],
    recovery: Recovery,
) -> dict[int, CommitPosition]:
    """Return a position for each of the broker's partitions, if this is still the same log."""
    bounds = survey.bounds[log.topic]
    topic_id = survey.ids.get(log.topic)
    beginning = dict.fromkeys(bounds, _BEGINNING)
    if survey.is_recreated(log.topic, state.topic_id):
        _accept_change(log, f"its id is {topic_id}, not {state.topic_id}", recovery)
        return {n: replace(_BEGINNING, reread_end=marks.high) for n, marks in bounds.items()}
    positions = beginning | state.partitions
    for number, position in state.partitions.items():
        marks = bounds.get(number)
        last = position.last
        if marks is None:
            _accept_change(log, f"partition {number} no longer exists", recovery)
            del positions[number]
            continue
        if marks.high < position.end:
            why = f"partition {number} ends at offset {marks.high}, before {position.end}"
        elif (where := TopicPartition(log.topic, number)) in replaced:
            why = replaced[where]
        elif (  # 0.2.0 kept an earlier record if the last offset had none
            last is not None
            and position.epoch is msgspec.UNSET
            and last.offset >= marks.low
            and brokers.probe(log.topic).digest(number, last.offset) not in (None, last)
        ):
            why = f"partition {number} has a different record at offset {last.offset}"
        else:
            continue
        _accept_change(log, why, recovery)
        shared = range(marks.low, min(marks.high, position.end))
        probe = brokers.probe(log.topic)
        offset = marks.low if log.trace else _divergence(log, probe, number, shared, position.first)
        first = min(position.first, offset)
        positions[number] = CommitPosition(first, offset, offset, reread_end=marks.high)
    return positions


def _divergence(
    log: IngestLog, probe: TopicProbe, partition: int, shared: range, first: int
) -> int:
    """Return the offset at which the broker's log and the table stop agreeing."""
    if log.typed:  # only the last record of each batch can be compared
        for commit in log.commits():
            last = commit.partitions.get(partition, _BEGINNING).last
            if last and last.offset in shared and probe.digest(partition, last.offset) == last:
                return last.offset + 1
        return shared.start
    ingested = range(max(shared.start, first), shared.stop)

    def differs(offset: int) -> bool:
        found = next(
            filter(None, (probe.digest(partition, at) for at in range(offset, shared.stop))), None
        )
        return not found or found not in stored_digests(
            log.lake, log.topic, partition, found.offset
        )

    agreeing = bisect_left(ingested, True, key=differs)
    return ingested.start + agreeing if agreeing else shared.start


def _accept_change(log: IngestLog, why: str, recovery: Recovery) -> None:
    what = f"topic {log.topic} was recreated or truncated, or this is another cluster: {why}"
    if not recovery.accept_changed_topic:
        raise TopicChangedError(
            f"{what}. Check --bootstrap, use another lake, or pass --accept-changed-topic to add "
            "its new records to the rows that the table already holds"
        )
    _LOG.warning("%s; adding its new records", what)


def after_gaps(
    state: IngestCommit, bounds: Mapping[int, Watermarks], recovery: Recovery
) -> IngestCommit:
    """Move a position past the records that the broker has deleted. Raises DataLossError."""
    topic = state.topic
    positions = dict.fromkeys(bounds, _BEGINNING) | state.partitions
    gaps = tuple(
        Skipped(topic=topic, partition=n, start=at, end=low, records=low - at, reason="gap")
        for n, (low, _) in sorted(bounds.items())
        if (at := positions[n].end) < low
    )
    if gaps and not recovery.skip_gaps:
        raise DataLossError(
            f"{'; '.join(map(str, gaps[:_GAPS_SHOWN_MAX]))}. Retention or DeleteRecords has passed "
            f"the table's position in {len(gaps)} of {len(bounds)} partitions. Pass --skip-gaps to "
            "record the gap and continue"
        )
    for gap in gaps:
        old = positions[gap.partition]
        positions[gap.partition] = CommitPosition(
            old.first, gap.end, gap.end, reread_end=old.reread_end
        )
    return replace(state, partitions=positions, skipped=state.skipped + gaps)
