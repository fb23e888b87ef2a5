"""Checks that the log still has every sample after a token."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from orderwire.kernel import PersistenceError
from orderwire.participant.persistent.fetching import FETCH_RECORDS, Key
from orderwire.persistence.one_history import MARKED
from orderwire.persistence.records import RecordHeader
from orderwire.persistence.tokens import Token
from orderwire.recorder.spool.scan import group_of, header_of
from orderwire.recorder.upload.brokers import RETRY_S, Brokers, kafka


class Resumption:
    """The start of one reader at a token. Its checks raise `PersistenceError`."""

    def __init__(
        self, token: Token, brokers: Brokers, is_total: bool, matches: Callable[[str], bool]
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
        await self._scan(offsets, ends, lambda message: self._add_record(remaining, message))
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
        limits = {key: min(offset + 1, ends[key]) for key, offset in offsets.items()}
        await self._scan(
            offsets, limits, lambda it: firsts.setdefault((it.topic(), it.partition()), it)
        )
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

    async def _scan(
        self, offsets: Mapping[Key, int], ends: Mapping[Key, int], include: Callable[[Any], object]
    ) -> None:
        settings = {
            "group.id": "orderwire",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "auto.offset.reset": "error",
            "fetch.wait.max.ms": 100,
        }
        unread = {key for key, offset in offsets.items() if offset < ends[key]}
        consumer = self._brokers.client(kafka().Consumer, settings)
        try:
            consumer.assign([kafka().TopicPartition(*key, offsets[key]) for key in unread])
            while unread:
                messages = consumer.consume(FETCH_RECORDS, 0)
                for message in messages:
                    key = message.topic(), message.partition()
                    error = message.error()
                    if error is None:
                        include(message)
                    elif error.name() == "GROUP_AUTHORIZATION_FAILED":
                        continue  # the group is never used
                    elif error.name() != "_PARTITION_EOF":
                        raise kafka().KafkaException(error)
                    if message.offset() + 1 >= ends[key]:
                        unread.discard(key)
                await asyncio.sleep(0 if messages else RETRY_S / 10)
        finally:
            await asyncio.to_thread(consumer.close)

    def _add_record(self, found: dict[int, set[int]], message: Any) -> None:
        """Add a marked stream, and the record if `Mark.ahead` counts it."""
        header = header_of(message)
        if header is not None and (mark := self.marks.get(header.stream)) is not None:
            sequences = found.setdefault(header.stream, set())
            if mark.sequence - mark.ahead < header.sequence <= mark.sequence:
                sequences.add(header.sequence)
