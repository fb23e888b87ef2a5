"""Feeds a `Merge` from Kafka. Fetching never blocks; other requests run in a worker thread.

The tail finds the Kafka topics that match a reader, and queues their records by partition. It
pauses a partition whose queue is full, and fetches records again that the merge has discarded.

Outages are retried indefinitely. If retention, a deletion or an unclean election has removed
records, the tail reports the loss to the merge and continues. It waits at corrupt records, because
an operator may still restore them. A denied request, a recreated topic or a corrupt position raises
`PersistenceError`.

While the merge waits for a cause, `maintain` reports the ends of the partitions to it. It reports
none while the log is unreachable or has too few in-sync replicas, because the cause's writer may
then only be waiting.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import Any

from orderwire._compiled import why_interpreted
from orderwire.base import NS_PER_MS, Instant, PersistenceError
from orderwire.base.errors import TopicRecreatedError
from orderwire.messaging.persistent.decoding import entries_of
from orderwire.messaging.persistent.fetching import (
    FETCH_RECORDS,
    TOTAL_FETCH_RECORDS,
    Fetcher,
    are_consecutive,
    by_key,
)
from orderwire.messaging.persistent.fetching import Key as _Key
from orderwire.messaging.persistent.positions import PartitionCommit, PositionStore
from orderwire.messaging.persistent.resuming import Resumption
from orderwire.messaging.persistent.runs import decode_runs
from orderwire.messaging.persistent.schemas import SchemaResolver
from orderwire.records.decompression import describe_failure
from orderwire.records.entries import Entry, ReaderCheckpoint, ReadState
from orderwire.records.epochs import EpochVerdict
from orderwire.records.journal import ReaderJournal
from orderwire.records.lost_offsets import RepairPendingError
from orderwire.records.marks import (
    LOST_CAUSE,
    decode_log,
    decode_marks,
    decode_needed,
    encode_marks,
    has_all_marks,
)
from orderwire.records.merge import Merge
from orderwire.records.names import ALIASES_TOPIC, parse_shared, topic_name
from orderwire.records.one_history import OneHistoryMerge
from orderwire.records.records import PARTITION
from orderwire.records.sightings import Sightings
from orderwire.records.tokens import Mark, ReaderToken
from orderwire.spool.upload.brokers import (
    REQUEST_S,
    RETRY_S,
    AdminWait,
    Brokers,
    is_denied,
    kafka,
)
from orderwire.spool.upload.worker import Worker

_LOG = logging.getLogger(__name__)

LAG_RECORDS = 8 * FETCH_RECORDS
PARTITION_BYTES_MAX = 16 << 20
"""A partition is paused while this much of it waits for other partitions."""
QUEUED_BYTES_MAX = 128 << 20
"""Many partitions share this instead, down to `_PARTITION_BYTES_MIN` each."""
_PARTITION_BYTES_MIN = 1 << 20
_FETCH_BYTES = 64 << 10
"""Of one partition, before decompression. It is half the usual, because a reader copies records."""
REFRESH_S = 1.0
"""Interval between searches for new topics and partitions."""
CREATION_SEARCHES = 10
"""A commit waits this many searches for the Kafka topic of a sample that was consumed live."""

_DECODES_RUNS = why_interpreted() is None
"""Interpreted, comparing a header costs more than parsing it."""
_EXPIRY_MIN_MS = 86_400_000
"""No broker expires offsets sooner by default."""


class Tail:
    """The Kafka consumer of one reader.

    confluent-kafka runs one call on a consumer at a time. The event loop therefore makes none while
    the worker is busy, which lasts for seconds if a broker does not respond.

    A partition has these states:

    - *Paused* when it is found, when it is rewound, and when its queue exceeds the limit.
    - *Assigned* to the consumer by `_steer`, once its queue is below half of that limit.
    - *Out of range*, after the broker has refused its offset, until `_reset` rewinds it.
    - *Diverged*, if the log has lost records that were fetched. It stays paused until its queue is
      empty, and then continues at the offset in `_diverged`.
    - *Deleted*, as long as the brokers do not list it. The merge does not wait for it.
    """

    def __init__(
        self,
        brokers: Brokers,
        merge: Merge,
        matches: Callable[[str], bool],
        only: tuple[str, str] | None,
        since: int | None,
        group: str | None,
        journal: ReaderJournal,
        token: ReaderToken | None,
    ) -> None:
        """Read all topics that match, or `only` one topic from its Kafka topic."""
        self.brokers = brokers
        self._merge = merge
        self._total = merge if isinstance(merge, OneHistoryMerge) else None
        """The same merge if it is a `OneHistoryMerge`; otherwise None."""
        self.batch_records = TOTAL_FETCH_RECORDS if merge.agreed else FETCH_RECORDS
        self._matches = matches
        self._only = None if only is None else only[1]
        """The Kafka topic of a reader of `only` one topic; otherwise None."""
        self.finds_shared = True
        """Whether a reader of `only` one topic also looks for it in shared Kafka topics."""
        self._since = since
        """The time in nanoseconds from which to read; None for the oldest record."""
        self.group = group
        """The consumer group of the reader's `Position`; None if it has none."""
        self.journal = journal
        self._resumption = (
            None if token is None else Resumption(token, brokers, merge.agreed, matches)
        )
        """Present until the token's partitions have been assigned."""
        self._aliases = {} if only is None else dict([only])
        """Topic → Kafka topic, where the one cannot be derived from the other."""
        self._aliases_offset: int | None = None
        """The next offset of `ALIASES_TOPIC`; None until that is assigned."""
        self._aliases_read = 0
        """The number of its records that were read. Fewer than its offsets may mean a loss."""
        self._aliases_checked = False
        """Whether the brokers have been asked about such a loss."""
        self._names: dict[str, str] = {}
        """Kafka topic → the topic under which its plain records appear."""
        self._partitions: dict[_Key, ReadState] = {}
        self._listed: set[_Key] = set()
        """The partitions that the brokers listed in the last search."""
        self._deleted: set[_Key] = set()
        """The members of `_partitions` that the brokers no longer list."""
        self._in_sync: dict[str, int] = {}
        """Kafka topic → the fewest live in-sync replicas of a partition that lacks some."""
        self._uncompacted: set[str] = set()
        """In a total order, the Kafka topics whose gaps explain no missing sample."""
        self._topic_ids = journal.topic_ids
        self._admin: Any = None
        self._searches = 0
        """Counts the searches for topics and partitions."""
        self._awaited: dict[str, int] = {}
        """Topic without a Kafka topic → the search until which commits wait for it."""
        self._active: set[_Key] = set()
        """The partitions of the last batch."""
        self._paused: set[_Key] = set()
        """The partitions that are not assigned to the consumer until `_steer` resumes them."""
        self._out_of_range: set[_Key] = set()
        """The partitions whose offset the broker has refused, until `_reset` has handled that."""
        self._diverged: dict[_Key, int] = {}
        """Offsets at which to continue, once the records fetched before have been examined."""
        self._verified: set[_Key] = set()
        """Partitions whose `history` was measured on the log that is being read."""
        self.unreadable: dict[_Key, str] = {}
        """A description of each partition whose corrupt records keep samples from arriving."""
        self.on_incomplete_start: Callable[[str], None] = lambda why: None
        """Called if the reader needs a topic's first records, but they have been deleted."""
        self.on_diverged: Callable[[int, int], None] = lambda plain, offset: None
        self._at = kafka().TopicPartition
        self._connect()
        self._worker = Worker()
        self._call = self._worker.call
        self.schemas = SchemaResolver(brokers, self._call)
        self.sightings = Sightings()
        if self._total is not None:
            self._total.on_absent = self.sightings.waive
        self._positions = PositionStore(brokers, group or "", self._consumer, self._call)

    def _connect(self) -> None:
        self._files_version = self.brokers.files.version
        self._consumer = self.brokers.client(
            kafka().Consumer,
            {
                "group.id": self.group or "orderwire",
                "enable.auto.commit": False,
                "enable.partition.eof": True,
                "auto.offset.reset": "error",
                "check.crcs": True,
                "session.timeout.ms": 6_000,  # limits the wait for a coordinator
                "fetch.wait.max.ms": 100,
                "fetch.error.backoff.ms": 100,
                "fetch.queue.backoff.ms": 5,
                "max.partition.fetch.bytes": _FETCH_BYTES,
                "queued.min.messages": 16_384,
                "queued.max.messages.kbytes": 16_384,
            },
            {"isolation.level": "read_committed"} if self._merge.agreed else {},
        )
        self._fetcher = Fetcher(
            self.brokers,
            self._consumer,
            self._partitions,
            self._report,
            self.batch_records,
        )

    async def _reconnect(self) -> None:
        """Continue with clients that load the renewed TLS files."""
        consumer = self._consumer
        fetcher = self._fetcher
        self._admin = None
        self._connect()
        self._positions.reconnect(self._consumer)
        self._paused |= self._partitions.keys()  # `_steer` assigns them again
        if (offset := self._aliases_offset) is not None:
            self._consumer.incremental_assign([self._at(ALIASES_TOPIC, PARTITION, offset)])
        await asyncio.shield(asyncio.gather(self._call(consumer.close), fetcher.close()))

    def release_position(self) -> None:
        """Let another reader in this process use the position without a warning."""
        self._positions.is_in_use = False

    def close(self) -> "asyncio.Future[Any]":
        """Release the consumer after any request in progress."""
        self._admin = None
        self._positions.close()
        closing = self._call(self._consumer.close)
        self._worker.close()
        return asyncio.gather(closing, self._fetcher.close())

    def finds(self, topic: str) -> bool:
        """Return whether the records of a matching topic or shared name are looked for."""
        if self._only is None or self.finds_shared or (shared := parse_shared(topic)) is None:
            return True
        return shared[1] == self._only

    @property
    def lags(self) -> bool:
        """Whether many records remain, according to the brokers' latest fetch responses."""
        if self._merge.behind:
            return True
        left = 0
        for key in () if self._worker.busy else self._active:
            with contextlib.suppress(kafka().KafkaException):  # deleted meanwhile
                end = self._consumer.get_watermark_offsets(self._at(*key), cached=True)[1]
                left += max(0, end - self._partitions[key].position)
        return left > LAG_RECORDS

    def fetch(self, now: Instant) -> bool:
        """Move fetched records into the merge; return whether more are probably ready."""
        if self._worker.busy:
            return False
        self._steer()
        if not self._merge.hungry or self.schemas.pending:
            return False
        others = self._aliases_offset is not None
        has_voters = self._total is not None and self._total.is_exclusive
        runs = self._fetcher.take(others=others, expects_markers=has_voters)
        if self.brokers.failing and any(each.error() is None for each in chain(*runs.values())):
            self.brokers.recovered()
        for key, run in runs.items():
            if (partition := self._partitions.get(key)) is not None:
                records, fetched = self._records(key, run)
                entries = self._decode(key, records, now)
                if self.group:
                    self.sightings.add(partition, entries, fetched)
                partition.extend(entries, fetched)
                if key[0] == self._only:  # shared names are otherwise known from the aliases
                    for topic in {entry.topic for entry in entries}:
                        self._merge.homes.setdefault(topic, partition.siblings[0])
            else:
                self._add_aliases(run)
        self.schemas.request()
        self._active = runs.keys() & self._partitions.keys() or self._active
        return sum(map(len, runs.values())) == self.batch_records

    def _decode(self, key: _Key, records: list[Any], now: Instant) -> list[Entry]:
        def decode(some: list[Any]) -> list[Entry]:
            plain = self._partitions[key].plain, self._names[key[0]]
            return entries_of(some, self._merge, self._matches, *plain, now, self.schemas)

        gapless = records and records[-1].offset() - records[0].offset() < len(records)
        if not (gapless and _DECODES_RUNS):
            return decode(records)
        # A position, and a merge of partitions by time, need an entry for each sample.
        joins = self.group is None and len(self._partitions) == 1
        return decode_runs(records, decode, self._merge, self.schemas, joins)

    def _steer(self) -> None:
        """Apply rewinds and per-partition backpressure."""
        if self._worker.busy:
            return
        share = QUEUED_BYTES_MAX // max(len(self._partitions), 1)
        limit = min(PARTITION_BYTES_MAX, max(share, _PARTITION_BYTES_MIN))
        for key, partition in self._partitions.items():
            if key in self._diverged and not partition.queue:
                self._diverge(key, self._diverged.pop(key))
            if partition.rewound or partition.size > limit:
                partition.rewound = False
                if key not in self._paused:
                    self._paused.add(key)
                    self._consumer.incremental_unassign([self._at(*key)])
                    self._fetcher.discard(key)
            if key in self._paused and partition.size < limit // 2 and key not in self._diverged:
                self._paused.remove(key)
                offset = partition.epochs.resume(partition.fetched)
                self._consumer.incremental_assign([self._at(*key, offset)])

    def _diverge(self, key: _Key, offset: int) -> None:
        _LOG.warning(
            "partition %s[%d] has lost its records from offset %d, as after an unclean leader "
            "election; reading again from there",
            *key,
            offset,
        )
        partition = self._partitions[key]
        if key in self._verified:
            self._verified.remove(key)
            unread = max(0, partition.history - max(partition.fetched, offset))
            self._merge.lost += unread
            partition.absent += unread
            partition.history = min(partition.history, offset)
        self._merge.diverge(partition, offset)
        self.journal.end_page()
        self.on_diverged(partition.plain, offset)

    def _records(self, key: _Key, messages: list[Any]) -> tuple[list[Any], int]:
        """Handle errors and check leader epochs; return the new records and the next offset."""
        partition = self._partitions[key]
        epochs = partition.epochs
        fetched = partition.fetched
        first = messages[0]
        last = messages[-1]
        if (
            epochs.anchored
            and fetched == epochs.horizon
            and (self._fetcher.is_consecutive or are_consecutive(messages, fetched))
            and first.leader_epoch() == last.leader_epoch()
        ):
            epochs.check(last.offset(), _epoch_of(last), fetched)
            self.unreadable.pop(key, None)
            return messages, fetched + len(messages)
        records = []
        for message in messages:
            offset = message.offset()
            error = message.error()
            if error is None:
                verdict = epochs.check(offset, _epoch_of(message), partition.fetched)
            elif error.name() == "_PARTITION_EOF":
                verdict = epochs.check_end(offset)
            else:
                if error.name() == "_AUTO_OFFSET_RESET":  # out of range, or truncated
                    self._out_of_range.add(key)
                elif error.name() == "INVALID_MSG":  # Kafka's CORRUPT_MESSAGE
                    self._report_unreadable(key, fetched)
                elif error.name() == "_BAD_COMPRESSION":
                    raise PersistenceError(describe_failure(message))
                else:
                    self._report(error)
                continue
            if verdict is not EpochVerdict.CONSISTENT:
                if verdict is EpochVerdict.DIVERGED:
                    self._diverged[key] = offset
                partition.rewound = True
                break
            if offset >= fetched:
                self.unreadable.pop(key, None)
            if offset > fetched:
                self._skip(key, fetched, offset)
            if error is not None:  # the end also skips transaction markers
                fetched = max(fetched, offset)
                partition.end = min(partition.end, fetched)
                partition.history = min(partition.history, fetched)
            elif offset >= fetched:
                fetched = offset + 1
                records.append(message)
        if records:
            self._verified.add(key)
        return records, fetched

    def _skip(self, key: _Key, start: int, end: int) -> None:
        """Account for offsets without a record."""
        partition = self._partitions[key]
        losses = self._fetcher.lost_between(key, start, end)
        if key[0] not in self._uncompacted:
            partition.absent += end - start - sum(map(len, losses))
        for lost in losses:
            if partition.add_loss(lost):
                _LOG.warning(
                    "offsets %d to %d of %s[%d] were lost to corruption", lost[0], lost[-1], *key
                )

    def _report_unreadable(self, key: _Key, offset: int) -> None:
        if key not in self.unreadable:
            self.unreadable[key] = (
                f"partition {key[0]}[{key[1]}] is corrupt at offset {offset}; restore it, or "
                "accept the loss with `orderwire log repair`"
            )
            _LOG.error("a reader waits: %s", self.unreadable[key])

    def _add_aliases(self, messages: Sequence[Any]) -> None:
        for message in messages:
            if (error := message.error()) is None:
                self._aliases_offset = message.offset() + 1
                self._aliases_read += 1
                if message.key() and message.value():
                    topic = message.key().decode(errors="replace")
                    if self._only is None or parse_shared(topic):
                        self._aliases[topic] = message.value().decode(errors="replace")
            elif self._only is not None and message.topic() == ALIASES_TOPIC and is_denied(error):
                self.finds_shared = False
            elif error.name() != "_PARTITION_EOF":
                self._report(error)
            elif message.topic() == ALIASES_TOPIC:  # its last offsets may have no record
                self._aliases_offset = message.offset()

    def _report(self, error: Any) -> None:
        if error.name() == "GROUP_AUTHORIZATION_FAILED":
            if self.group is None:
                return  # librdkafka looks for the coordinator of a group that is never used
            raise PersistenceError(
                f"cannot use position {self.group!r} on {self.brokers}: {error.str()}; allow Read "
                "on the consumer group of that name"
            )
        if error.name() == "POLICY_VIOLATION" and self.group is not None:
            raise PersistenceError(
                f"position {self.group!r} is unknown, because {self.brokers} have lost committed "
                "offsets to corruption; set the offsets of that consumer group, or accept the "
                "loss with `orderwire log repair`"
            )
        may_be_restart = bool(self._partitions) and error.name() == "_AUTHENTICATION"
        is_refused = is_denied(error) and not may_be_restart
        if is_refused or error.name() in ("_BAD_MSG", "_BAD_COMPRESSION", "_NOT_IMPLEMENTED"):
            raise PersistenceError(f"cannot read from {self.brokers}: {error.str()}")
        self.brokers.report(error)

    async def renew_position(self) -> None:
        """Keep the position, if there is one, from expiring, until cancelled."""
        if self.group:
            await self._positions.renew()

    async def maintain(self) -> None:
        """Find partitions, follow retention and probe for lost causes, until cancelled."""
        merge = self._merge
        refresh_at = 0.0
        while True:
            now = time.monotonic_ns()
            try:
                if self.brokers.has_outdated(self._files_version):
                    await self._reconnect()
                if merge.blocked or not self._partitions or time.monotonic() >= refresh_at:
                    await self._attach()
                    refresh_at = time.monotonic() + REFRESH_S
                for key in self._out_of_range - self._deleted:
                    await self._reset(key)
                if merge.blocked and await self._refuses_appends():
                    merge.probed(now, None)
                elif merge.blocked:
                    keys = list(self._partitions.keys() - self._deleted)
                    ends = await self._offsets(keys, kafka().OFFSET_END) if keys else {}
                    ends |= {key: self._partitions[key].fetched for key in self._deleted}
                    merge.probed(now, {self._partitions[key]: end for key, end in ends.items()})
            except kafka().KafkaException as error:
                merge.probed(now, None)
                self._report((not merge.attached and self.brokers.rejection) or error.args[0])
            except RepairPendingError:
                merge.probed(now, None)
            await asyncio.sleep(RETRY_S)

    async def _refuses_appends(self) -> bool:
        """Whether a partition has too few in-sync replicas, so that its writers are waiting."""
        if not self._in_sync:
            return False
        minimums = await self._settings(self._in_sync, "min.insync.replicas")
        return any(self._in_sync[log] < int(minimum) for log, minimum in minimums.items())

    async def _find_uncompacted(self, keys: Iterable[_Key]) -> None:
        if self._merge.agreed and (logs := {log for log, _ in keys}):
            policies = await self._settings(logs, "cleanup.policy")
            self._uncompacted |= {log for log in policies if "compact" not in policies[log]}

    async def _settings(self, logs: Iterable[str], name: str) -> dict[str, str]:
        """Return a setting of those Kafka topics for which the brokers tell it."""
        resources = [kafka().admin.ConfigResource("topic", log) for log in logs]
        futures = self._admin.describe_configs(resources, request_timeout=REQUEST_S)
        found = {}
        for resource, future in futures.items():
            await self._finished(future)
            if future.exception() is None and name in future.result():
                found[resource.name] = future.result()[name].value
        return found

    async def _finished(self, future: Any) -> None:
        wait = AdminWait(self.brokers)
        while not future.done():  # a callback could outlive the event loop
            wait.poll(self._admin)
            await asyncio.sleep(RETRY_S / 40)

    async def _query_partitions(
        self, request: Any, keys: Sequence[_Key], value: int
    ) -> dict[_Key, Any]:
        found = await self._call(request, [self._at(*key, value) for key in keys], REQUEST_S)
        return by_key(found)

    async def _offsets(self, keys: Sequence[_Key], time_ms: int) -> dict[_Key, int]:
        found = await self._query_partitions(self._consumer.offsets_for_times, keys, time_ms)
        return {key: each.offset for key, each in found.items()}

    async def _read_aliases(self) -> None:
        key = ALIASES_TOPIC, PARTITION
        low, end = await self._bounds(key)
        if self._aliases_offset is None:
            self._aliases_offset = low
            await self._call(self._consumer.incremental_assign, [self._at(*key, low)])
        while self._aliases_offset < end and (self._only is None or self.finds_shared):
            await asyncio.sleep(RETRY_S / 10)
        has_gaps = self._aliases_read < self._aliases_offset - low
        if has_gaps and not self._aliases_checked:
            if await self._fetcher.find_lost({key: range(low, end)}):
                self.unreadable[key] = (
                    f"{ALIASES_TOPIC} has lost records to corruption, so topics that were written "
                    "with kafka_topic= may be missing; restart their writers, or read them as a "
                    "Topic with that kafka_topic="
                )
                _LOG.error("%s", self.unreadable[key])
            self._aliases_checked = True

    async def _bounds(self, key: _Key) -> tuple[int, int]:
        low = await self._offsets([key], kafka().OFFSET_BEGINNING)
        return low[key], (await self._offsets([key], kafka().OFFSET_END))[key]

    async def _is_shared(self) -> bool:
        """Return whether a shared Kafka topic may also hold the only topic that is read."""
        if self.finds_shared and self._aliases_offset is None and await self._may_have_aliases():
            found = await self._call(self._consumer.list_topics, ALIASES_TOPIC, REQUEST_S)
            if (error := found.topics[ALIASES_TOPIC].error) is None:
                await self._read_aliases()
            elif is_denied(error):
                self.finds_shared = False
        return any(parse_shared(each) and self._matches(each) for each in self._aliases)

    async def _may_have_aliases(self) -> bool:
        """Brokers delay the response for a missing topic. On the consumer, fetches would wait."""
        (future,) = self._describe([ALIASES_TOPIC], REFRESH_S).values()
        await self._finished(future)
        failure = future.exception()
        is_known = isinstance(failure, kafka().KafkaException)
        return not (is_known and failure.args[0].name() == "UNKNOWN_TOPIC_OR_PART")

    def _describe(self, logs: Iterable[str], timeout_s: float) -> Any:
        if self._admin is None:
            self._admin = self.brokers.client(kafka().admin.AdminClient, {})
        topics = kafka().TopicCollection(list(logs))
        return self._admin.describe_topics(topics, request_timeout=timeout_s)

    async def _attach(self) -> None:
        only = None if self._only is not None and await self._is_shared() else self._only
        cluster = await self._call(self._consumer.list_topics, only, REQUEST_S)
        listed = cluster.topics
        names = {}
        if self._only is None:
            if ALIASES_TOPIC in listed:
                await self._read_aliases()
            aliased = set(self._aliases.values())
            for log in listed:
                if (topic := topic_name(log)) is not None and self._matches(topic):
                    names[log] = "" if log in aliased else topic
        names |= {log: topic for topic, log in self._aliases.items() if self._matches(topic)}
        self._names |= names
        keys = []
        self._in_sync = {}
        for log in sorted(names.keys() & listed.keys()):
            error = listed[log].error
            if error is not None and error.name() != "UNKNOWN_TOPIC_OR_PART":
                raise kafka().KafkaException(error)
            keys += [(log, number) for number in sorted(listed[log].partitions)]
            for each in listed[log].partitions.values():
                alive = len(cluster.brokers.keys() & each.isrs)
                if alive < self._in_sync.get(log, len(each.replicas)):
                    self._in_sync[log] = alive
        if self._resumption is not None:
            if not await self._resume(self._resumption, keys):
                return
        elif keys := [key for key in keys if key not in self._partitions]:
            await self._assign(keys)
        regular = {topic: log for log in names if (topic := topic_name(log))}
        for topic, log in (regular | self._aliases).items():
            if (log, PARTITION) in self._partitions:
                self._merge.homes[topic] = self._partitions[log, PARTITION]
        self._listed = {(log, n) for log, found in listed.items() for n in found.partitions}
        self._searches += 1
        self._skip_deleted()
        await self._check_topic_ids(self._partitions.keys() - self._deleted)
        self._merge.attached = True

    def _skip_deleted(self) -> None:
        """Keep a deleted topic from blocking the others."""
        deleted = self._partitions.keys() - self._listed
        for key in deleted - self._deleted:
            _LOG.warning("partition %s[%d] was deleted while it was being read", *key)
            partition = self._partitions[key]
            self._merge.lost += max(0, partition.end - partition.fetched)
            partition.history = min(partition.history, partition.fetched)
            partition.end = partition.fetched
            self.unreadable.pop(key, None)
            partition.rewound = True  # discards prefetched records, which now count as lost
            self.journal.end_page()
        self._deleted = deleted
        self.journal.deleted = {self._partitions[key] for key in deleted}

    async def _check_topic_ids(self, keys: Iterable[_Key]) -> None:
        """Detect a recreated topic, in which the consumer would continue at its old offset."""
        if not (logs := {log for log, _ in keys}):
            return
        for log, future in self._describe(logs, REQUEST_S).items():
            await self._finished(future)
            if future.exception() is None:
                found = str(future.result().topic_id)
                # A broker without topic ids reports zero, in Base64.
                if found.strip("A") and self._topic_ids.setdefault(log, found) != found:
                    raise TopicRecreatedError(
                        f"Kafka topic {log!r} was deleted and recreated, so this reader may have "
                        "skipped records. Create a reader with start='earliest' or a new Position"
                    )

    async def _resume(self, resumption: Resumption, keys: Sequence[_Key]) -> bool:
        """Assign the partitions at a token; return `False` if that must be retried."""
        if missing := resumption.starts.keys() - keys:
            self._searches += 1
            if self._searches < CREATION_SEARCHES:  # this broker's metadata may be out of date
                return False
            log, number = min(missing)
            raise resumption.gone(f"{log}[{number}] was deleted, or this reader cannot read it")
        await self._check_topic_ids(keys)
        await self._find_uncompacted(keys)
        resumption.check_topic_ids(self._topic_ids)
        if keys:
            lows = await self._offsets(keys, kafka().OFFSET_BEGINNING)
            ends = await self._offsets(keys, kafka().OFFSET_END)
            offsets = await resumption.offsets(await self._starts(self._since, ends), lows, ends)
            for key in keys:
                partition = self._add_partition(key, offsets[key], ends[key])
                partition.partial = resumption.token.is_partial
                partition.epochs.low = lows[key]
                if (start := resumption.starts.get(key)) is not None:
                    partition.first_end = start.first_end
                    partition.epochs.restore(start.epochs, offsets[key])
                    if start.plain:
                        self._merge.delivered[partition.plain] = start.plain
                self.journal.add_partition(*key, partition)
        self.journal.inherit(resumption.marks)
        if self._total is not None:
            self._total.verify(resumption.verifiable)
        self._resumption = None
        return True

    async def _starts(self, since: int | None, ends: dict[_Key, int]) -> dict[_Key, int]:
        time_ms = kafka().OFFSET_BEGINNING if since is None else max(0, since // NS_PER_MS)
        starts = await self._offsets(list(ends), time_ms)
        return {key: start if start >= 0 else ends[key] for key, start in starts.items()}

    def _add_partition(self, key: _Key, start: int, end: int) -> ReadState:
        home = self._partitions.get((key[0], PARTITION))
        partition = self._partitions[key] = self._merge.add_partition(start, end, home)
        self._paused.add(key)
        return partition

    async def _assign(self, keys: Sequence[_Key]) -> None:
        await self._check_topic_ids(keys)
        await self._find_uncompacted(keys)
        ends = await self._offsets(keys, kafka().OFFSET_END)
        # All records of a partition that appears later are new, whatever their timestamps.
        new = self._merge.attached and not self._merge.replays and self._listed.isdisjoint(keys)
        since = None if new else self._since
        starts = await self._starts(since, ends)
        if since is not None and self._merge.replays:
            await self._include_losses(starts)
        committed = await self._positions.load(keys) if self.group else {}
        if self.group and not self._merge.attached:
            await self._warn_if_expired(committed, starts, ends)
        incomplete: dict[str, str] = {}
        resumed: dict[str, dict[ReadState, dict[int, int]]] = {}
        for key in keys:
            start = starts[key]
            low = start if since is None else 0
            metadata = None
            is_recreated = False
            partial = start > 0
            epochs = dict[int, int]()
            if (position := committed.get(key)) is not None:
                metadata = position.metadata
                topic_id, epochs = decode_log(position.metadata)
                if topic_id and self._topic_ids.setdefault(key[0], topic_id) != topic_id:
                    incomplete[key[0]] = (
                        f"Kafka topic {key[0]!r} was deleted and recreated after position "
                        f"{self.group!r} was committed"
                    )
                    is_recreated = True
                    epochs = {}
                else:
                    start = position.offset
                    partial = start > 0 and not has_all_marks(position.metadata)
                    if not epochs and position.leader_epoch >= 0:
                        epochs = {position.leader_epoch: start}
            elif low:
                incomplete[key[0]] = (
                    f"the records of {key[0]}[{key[1]}] before offset {low} were deleted"
                )
            partition = self._add_partition(key, start, start if new else ends[key])
            partition.partial = partial and since is None
            partition.epochs.low = low
            partition.epochs.restore(epochs, start)
            self.journal.add_partition(*key, partition)
            plain, marks = decode_marks(metadata)
            self.sightings.restore(partition, decode_needed(metadata))
            if plain and not is_recreated:
                self._merge.delivered[partition.plain] = plain
            resumed.setdefault(key[0], {})[partition] = marks
        for log, found in resumed.items():
            self._merge.restore(found, self._names[log])
            self._inherit(each for each in chain(*found.values()) if each < LOST_CAUSE)
        if reasons := list(incomplete.values()):
            self.on_incomplete_start(_first_three(reasons))
        self._steer()

    def _inherit(self, streams: Iterable[int]) -> None:
        """Make tokens include the marks of the position from which reading began."""
        consumed = self._merge.delivered
        unlogged = self.sightings.live
        marks = {
            each: Mark(consumed[each], ahead=0, is_logged=each not in unlogged) for each in streams
        }
        if marks:
            self.journal.inherit(marks)
        if self._total is not None:
            self._total.verify(marks)
            for stream in marks.keys() - unlogged:  # their records may precede the start
                self.sightings.waive(stream, consumed[stream])

    async def _warn_if_expired(
        self, committed: dict[_Key, PartitionCommit], starts: dict[_Key, int], ends: dict[_Key, int]
    ) -> None:
        """Report a start at old records: brokers do not distinguish expired from new positions."""
        known = {log for log, _ in committed}
        keys = [key for key in starts if key[0] not in known and starts[key] < ends[key]]
        since_ms = max(0, time.time_ns() // NS_PER_MS - _EXPIRY_MIN_MS)
        recent = await self._offsets(keys, since_ms) if keys else {}
        if logs := sorted({key[0] for key, offset in recent.items() if offset != starts[key]}):
            _LOG.warning(
                "position %r has no commit for %s, and starts at records that are over a day old; "
                "unless it is new, it was deleted or has expired",
                self.group,
                _first_three(logs),
            )

    async def _include_losses(self, starts: dict[_Key, int]) -> None:
        """Start before the lost records that precede a start: their times are unknown."""
        lows = await self._offsets(list(starts), kafka().OFFSET_BEGINNING)
        wanted = {key: range(lows[key], start) for key, start in starts.items()}
        if any(wanted.values()):
            for key, lost in reversed(await self._fetcher.find_lost(wanted)):
                if lost.stop == starts[key]:
                    starts[key] = lost.start

    async def _reset(self, key: _Key) -> None:
        low, end = await self._bounds(key)
        await self._check_topic_ids([key])
        partition = self._partitions[key]
        partition.epochs.low = low
        if partition.fetched < low:
            _LOG.warning(
                "retention deleted offsets %d to %d of %s[%d] before they were read",
                partition.fetched,
                low - 1,
                *key,
            )
            self._merge.truncate(partition, low)
        elif partition.fetched > end and partition.epochs.horizon:
            self._diverged.setdefault(key, end)
        elif partition.fetched > end:
            raise TopicRecreatedError(
                f"Kafka topic {key[0]!r} ends at offset {end}, before this reader's offset "
                f"{partition.fetched}: it was recreated or lost data. Create a reader with "
                "start='earliest' or a new Position"
            )
        partition.rewound = True
        self._out_of_range.discard(key)

    async def commit(self, checkpoint: ReaderCheckpoint) -> bool:
        """Store a position in the consumer group; return `False` if that must be retried."""
        for topic in set(checkpoint.topics.values()) - {"", *self._merge.homes}:
            if self._searches < self._awaited.setdefault(topic, self._searches + CREATION_SEARCHES):
                return False
        logs: dict[str, dict[_Key, ReadState]] = {}
        for key, partition in self._partitions.items():
            if key not in self._deleted:
                logs.setdefault(key[0], {})[key] = partition
        commits: dict[_Key, PartitionCommit] = {}
        for partitions in logs.values():
            commits |= self._commits(checkpoint, partitions)
        return not commits or await self._positions.store(commits)

    def _commits(
        self, checkpoint: ReaderCheckpoint, partitions: dict[_Key, ReadState]
    ) -> dict[_Key, PartitionCommit]:
        """Return what to commit for the partitions of one Kafka topic."""
        first = next(iter(partitions.values())).siblings[0]
        topics = {topic for topic, home in self._merge.homes.items() if home is first}
        found = {each: checkpoint.of(each, topics) for each in first.siblings}
        offsets = {partition: offset for partition, (offset, _, _) in found.items()}
        needed = self.sightings.needed(found[first][2], offsets)
        commits = {}
        for key, partition in partitions.items():
            offset, plain, marks = found[partition]
            epochs = checkpoint.epochs.get(partition, {})
            topic_id = self._topic_ids.get(key[0], "")
            metadata = encode_marks(plain, marks, topic_id, epochs, needed, self._positions.id)
            epoch = next((e for e, end in epochs.items() if end >= offset), max(epochs, default=-1))
            commits[key] = PartitionCommit(offset, metadata, epoch)
        return commits


def _epoch_of(message: Any) -> int:
    epoch: int | None = message.leader_epoch()
    return -1 if epoch is None else epoch


def _first_three(texts: list[str]) -> str:
    """Join up to three texts for a message, with an ellipsis if there are more."""
    listed = ", ".join(texts[:3])
    return f"{listed}, ..." if len(texts) > 3 else listed
