"""Keeps a table's account up to date with its commits.

The account lists the sequence numbers that have arrived, and `lake gaps` derives from it what is
missing. Each batch's commit record carries the account as it is after that batch, so a crash or a
restore changes the rows and the account together.

A missing or corrupt account is rebuilt from the rows and dead letters. After upserts, a transform
or a filter, the rows do not show what has arrived, so the new account begins at the table's current
position.
"""

import logging
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from time import time_ns

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.base.tabular.locations import locate, parquet_dataset
from orderwire.pipeline.account.holdings import Holdings, changed
from orderwire.pipeline.account.trimming import AccountTrimming
from orderwire.pipeline.journal.journal import EVENTS, CommitJournal
from orderwire.pipeline.journal.records import CommitRecord
from orderwire.pipeline.journal.state import IngestCommit, Skipped
from orderwire.pipeline.log.offsets import OffsetRange
from orderwire.pipeline.sequences.arrivals import (
    FIRST,
    LAST,
    NOTHING,
    RECORDS,
    SERIES,
    Arrivals,
    Parcel,
    gathered,
    repeats_within,
    union,
)
from orderwire.pipeline.sequences.known_samples import KnownSamples
from orderwire.pipeline.sequences.packing import CorruptAccountError
from orderwire.pipeline.sequences.scans import DataFile, scan
from orderwire.pipeline.sequences.segments import Account, Segments, load_erased
from orderwire.pipeline.sequences.spans import NO_TIME, Kind, Series, Span

_LOG = logging.getLogger(__name__)
_States = Mapping[str, IngestCommit]
_PLAIN = "plain", "offsets"
_MARK = Span(first=0, last=0)
"""The span of a series that has a meaning only by its presence."""


class AccountLedger:
    """The writer's side of one journal's account."""

    def __init__(
        self,
        journal: CommitJournal,
        compacted: Callable[[Collection[str]], Mapping[str, bool]] = lambda _: {},
    ) -> None:
        """`compacted` is `BrokerProbes.compacted`."""
        self.journal = journal
        self._compacted = compacted
        self._segments = Segments(journal.lake.path(journal.table))
        self.has_lost_tables = False
        """Set by a fleet that continues although one of its tables was deleted or restored."""
        self.is_filtered = False
        """Set by an ingest that leaves out some topics of a shared Kafka topic."""
        self.trimming: AccountTrimming | None = None
        """Set by retention, for the next commit."""
        self.checks: list[Callable[[Sequence[Series]], None]] = []
        """Each gets the streams of a batch that has any, and may raise to prevent its commit."""

    def account_after(
        self,
        ranges: Sequence[OffsetRange],
        parcels: Sequence[Parcel] | None,
        record: CommitRecord,
        files: Iterable[str],
    ) -> Account | None:
        """Return the account that a commit must record. Without `parcels`, its files are read."""
        journal = self.journal
        if journal.table == EVENTS:  # the audit finds what a trace lacks
            return None
        if parcels is None:
            arrivals = scan([DataFile(path, journal.is_typed) for path in files])
        else:
            arrivals = gathered(parcels)
        if streams := [each for each in arrivals.series if each.kind == "stream"]:
            for check in self.checks:
                check(streams)
        holdings = Holdings(journal)
        account = self._counted(holdings, record)
        new = [
            _summarized(arrivals, record.topics),
            repeats_within(arrivals),
            self._marks(_with_unused_offsets(ranges, arrivals)),
        ]
        if holdings.has_account:
            topics = {t: state for t, state in record.topics.items() if t not in journal.topics}
            try:
                return self._added(account, [*new, _starts(topics)], record, arrivals)
            except CorruptAccountError as error:
                journal.check_fence()
                _LOG.warning("%s; rebuilding the account from the rows", error)
        account = holdings.after_expiry(account)
        stored = NOTHING if account.is_derived else scan(_all_files(holdings))
        new += [
            rebuilt(holdings, account, stored),
            _starts(record.topics),
            self._marks(holdings.states),
        ]
        return self._added(replace(account, files=(), recent=b""), new, record, arrivals)

    def known_samples(self, kafka_topics: Collection[str]) -> KnownSamples:
        """Return the samples of these topics that the tables have, or have removed on purpose."""
        holdings = Holdings(self.journal)
        arrivals = union([self._arrivals(holdings), load_erased(holdings.root)])
        return KnownSamples(arrivals, kafka_topics)

    def latest_times_ms(self) -> dict[str, dict[str, int]]:
        """Return for each Kafka topic and source the time of the latest record that was read."""
        found: dict[str, dict[str, int]] = {}
        for series, spans in self._arrivals(Holdings(self.journal)).numbers().items():
            if series.kind == "stream":
                times = found.setdefault(series.kafka_topic, {})
                times[series.source] = max(times.get(series.source, NO_TIME), spans[-1].last_ms)
        return found

    def _arrivals(self, holdings: Holdings) -> Arrivals:
        if holdings.has_account:
            with suppress(CorruptAccountError):  # the next commit reports it
                return self._segments.load_evidence(holdings.account())
        return scan(_all_files(holdings))

    def _marks(self, topics: Collection[str]) -> Arrivals:
        """Mark the topics that are compacted, or whose settings the ingest may not read."""
        if not topics:
            return NOTHING
        found = self._compacted(topics)
        return Arrivals.of(
            {Series("compacted", topic): [_MARK] for topic in topics if found.get(topic, True)}
        )

    def _counted(self, holdings: Holdings, record: CommitRecord) -> Account:
        account = changed(holdings.account()) if self.has_lost_tables else holdings.account()
        letters = account.dead_letters + sum(record.dead_letters.values())
        if record.retried:
            files = list(holdings.dead_letter_files())
            stored = parquet_dataset(files, pa.schema([("topic", pa.string())]))
            letters -= stored.count_rows(filter=pc.field("topic").isin(record.retried))
        upserts = any(state.typed and state.typed.upsert for state in record.topics.values())
        is_derived = account.is_derived or upserts or record.kind is not None or self.is_filtered
        return replace(account, dead_letters=letters, is_derived=is_derived)

    def _added(
        self, account: Account, new: list[Arrivals], record: CommitRecord, batch: Arrivals
    ) -> Account:
        if record.skipped:
            stored = union(map(_plain_records, self._segments.parts(account)))
            known = [stored, *new, batch]
            new = [*new, _skipped_offsets(record.skipped, known)]
        if trimming := self.trimming:
            concerned = trimming.concerned(chain(self._segments.parts(account), new))
            account, taken = self._segments.extract(account, concerned, record.batch)
            new = [trimming.applied(union([taken, *new]))]
            self.trimming = None
        return self._segments.added(account, new, record.batch)


def rebuilt(holdings: Holdings, account: Account, stored: Arrivals) -> Arrivals:
    """Return the arrivals of a table without an account, given its rows and dead letters."""
    states = holdings.states
    expired = _skipped_offsets(holdings.skipped(), [stored])
    if account.is_derived:
        return union([_starts(states, at_end=True), expired])
    if holdings.journal.is_typed:  # the table may also have the rows of a bag or a fleet
        numbers = stored.numbers().items()
        stored = Arrivals.of(
            {s: own for s, own in numbers if s.kafka_topic in states or not s.kafka_topic}
        )
    fields = stored.fields.copy()
    fields[RECORDS] = fields[LAST] - fields[FIRST] + 1  # a record may have several rows
    return union([_summarized(stored._replace(fields=fields), states), _starts(states), expired])


def _all_files(holdings: Holdings) -> list[DataFile]:
    if holdings.journal.is_typed and not holdings.states:
        return []
    files = []
    for member in holdings.members:
        letters = [path for path in member.dead_letter_files() if locate(path).exists()]
        files += [*member.data_files(), *(DataFile(path, is_typed=False) for path in letters)]
    if files:
        _LOG.info("reading %d files once, to begin the account of %s", len(files), holdings.root)
    return files


def _with_unused_offsets(ranges: Iterable[OffsetRange], arrivals: Arrivals) -> list[str]:
    """Return the topics that had fewer records than offsets."""
    unused: Counter[str] = Counter()
    for each in ranges:
        unused[each.topic] += each.end - each.start
    records = np.bincount(arrivals.fields[SERIES], arrivals.fields[RECORDS]).tolist()
    for series, count in zip(arrivals.series, records, strict=True):
        if series.kind in ("stream", "offsets"):
            unused[series.kafka_topic] -= int(count)
    return list(+unused)


def _summarized(arrivals: Arrivals, states: _States) -> Arrivals:
    """Keep only the number and the range of each partition's plain records."""
    series = list(arrivals.series)
    for at, each in enumerate(series):
        if each.kind == "offsets":
            state = states.get(each.kafka_topic)
            log = zlib.crc32(state.topic_id.encode()) if state and state.topic_id else 0
            series[at] = Series("plain", each.kafka_topic, each.partition, log)
    return arrivals._replace(series=series)


def _starts(states: _States, *, at_end: bool = False) -> Arrivals:
    now_ms = time_ns() // NS_PER_MS
    starts = {}
    for topic, state in states.items():
        for partition, position in state.partitions.items():
            if offset := position.end if at_end else position.first:
                starts[Series("start", topic, partition)] = [Span(offset, offset, now_ms, now_ms)]
    return Arrivals.of(starts)


def _plain_records(arrivals: Arrivals) -> Arrivals:
    numbers = arrivals.numbers().items()
    return Arrivals.of({series: own for series, own in numbers if series.kind in _PLAIN})


def _skipped_offsets(skipped: Iterable[Skipped], known: Iterable[Arrivals]) -> Arrivals:
    """Give each range of offsets the times of the plain records around it, if there are any."""
    if not (gaps := list(skipped)):
        return NOTHING
    plain: dict[tuple[str, int], list[Span]] = {}
    for arrivals in known:
        for series, spans in arrivals.numbers().items():
            if series.kind in _PLAIN:
                plain.setdefault((series.kafka_topic, series.partition), []).extend(spans)
    expired: dict[Series, list[Span]] = {}
    for gap in gaps:
        spans = plain.get((gap.topic, gap.partition), [])
        before = [span.last_ms for span in spans if span.last < gap.start]
        after = [span.first_ms for span in spans if span.first >= gap.end]
        times = max(before, default=NO_TIME), min(after, default=time_ns() // NS_PER_MS)
        kind: Kind = "corrupt" if gap.reason == "corrupt" else "expired"
        series = Series(kind, gap.topic, gap.partition)
        expired.setdefault(series, []).append(Span(gap.start, gap.end - 1, *times))
    return Arrivals.of(expired)
