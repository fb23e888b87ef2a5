"""The group coordinators of one broker: one for each partition of `__consumer_offsets` it leads."""

from collections.abc import Generator, Iterable, Iterator
from functools import cached_property
from random import Random
from typing import Protocol, TypeAlias

import msgspec

from orderwire.base import Instant
from orderwire.broker.consumer_groups.coordinator import GroupCoordinator
from orderwire.broker.consumer_groups.group_model import (
    DurableRecord,
    GroupAnswer,
    GroupEffects,
    OffsetRecord,
    Persist,
    ProducerRecord,
)
from orderwire.broker.consumer_groups.journal import GroupJournal
from orderwire.broker.consumer_groups.log_records import decode_record, encode_records
from orderwire.broker.consumer_groups.patterns import PatternMatcher
from orderwire.broker.consumer_groups.responses import group_response
from orderwire.broker.internal_topics import (
    HeldReply,
    ShardHost,
    StateShard,
    StateShards,
)
from orderwire.broker.log import Storage
from orderwire.broker.log.model import UNLIMITED
from orderwire.broker.metadata.cluster import GROUPS_TOPIC
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.partitions import Partition
from orderwire.broker.replies import Outcome, Request
from orderwire.broker.wire.records import KafkaRecord
from orderwire.kafka.error_codes import ErrorCode


class GroupHost(ShardHost, Protocol):
    """What group coordinators need in addition."""

    files: Storage
    chance: Random


class Shard(StateShard):
    """The groups in one partition of `__consumer_offsets`."""

    def __init__(self, broker: GroupHost, partition: Partition) -> None:
        super().__init__(broker, partition)
        self.groups = GroupCoordinator(
            broker.settings.groups, broker.chance, broker.topics, broker.retention_clock
        )
        """The state machine. Pass its effects to `apply`."""
        self._expected: dict[int, Request] = {}
        self._deleted_while_loading: list[KafkaTopic] = []

    def expect(self, request: Request) -> None:
        """Park a join or sync until an effect answers it."""
        self._expected[request.token] = msgspec.structs.replace(request, body=None)
        self._broker.parked.expect(request)

    def apply(self, effects: GroupEffects, now: Instant) -> None:
        """Write the records, and send the responses once they are committed."""
        self.write(self._encode(each.record for each in effects if isinstance(each, Persist)), now)
        parked = self._broker.parked
        for effect in effects:
            if isinstance(effect, GroupAnswer):
                request = self._expected.pop(effect.token, None)
                if request is not None and effect.token in parked:
                    done = self.kept(request, *group_response(request, effect.result), now)
                    if not isinstance(done, Outcome):
                        parked.answer(effect.token, done)

    def _encode(self, records: Iterable[DurableRecord]) -> list[KafkaRecord]:
        return [one for it in records for one in encode_records(it)]

    def end_transaction(
        self, producer_id: int, epoch: int, commit: bool, now: Instant, coordinator_epoch: int = -1
    ) -> ErrorCode:
        """Apply a transaction marker, or return why it is outdated. Follow with `when_durable`."""
        error, effects = self.groups.end_transaction(
            producer_id, epoch, coordinator_epoch, now, commit=commit
        )
        self.apply(effects, now)
        return error

    def open_transactions(self) -> list[ProducerRecord]:
        """Return the producers with pending offsets."""
        return self.groups.open_transactions()

    def fail(self) -> None:
        """Also fail the joins and syncs that wait for other members."""
        super().fail()
        for request in self._expected.values():
            HeldReply(self._broker.parked, request, *group_response(request, None)).lost()
        self._expected.clear()

    def replay(self, record: KafkaRecord, now: Instant) -> None:
        """Apply one record of the log."""
        self.groups.replay(decode_record(record), now)

    def replay_loss(self, offsets: range, now: Instant) -> None:
        """Drop pending offsets: if their abort was lost, the next commit would apply them."""
        self.groups.forget_pending()
        if self.is_incomplete:
            name = f"{self.partition.topic}-{self.partition.index}"
            message = (
                f"{name} has lost commits. Its groups keep their last intact offsets. A group that"
                " requests any other offset gets POLICY_VIOLATION, until you set that offset or"
                " accept the loss with `orderwire log repair`"
            )
            self._broker.warnings.add(f"lost commits in {name}", message, now)

    def prepare(self, now: Instant) -> Generator[None, Instant, None]:
        """Restart the sessions, because members could not send heartbeats during the replay."""
        for step, group_ids in enumerate(self.groups.steps(of_members=True)):
            if step:
                now = yield
            self.groups.restart_sessions(group_ids, now)

    def topic_deleted(self, topic: KafkaTopic, now: Instant) -> None:
        """Delete a topic's offsets, now or after the replay."""
        if self.loaded:
            self.apply(self.groups.topic_deleted(topic, now), now)
        else:
            self._deleted_while_loading.append(topic)

    def start(self, now: Instant) -> None:
        """Begin to expire offsets, and add topic ids to those of earlier releases."""
        self.groups.start(now)
        for topic in self._deleted_while_loading:
            self.topic_deleted(topic, now)
        replicas = self._broker.replicas

        def assign(then: Instant) -> None:
            if not self.failed and (replicas is None or replicas.cluster.is_sure()):
                self.apply(self.groups.assign_topic_ids(then), then)

        if self.groups.lacks_topic_ids and replicas is None:
            assign(now)
        elif self.groups.lacks_topic_ids and replicas is not None:
            replicas.cluster.learn([], assign)

    def ids(self) -> Iterable[str]:
        """Return the group ids."""
        return self.groups.ids()

    def records_of(self, key: str) -> Iterable[KafkaRecord]:
        """Return the records that rebuild a group."""
        return self._encode(self.groups.records_of(key))

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        return Instant(1) if self._may_sweep else self.groups.next_deadline()

    @property
    def _may_sweep(self) -> bool:
        """A step waits for the last one's records, so that they do not pile up."""
        return self.groups.is_sweeping and not self.is_keeping

    def wake(self, now: Instant) -> None:
        """Act on every deadline at or before `now`."""
        effects = self.groups.sweep(now) if self._may_sweep else []
        if effects := effects + self.groups.wake(now):
            self.apply(effects, now)


Coordinator: TypeAlias = Shard


class Alone(Shard):
    """All groups of a standalone broker."""

    def __init__(self, broker: GroupHost, partition: Partition) -> None:
        super().__init__(broker, partition)
        self._journal = GroupJournal(broker.files)
        first = partition.log.end_offset == partition.log.recovered_end  # no commit since the start
        self._ends: dict[tuple[str, int], int] = {}
        """The end offset of every partition, before producers append to it during the replay."""
        self._intact: set[tuple[str, int]] = set()
        self._unopened: set[tuple[str, int]] = set()
        self.unchecked: set[str] = set()
        """Groups that wait, because they have offsets in logs whose end was not known yet."""
        self._checking: Iterator[list[str]] | None = None
        self._checked_with = -1
        """The number of unopened logs when the last check of these groups began."""
        for topic in broker.topics:
            for index in range(topic.partitions):
                self._ends[topic.name, index] = UNLIMITED
                if broker.opening.is_opening(topic, index):
                    self._unopened.add((topic.name, index))
                else:
                    found = broker.partition(topic.name, index)
                    self.note_end((topic.name, index), found, first=first)

    def note_end(self, key: tuple[str, int], partition: Partition | None, *, first: bool) -> None:
        """Remember the end of a log, or its end when it was opened. None: it is offline."""
        self._unopened.discard(key)
        if partition is not None:
            log = partition.log
            self._ends[key] = log.recovered_end if first else log.end_offset
            if log.recovery.clean:
                self._intact.add(key)

    def topic_deleted(self, topic: KafkaTopic, now: Instant) -> None:
        """Also stop waiting for its logs."""
        self._unopened -= {(topic.name, index) for index in range(topic.partitions)}
        super().topic_deleted(topic, now)

    def prepare(self, now: Instant) -> Generator[None, Instant, None]:
        """Import a journal of release 0.1.0, and lower offsets that a power failure left ahead."""
        if self._journal.exists:
            records = self._journal.recover()
            for record in records:
                self.groups.replay(record, now)
            self.apply([Persist(record) for record in records], now)
            if self.failed:
                return
            self.partition.log.sync()
            self._journal.remove()
        for step, group_ids in enumerate(self.groups.steps()):
            if step:
                now = yield
            self._clamp(group_ids, now)
        yield from super().prepare(now)

    def _clamp(self, group_ids: list[str], now: Instant) -> None:
        if self._unopened:
            self.unchecked.update(self.groups.with_offsets_in(self._unopened, group_ids))
        effects = self.groups.clamp_offsets(self._ends, self._intact, group_ids)
        self.apply(effects, now)
        for each in effects:
            if isinstance(each, Persist) and isinstance(each.record, OffsetRecord):
                self._warn_if_lowered(each.record, now)

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        return Instant(1) if self._may_check else super().next_deadline()

    @property
    def _may_check(self) -> bool:
        return bool(self.unchecked) and (
            self._checking is not None or self._checked_with != len(self._unopened)
        )

    def wake(self, now: Instant) -> None:
        """Also check some of the groups that have waited for their logs."""
        if self._may_check:
            if self._checking is None:
                self._checking, self._checked_with = self.groups.steps(), len(self._unopened)
            if (group_ids := next(self._checking, None)) is not None:
                waiting = [each for each in group_ids if each in self.unchecked]
                self.unchecked.difference_update(waiting)
                self._clamp(waiting, now)
            else:
                self._checking = None
                if not self._checked_with:
                    self.unchecked.clear()  # groups that have expired
        super().wake(now)

    def _warn_if_lowered(self, record: OffsetRecord, now: Instant) -> None:
        if not record.committed.beyond_end:
            message = (
                f"{record.topic}-{record.partition} lost records that group"
                f" {record.group_id[:200]!r} had read, so its offset was lowered to"
                f" {record.committed.offset}; the same applies to any other such offset"
            )
            self._broker.warnings.add("offset lowered", message, now)


class Shards(StateShards[Shard]):
    """The group coordinators on one broker."""

    def __init__(self, broker: GroupHost) -> None:
        def make(partition: Partition) -> Shard:
            kind = Alone if partition.replica is None else Shard
            return kind(broker, partition)

        super().__init__(broker, GROUPS_TOPIC, make)

    @cached_property
    def patterns(self) -> PatternMatcher:
        """Matches the subscription patterns of all groups."""
        return PatternMatcher(self._broker.topics)

    def of(self, group_id: str) -> Shard | ErrorCode:
        """Return the shard of a group, or why it is not served here."""
        shard = super().of(group_id)
        if isinstance(shard, Alone) and group_id in shard.unchecked:
            return ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        return shard

    def log_opened(self, key: tuple[str, int], partition: Partition | None) -> None:
        """Report a standalone broker's log that has opened after the start."""
        if isinstance(shard := self._shards.get(0), Alone):
            shard.note_end(key, partition, first=True)

    def topic_gone(self, topic: KafkaTopic, now: Instant) -> None:
        """Delete the offsets of a deleted topic."""
        super().topic_gone(topic, now)
        for shard in list(self._shards.values()):
            shard.topic_deleted(topic, now)
