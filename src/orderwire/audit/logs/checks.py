"""The log checks, as three passes over sorted groups: by stream, by message and by writer.

A pass takes `(key, value)` rows that are sorted by key and share `key[0]`, and yields findings and
rows for the next pass. Its memory grows with the number of streams, not with their length.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias

from orderwire.audit.logs.report import LogFinding
from orderwire.audit.logs.survey import Incarnation, TracedEvent, TraceSurvey
from orderwire.records.past import STREAMS_MAX
from orderwire.records.records import (
    HEADER,
    PARTITION,
    TOTAL_CAUSES_MAX,
    Cause,
    RecordHeader,
    SpreadHeader,
    correction_of,
    decode_header,
)
from orderwire.trace.log_progress import LogProgress, record_checksum

Row: TypeAlias = tuple[tuple[Any, ...], Any]
Output: TypeAlias = Iterator[Row | LogFinding]
_RECORD, _CAUSE, _PROGRESS, _SEND, _DELIVER = range(5)


class _Record(NamedTuple):
    partition: int
    offset: int
    header: RecordHeader
    checksum: int
    correction_ns: int
    """The header's timestamp minus that of the live sample."""
    past: Mapping[int, int] = {}
    """By stream, the last cause that this record and its predecessors list."""
    from_start: bool = False
    """Whether all its predecessors are in the log."""

    def __str__(self) -> str:
        return f"{self.header.kafka_topic}/{self.partition}@{self.offset}"

    def violates(self, check: str, problem: str) -> LogFinding:
        return LogFinding(check, amount=1, example=f"record {self} {problem}")


@dataclass(frozen=True)
class LogChecks:
    """Makes rows of records and events, and checks groups of them."""

    survey: TraceSurvey
    log_starts: Mapping[str, int]
    """By Kafka topic, the first retained offset of partition 0."""
    trimmed: Mapping[str, int] = field(default_factory=dict)
    """The sum of the first retained offsets of all its partitions."""

    def record_rows(self, records: Iterable[Mapping[str, Any]]) -> Output:
        """Key records by stream. They have the columns of the Spark source."""
        for row in records:
            headers = [(each["key"], each["value"]) for each in row["headers"] or ()]
            encoded = dict(headers).get(HEADER)
            header = decode_header(encoded)
            if (
                header is None
                or header.kafka_topic != row["topic"]
                or not (
                    header.run in self.survey.guarantees or header.stream in self.survey.streams
                )
            ):
                yield LogFinding("foreign")
                continue
            checksum = record_checksum(row["key"], row["value"], headers)
            record = _Record(
                row["partition"], row["offset"], header, checksum, correction_of(encoded)
            )
            yield LogFinding("records")
            yield (header.stream, header.sequence, _RECORD, *record[:2]), record
            for cause in header.causes:
                yield (cause.stream, cause.sequence, _CAUSE), (cause, str(record))

    def progress_rows(self, events: Iterable[TracedEvent]) -> Output:
        """Key log progress by stream."""
        for event in events:
            if (progress := event.progress()) and progress.stream in self.survey.streams:
                yield (progress.stream, progress.produced, _PROGRESS), progress

    def message_rows(self, events: Iterable[TracedEvent]) -> Output:
        """Key the sends and deliveries of persistent writers by message."""
        writers = set(self.survey.writers.values())
        for event in events:
            if (incarnation := self.survey.incarnation(event)) in writers:
                kind = _SEND if event.kind == "send" else _DELIVER
                message = event.run_id, event.source, event.number
                yield (message, kind), (incarnation, event.position, event.stamp_ns)

    def by_stream(self, stream: int, rows: Iterable[Row]) -> Output:
        """Compare a stream's records with each other and with its traced progress."""
        check = _StreamCheck(self, stream)
        for key, value in rows:
            if key[2] == _RECORD:
                yield from check.record(value)
            elif key[2] == _CAUSE:
                yield from check.cause(*value)
            else:
                yield from check.progress(value)
        yield from check.finish()

    def by_message(self, message: tuple[str, int, int], rows: Iterable[Row]) -> Output:
        """Match records with their send. Incarnations reuse numbers, but not timestamps."""
        records: list[_Record] = []
        sends: dict[Incarnation, tuple[int, int]] = {}
        deliveries: set[tuple[Incarnation, int, int]] = set()
        for (_, kind), value in rows:
            if kind == _RECORD:
                records.append(value)
            elif kind == _SEND:
                sends[value[0]] = value[1:]
            else:
                deliveries.add(value)
        total = "T1" in self.survey.guarantees[message[0]]
        for record in records:
            header = record.header
            writer = self.survey.writers[header.stream]
            if writer not in sends:
                if not writer[2]:  # The beginning of its trace is missing.
                    yield LogFinding("unknown")
                elif header.sequence <= self.survey.streams[header.stream].acknowledged:
                    yield record.violates("L4", f"names message {header.number}, never sent")
                continue
            position, stamp = sends[writer]
            if not total:  # there, a sample takes its place in the order when it is delivered
                if stamp != (written := header.stamp - record.correction_ns):
                    yield record.violates("L4", f"has timestamp {written}, its send {stamp}")
                    continue
                yield (writer, position, header.sequence), record
            for receiver, position, delivered in deliveries:
                if delivered == stamp and (total or receiver != writer):
                    yield (
                        (receiver, position, header.sequence),
                        record._replace(past=record.past if receiver == writer else {}),
                    )

    def by_writer(self, writer: Incarnation, rows: Iterable[Row]) -> Output:
        """Compare causes with the order in which one incarnation sent and delivered samples."""
        guarantees = self.survey.guarantees[writer[0]]
        total = "T1" in guarantees
        seen: dict[int, _Record] = {}
        claimed: dict[int, tuple[int, _Record]] = {}
        for _, record in rows:
            header = record.header
            own = self.survey.writers[header.stream] == writer
            for cause in header.causes if own or not total else ():
                if cause.stream not in claimed or claimed[cause.stream][0] < cause.sequence:
                    claimed[cause.stream] = cause.sequence, record
            # Another writer's sample may be read from the log before it is delivered live.
            if (own or total) and claimed.get(header.stream, (0,))[0] >= header.sequence:
                effect = claimed.pop(header.stream)[1]
                yield effect.violates("L5", f"depends on {record}, which follows it in the trace")
            if own and "O2" in guarantees:
                yield from self._omitted(
                    record, _required_in_total(record, seen) if total else seen
                )
            if own or total or "O1" in guarantees:
                seen.pop(header.stream, None)
                seen[header.stream] = record

    def _omitted(self, record: _Record, seen: Mapping[int, _Record]) -> Output:
        traced = self.survey.streams[record.header.stream]
        if traced.unclaimed or record.header.sequence > traced.written or len(seen) >= STREAMS_MAX:
            return
        for stream, cause in seen.items():
            known = stream != traced.stream and (record.from_start or stream in record.past)
            if known and record.past.get(stream, 0) < cause.header.sequence:
                yield record.violates("L5", f"omits its cause {cause}")
                return


def _required_in_total(record: _Record, seen: Mapping[int, _Record]) -> Mapping[int, _Record]:
    """Return the records that a record in a total order must list as its causes.

    Of many streams, a record must list at least the latest one of each topic.
    """
    if len(record.past) < TOTAL_CAUSES_MAX or len(seen) >= STREAMS_MAX:
        return seen
    latest = {each.header.topic: each for each in seen.values()}
    return {each.header.stream: each for each in latest.values()}


class _StreamCheck:
    """Follows one stream in the order of its sequence numbers."""

    def __init__(self, checks: LogChecks, stream: int) -> None:
        self._survey = survey = checks.survey
        self._stream = stream
        self._checks = checks
        self._last_in: dict[int, _Record] = {}
        """By partition."""
        self._removed = 0
        """The absent samples so far that retention explains."""
        self._traced = survey.streams.get(stream)
        self._writer = survey.writers.get(stream)
        self._last: _Record | None = None
        self._sequence = 0
        """The sequence number of `_last`; zero before the first record."""
        self._verified = 0
        """The sequence number of the last progress event that has set `_checksum`."""
        self._checksum: int | None = 0
        """`None` from a gap until the next progress event."""
        self._past: dict[int, int] = {}
        self._from_start = True
        """This and `_past` are those of the next `_Record`. A gap resets both."""

    def record(self, record: _Record) -> Output:
        header = record.header
        last = self._last
        if header.sequence == self._sequence:
            yield record.violates("L2", f"duplicates {last}")
            return
        if not self._is_possible(header):
            yield record.violates("L4", "was not written by the process that it names")
            return
        end = header.sequence - 1
        if isinstance(header, SpreadHeader) and header.spread is not None:
            # Partitions advance independently, so a failed writer may leave holes near its end.
            traced = 0 if self._traced is None else self._traced.acknowledged
            logged = min(end, max(header.spread.acknowledged, traced, self._sequence))
            yield from self._gap(logged, header.kafka_topic, spread=True)
            if logged < end:
                self._checksum = None
                self._past = {}
                self._from_start = False
                yield LogFinding("unflushed", end - logged)
        else:
            yield from self._gap(end, header.kafka_topic, spread=False)
        if not header.belongs(header.kafka_topic, record.partition):
            yield record.violates("L3", f"is not in partition {PARTITION}")
        elif (before := self._last_in.get(record.partition)) and record.offset < before.offset:
            yield record.violates("L3", f"was written after {before}")
        self._last_in[record.partition] = record
        self._last = record
        self._sequence = header.sequence
        if self._checksum is not None:
            self._checksum += record.checksum
        if header.causes:
            self._past = self._past | {cause.stream: cause.sequence for cause in header.causes}
        if self._traced is None or self._writer is None or not self._writer[2]:
            yield LogFinding("unknown")
            return
        if header.sequence > max(self._traced.produced, self._traced.acknowledged):
            yield LogFinding("untraced")
        if header.number != -1:
            record = record._replace(past=self._past, from_start=self._from_start)
            yield ((header.run, header.process, header.number), _RECORD), record

    def cause(self, cause: Cause, effect: str) -> Output:
        if self._last is not None and cause.sequence == self._sequence:
            header = self._last.header
            stamps = header.stamp, header.stamp - self._last.correction_ns  # replayed, or live
            if cause.topic != header.topic or cause.stamp not in stamps:
                problem = f"gives its cause {self._last} another topic or timestamp"
                yield LogFinding("L5", amount=1, example=f"record {effect} {problem}")
        elif self._never_written(cause.sequence):
            yield LogFinding(
                "L5", amount=1, example=f"record {effect} has a cause that was never written"
            )

    def progress(self, progress: LogProgress) -> Output:
        if progress.produced != self._sequence:
            return
        if self._checksum not in (None, progress.checksum):
            samples = self._range(self._verified, self._sequence)
            yield LogFinding(
                "L6",
                amount=1,
                example=f"wrong checksum for {samples}, ending at record {self._last}",
            )
        self._checksum = progress.checksum
        self._verified = self._sequence

    def finish(self) -> Output:
        if (traced := self._traced) is not None:
            spread = self._last is None or isinstance(self._last.header, SpreadHeader)
            yield from self._gap(traced.acknowledged, traced.kafka_topic, spread=spread)
            logged = max(self._sequence, traced.acknowledged)
            yield LogFinding("unflushed", max(0, traced.written - logged))

    def _gap(self, end: int, topic: str, *, spread: bool) -> Output:
        """Account for the absent samples up to sequence number `end`."""
        if (absent := end - self._sequence) <= 0:
            return
        self._checksum = None
        self._past = {}
        self._from_start = False
        first = self._checks.log_starts.get(topic, 0)
        if spread:
            removed = min(absent, self._checks.trimmed.get(topic, first) - self._removed)
        else:
            removed = 0 if self._sequence else min(absent, first)
        self._removed += removed
        yield LogFinding("removed", removed)
        if absent > removed:
            samples = self._range(self._sequence + removed, end)
            yield LogFinding("L1", absent - removed, f"{topic} lacks {samples}")

    def _range(self, after: int, last: int) -> str:
        return f"samples {after + 1} to {last} of stream {self._stream}"

    def _is_possible(self, header: RecordHeader) -> bool:
        if self._writer is None:
            return not self._survey.is_complete(header.run, header.process)
        same_writer = self._writer[:2] == (header.run, header.process)
        return same_writer and not self._never_written(header.sequence)

    def _never_written(self, sequence: int) -> bool:
        closed = self._writer in self._survey.closed
        return closed and self._traced is not None and sequence > self._traced.written
