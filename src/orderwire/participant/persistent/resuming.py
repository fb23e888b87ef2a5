"""Checks that the log still has every sample after a token."""

import asyncio
from collections.abc import Mapping
from typing import Any

from orderwire.kernel import PersistenceError
from orderwire.participant.persistent.fetching import FETCH_RECORDS, Key
from orderwire.persistence.records import HEADER, decode_header
from orderwire.persistence.tokens import Token
from orderwire.recorder.upload.brokers import RETRY_S, Brokers, kafka


class Resumption:
    """The start of one reader at a token. Its checks raise `PersistenceError`."""

    def __init__(self, token: Token, brokers: Brokers, is_total: bool) -> None:
        self.token = token
        self.starts = {(each.kafka_topic, each.number): each for each in token.partitions}
        self.marks = token.marks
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
            if not await self._were_consumed(sum(deleted.values()), offsets, ends):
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
        remaining = await self._remaining(offsets, ends)
        return deleted <= sum(
            mark.ahead - len(remaining.get(stream, ()))
            for stream, mark in self.marks.items()
            if mark.is_logged or stream in remaining or self._is_total
        )

    async def _remaining(
        self, offsets: Mapping[Key, int], ends: Mapping[Key, int]
    ) -> dict[int, set[int]]:
        """Return the marked streams in the log, with their records that `Mark.ahead` counts."""
        settings = {
            "group.id": "orderwire",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "auto.offset.reset": "error",
            "fetch.wait.max.ms": 100,
        }
        found: dict[int, set[int]] = {}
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
                        self._add_record(found, message)
                    elif error.name() == "GROUP_AUTHORIZATION_FAILED":
                        continue  # the group is never used
                    elif error.name() != "_PARTITION_EOF":
                        raise kafka().KafkaException(error)
                    if message.offset() + 1 >= ends[key]:
                        unread.discard(key)
                await asyncio.sleep(0 if messages else RETRY_S / 10)
        finally:
            await asyncio.to_thread(consumer.close)
        return found

    def _add_record(self, found: dict[int, set[int]], message: Any) -> None:
        try:
            pairs = message.headers()
        except (UnicodeDecodeError, SystemError):  # a plain record's header name is not UTF-8
            return
        header = decode_header(pairs[0][1] or b"") if pairs and pairs[0][0] == HEADER else None
        if header is not None and (mark := self.marks.get(header.stream)) is not None:
            sequences = found.setdefault(header.stream, set())
            if mark.sequence - mark.ahead < header.sequence <= mark.sequence:
                sequences.add(header.sequence)
