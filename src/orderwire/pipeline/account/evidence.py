"""The inputs of `derive`: the numbers that arrived, the status records and the read positions."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from typing import NamedTuple

import msgspec

from orderwire.pipeline.sequences.spans import Numbers, Series, Span
from orderwire.records.enrolled import owner_of
from orderwire.records.names import parse_shared
from orderwire.records.status.gaps import Gap, State
from orderwire.records.status.records import Drop, StreamStatus
from orderwire.records.status.runs import StatusSource


class SettledSurvey(msgspec.Struct, frozen=True, array_like=True):
    """The last survey of a Kafka topic whose records an ingest did not let wait."""

    ends: dict[int, int]
    active: frozenset[int]
    """The announced streams that may have samples after those offsets."""


@dataclass(frozen=True)
class TopicLog:
    """How far one Kafka topic has been read."""

    positions: Mapping[int, int] = field(default_factory=dict)
    ends: Mapping[int, int] | None = None
    """The end offsets, from after the status records were read."""
    is_compacted: bool = False
    is_deleted: bool = False
    settled: SettledSurvey | None = None
    """Only if the ingest defers its commits, so that it is rarely caught up."""

    @property
    def lag(self) -> int:
        """The offsets before `ends` that have not been read."""
        ends = (self.ends or {}).items()
        return sum(max(0, end - self.positions.get(number, 0)) for number, end in ends)

    @property
    def is_caught_up(self) -> bool:
        """Whether no more can arrive of the samples that status records show as acknowledged."""
        return self.is_deleted or (self.ends is not None and not self.lag)

    @property
    def is_deferred(self) -> bool:
        """Whether the only unread records are those that wait for the next commit."""
        if self.settled is None:
            return False
        return all(self.positions.get(n, 0) == end for n, end in self.settled.ends.items())

    def has_read(self, stream: int) -> bool:
        """Like `is_caught_up`, for one stream."""
        is_quiet = self.settled is not None and stream not in self.settled.active
        return self.is_caught_up or (is_quiet and self.is_deferred)


class Withheld(NamedTuple):
    """Records that have arrived, and are kept elsewhere than in their table."""

    state: State
    reason: str
    numbers: Numbers


class LetterRun(NamedTuple):
    """Successive dead letters of one topic."""

    topic: str
    """Empty for the topic or the pattern of their series."""
    span: Span
    """From the first to the last. Other topics may have numbers in between."""
    records: int
    reason: str
    """The reason of the first dead letter."""


class RowFault(NamedTuple):
    """Samples of one topic that have reached the log, and whose rows are missing or wrong."""

    topic: str
    """Empty for the topic or the pattern of their series."""
    span: Span
    """Its `records` counts them. Other topics may have numbers in between."""
    state: State
    reason: str | None


class Backfill(NamedTuple):
    """One topic of a robot's bag, all of whose messages have a row."""

    source: str
    topic: str
    table: str
    start_ns: int
    end_ns: int
    """The time that the whole bag covers, also if this topic was silent."""
    rows: int
    """The number of rows that the bag has added."""
    compared_ns: int
    """The live rows up to this time were in the table by then, so the bag has not repeated them."""


class BridgedBackfill(Backfill):
    """A backfill from `record --robot`. It closes no gap, as it lacks what the bridge missed."""


@dataclass(frozen=True, kw_only=True)
class Evidence:
    """The facts from which the gaps of some Kafka topics are derived. Other topics are ignored."""

    logs: Mapping[str, TopicLog]
    arrived: Numbers
    withheld: Sequence[Withheld] = ()
    dead_letters: Callable[[Series, Sequence[Span]], Sequence[LetterRun]] = lambda *_: ()
    """Returns the runs of dead letters among some numbers of a series."""
    rows: Numbers | None = None
    """What the tables and their dead letters hold now, if they were read."""
    faults: Mapping[Series, Sequence[RowFault]] = field(default_factory=dict)
    """In place of `rows`, if Spark has compared them with the log. The series have no names."""
    sources: Sequence[StatusSource] = ()
    read_ms: int = 0
    """When the status records were read."""
    clock_offset_ms: int = 0
    """Turns `read_ms` and the times of `start` series into the brokers' time."""
    selects: Callable[[str], bool] = lambda _: False
    """Whether a topic, or all of a pattern, would be read if it had records."""
    excludes: Callable[[str], bool] = lambda _: False
    """Whether a topic, or all of a pattern, is left out on request."""
    expired_ms: int = 0
    """The tables no longer keep the samples before this time."""
    backfills: Sequence[Backfill] = ()
    topic_tables: Collection[str] = ()
    """The tables with rows, if each has one topic."""
    has_upserts: bool = False
    """If so, a record that arrives twice still has one row."""
    rereads_batches: bool = False
    """Whether plain records are ingested again after the log was truncated."""


class Announced(NamedTuple):
    """What the status records show about a stream."""

    source: str
    status: StreamStatus
    drops: Sequence[Drop]
    began_ns: int | None
    """None if only a later run has reported the stream."""
    covered_ns: int
    is_finished: bool
    """Whether no run can append to it any more."""


def announced_streams(sources: Iterable[StatusSource]) -> list[Announced]:
    """Return each stream once, although a copied spool makes several sources list it.

    The owner of its Kafka topic is believed first, and then a source that ACLs can protect. Among
    those, the stream's writer is preferred, unless it was retired or renamed.
    """
    ranked = []
    for source in sources:
        continues = source.is_stable and not source.has_ended
        for each in _announced_by(source):
            is_owner = source.is_stable and owner_of(each.status.kafka_topic) == source.name
            is_writer = continues and each.began_ns is not None
            ranked.append(((is_owner, source.is_stable, is_writer, each.status.acknowledged), each))
    ranked.sort(key=itemgetter(0))
    found = {(each.status.kafka_topic, each.status.id): each for _, each in ranked}
    return list(found.values())


def _announced_by(source: StatusSource) -> Iterator[Announced]:
    drops = defaultdict(list)
    covered = {}
    active = set()
    for run in source.runs:
        for drop in run.drops():
            drops[drop.stream].append(drop)
        successor = source.successors.get(run.id)
        is_replaced = successor is not None and successor.confirmed_ns is not None
        for stream in run.streams():
            if not stream.inherited:
                covered[stream.id] = run.covered_ns
            if run.heartbeat.state != "stopped" and not is_replaced:
                active.add(stream.id)
    for stream in source.streams().values():
        yield Announced(
            source.name,
            stream,
            drops[stream.id],
            began_ns=stream.first_ns if stream.id in covered else None,
            covered_ns=covered.get(stream.id, stream.last_ns),
            is_finished=stream.id not in active and stream.held <= stream.acknowledged,
        )


def shown_topic(stream_topic: str) -> str:
    """Return a stream's topic, or its pattern without the name of the shared Kafka topic."""
    shared = parse_shared(stream_topic)
    return stream_topic if shared is None else shared[0]


class AccountHole(NamedTuple):
    """A gap that still has its numbers. Its span has the times and offsets of its neighbours."""

    source: str
    topic: str
    span: Span
    state: State
    samples: int
    reason: str | None = None

    def gap(self) -> Gap:
        """Return the hole as a `Gap` of the report."""
        start_ns, end_ns = self.span.interval()
        return Gap(
            source=self.source,
            topic=self.topic,
            start_ns=start_ns,
            end_ns=end_ns,
            state=self.state,
            count=None if self.state == "unknown" else self.samples or None,
            reason=self.reason,
        )
