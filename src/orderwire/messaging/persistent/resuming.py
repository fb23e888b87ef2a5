"""Checks that the log still has every sample after a token."""

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from orderwire.base import PersistenceError
from orderwire.kafka.clients.reader import NO_END, KafkaReader, Key, RangeScan, key_of
from orderwire.records.one_history import MARKED
from orderwire.records.records import RecordHeader
from orderwire.records.tokens import ReaderToken
from orderwire.spool.scan import group_of, header_of
from orderwire.spool.upload.brokers import Brokers
from orderwire.spool.upload.worker import worker_for


class Resumption:
    """The start of one reader at a token. Its checks raise `PersistenceError`."""

    def __init__(
        self, token: ReaderToken, brokers: Brokers, is_total: bool, matches: Callable[[str], bool]
    ) -> None:
        self.token = token
        self.starts = {(each.kafka_topic, each.number): each for each in token.partitions}
        """The token's entries by Kafka topic and partition."""
        self.marks = token.marks
        """By stream, the last sample that was consumed before the token."""
        self.verifiable = token.marks
        """Those whose records retention cannot have deleted."""
        self._matches = matches
        self._brokers = brokers
        self._is_total = is_total

    def gone(self, why: str) -> PersistenceError:
        """Return the error for a token that cannot be used any more."""
        return PersistenceError(
            f"cannot resume {self.token.pattern!r} from its token: {why}; start from a newer "
            "snapshot, or accept the loss with start='earliest'"
        )

    def check_topic_ids(self, known: dict[str, str]) -> None:
        """Compare the token's topic ids with the known ones, and add the others."""
        for (log, _), start in self.starts.items():
            if start.topic_id and known.setdefault(log, start.topic_id) != start.topic_id:
                raise self.gone(f"Kafka topic {log!r} was recreated, or is in another cluster")

    async def offsets(
        self, defaults: Mapping[Key, int], lows: Mapping[Key, int], ends: Mapping[Key, int]
    ) -> dict[Key, int]:
        """Return where to start. `defaults` apply to partitions that the token does not list."""
        wanted = {key: offset if offset > lows[key] else 0 for key, offset in defaults.items()}
        wanted |= {key: start.offset for key, start in self.starts.items()}
        for key, offset in wanted.items():
            if offset > ends[key]:
                raise self.gone(f"{key[0]}[{key[1]}] ends at offset {ends[key]}, before {offset}")
        deleted = {key: lows[key] - offset for key, offset in wanted.items() if offset < lows[key]}
        offsets = {key: max(offset, lows[key]) for key, offset in wanted.items()}
        if deleted:
            self.verifiable = {}
            if not (
                await self._were_consumed(sum(deleted.values()), offsets, ends)
                or await self._continues({key: offsets[key] for key in deleted}, ends)
            ):
                key = max(deleted, key=deleted.__getitem__)
                raise self.gone(
                    f"the records of {key[0]}[{key[1]}] before offset {lows[key]} were deleted"
                )
            self.marks = {stream: mark._replace(ahead=0) for stream, mark in self.marks.items()}
        return offsets

    async def _were_consumed(
        self, deleted: int, offsets: Mapping[Key, int], ends: Mapping[Key, int]
    ) -> bool:
        """Return whether consumed samples account for all deleted records after the offsets.

        The offsets are only lower bounds, because a live sample has no offset yet.
        """
        if deleted > sum(mark.ahead for mark in self.marks.values()):
            return False
        remaining: dict[int, set[int]] = {}
        ranges = {key: range(offset, ends[key]) for key, offset in offsets.items()}
        async with self._scan(ranges, waits=True) as scan:
            while scan.positions:
                for record in await scan.poll_async():
                    self._add_record(remaining, record)
        self.verifiable = {stream: self.marks[stream] for stream in remaining}
        return deleted <= sum(
            mark.ahead - len(remaining.get(stream, ()))
            for stream, mark in self.marks.items()
            if mark.is_logged or stream in remaining or self._is_total
        )

    async def _continues(self, offsets: Mapping[Key, int], ends: Mapping[Key, int]) -> bool:
        """Return whether each partition begins with a voters' record that follows no unread one.

        Their transactions also take offsets, so that counting proves nothing. If a partition is
        empty, the group's next record lists the last deleted ones, and stops a reader without them.
        """
        firsts: dict[Key, Any] = {}
        ranges = {key: range(start, NO_END) for key, start in offsets.items() if start < ends[key]}
        async with self._scan(ranges, waits=False) as scan:
            while scan.positions:
                for record in await scan.poll_async():
                    firsts.setdefault(key_of(record), record)
                    scan.finish(key_of(record))
        if len(firsts) < len(offsets) and MARKED not in self.token.lost_causes:
            return False
        headers = [header_of(each) if group_of(each) else None for each in firsts.values()]
        return all(each is not None and self._follows(each) for each in headers)

    def _follows(self, header: RecordHeader) -> bool:
        consumed = {stream: mark.sequence for stream, mark in self.marks.items()}
        unread = header.sequence - consumed.get(header.stream, 0)
        if unread != 1:
            return unread < 1
        for cause in reversed(header.causes):  # the others precede the last one that is read
            if self._matches(cause.topic):
                return cause.sequence <= consumed.get(cause.stream, 0)
        return True

    @asynccontextmanager
    async def _scan(self, ranges: Mapping[Key, range], *, waits: bool) -> AsyncIterator[RangeScan]:
        reader = self._brokers.client(partial(KafkaReader, is_strict=True), {})
        async with worker_for(reader):
            yield reader.scan(ranges, waits=waits)

    def _add_record(self, found: dict[int, set[int]], message: Any) -> None:
        """Add a marked stream, and the record if `Mark.ahead` counts it."""
        header = header_of(message)
        if header is not None and (mark := self.marks.get(header.stream)) is not None:
            sequences = found.setdefault(header.stream, set())
            if mark.sequence - mark.ahead < header.sequence <= mark.sequence:
                sequences.add(header.sequence)
