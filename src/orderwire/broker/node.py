"""One broker, without I/O: it decodes requests, acts on logs and groups, and encodes replies.

The runtime feeds it frames and the time, sends what it returns, asks for `parked.ready` replies
after every call, runs `GroupCommit`s in a worker thread, and wakes it at `next_deadline`.

All clients share one event loop, so work that grows with the stored data must not run in one call.
Loading a coordinator, expiring offsets, retention and ListGroups proceed in bounded steps.
Recovery, topic creation, compaction and most syncs run in worker threads. The following still block
the loop:

- A few syncs per partition, when a follower truncates, when a topic is created automatically on a
  standalone broker, and when an active-active topic is deleted.
- A few syncs, when a standalone broker closes a corrupt log or a replica records a lost range.
- A scan of a segment whose index or producer snapshot is found to be corrupt later.
- A search by time through the rest of a segment in which a deleted record has the newest timestamp.
- Python's full garbage collections, which take longer with more groups and partitions. One runs per
  million new objects.
"""

from collections import deque
from contextlib import suppress
from functools import partial
from operator import methodcaller
from struct import Struct

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.errors import RemoteProtocolError
from orderwire.base.time import earliest
from orderwire.broker.commit import GroupCommit
from orderwire.broker.flush import Flush
from orderwire.broker.log import (
    StorageFull,
    SyncJob,
)
from orderwire.broker.log.partition import RECOVERY_BATCHES
from orderwire.broker.metadata.topics import INTERNAL_TOPICS
from orderwire.broker.partitions import Partition
from orderwire.broker.replication.replica import SyncWork
from orderwire.broker.replies import Client, Outcome, Reply, Request
from orderwire.broker.requests import HANDLERS, unsupported_version
from orderwire.broker.requests.holding import holds
from orderwire.broker.requests.produce import body_at, produce_single
from orderwire.broker.security.guard import UNAUTHENTICATED_BYTES_MAX
from orderwire.broker.state import BrokerState
from orderwire.broker.wire.produce_run import ProduceShape, produce_shape
from orderwire.kafka.apis import API_BY_KEY, ApiKey
from orderwire.kafka.codec import skip_tags

_HEAD = Struct(">hhih")
"""API key, version, correlation id, length of the client id (-1: none)."""
_CLOCK_STEP_MS = 1_000
_RETENTION_CHECKS_PER_WAKE = 100
_STARTUP_BATCHES = 1_000_000
"""What a standalone broker scans after a crash. Its logs share this budget between them."""
_RECOVERY_BATCHES_MIN = 500
_PRODUCE = int(ApiKey.PRODUCE)
_BEFORE_LOGIN = (ApiKey.API_VERSIONS, ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE)
_PLAIN_REQUEST_BYTES_MAX = 4 << 20
"""Longest request without record batches: decoded, it takes up to 50 times that in objects."""


class Broker(BrokerState):
    """The runtime's entry points: requests, deadlines and group commits."""

    # -- requests ---------------------------------------------------------------------------

    def serve(self, data: memoryview, client: Client, token: int, now: Instant) -> Reply | Outcome:
        """Act on one request frame, its length field left out.

        Raises RemoteProtocolError when it is malformed or unknown: close its connection.
        """
        if len(data) < _HEAD.size:
            raise RemoteProtocolError(f"a request of {len(data)} bytes has no header")
        key, version, correlation_id, length = _HEAD.unpack_from(data)
        if client.login is not None and client.is_stranger:
            _check_unauthenticated(key, len(data))
        if key == _PRODUCE:
            done = produce_single(self, data, version, correlation_id, length, client, token, now)
            if done is not None:
                return done
        elif len(data) > _PLAIN_REQUEST_BYTES_MAX:
            raise RemoteProtocolError(
                f"a non-Produce request of {len(data)} bytes exceeds the limit of "
                f"{_PLAIN_REQUEST_BYTES_MAX}"
            )
        api = API_BY_KEY.get(key)
        if api is None:
            raise RemoteProtocolError(f"API key {key} is not supported")
        self.requests[key] += 1
        if not api.oldest <= version <= api.newest:
            return unsupported_version(api, version, correlation_id)
        at = _HEAD.size
        client_id = ""
        if length > 0:
            try:
                client_id = str(data[at : at + length], "utf-8")
            except UnicodeDecodeError:
                raise RemoteProtocolError("the client id is not valid UTF-8") from None
            at += length
        if api.request_header_version(version) == 2:
            try:
                at = skip_tags(data, at)
            except IndexError:
                raise RemoteProtocolError(
                    "the request header is truncated in its tagged fields"
                ) from None
        body, _ = api.decode_request(data, at, version)
        request = Request(token, api, version, correlation_id, client_id, client, body)
        if self.replicas is not None and holds(self, self.replicas, request, data, at, now):
            return Outcome.PARKED
        return HANDLERS[key](self, request, now)

    def shape(self, data: memoryview) -> ProduceShape | None:
        """Return a request's shape for `produce_run`; None if it must be served individually."""
        if len(data) < _HEAD.size or self.settings.flush is Flush.MESSAGE:
            return None
        key, version, _, length = _HEAD.unpack_from(data)
        at = body_at(data, version, length) if key == _PRODUCE else None
        return None if at is None else produce_shape(data, at, version)

    # -- deadlines --------------------------------------------------------------------------

    def next_deadline(self) -> Instant:
        """When `wake` is next due."""
        due = earliest(
            Instant(1) if self._retention_left or self._removing else self._next_retention,
            self._next_checkpoint,
            self.scrub.next_deadline(),
            self.cleaner.next_deadline(),
            self.repairs.next_deadline(),
            self.parked.next_deadline(),
            None if self.replicas is None else self.replicas.next_deadline(),
            self.shards.next_deadline(),
            self.transactions.next_deadline(),
            *self._flush_due.values(),
        )
        assert due is not None
        return due

    def wake(self, now: Instant) -> None:
        """Act on every deadline at or before `now`."""
        if self.replicas is not None:
            self.replicas.wake(now)
        self.parked.wake(now)
        self.scrub.wake(now)
        self.cleaner.wake(now)
        self.repairs.wake(now)
        for shards in self.internal.values():
            shards.wake(now)
        if self._next_retention <= now:
            self._next_retention = Instant(now + self.settings.retention_check_ns)
            self._retention_left = self._retention_left or deque(self.all_partitions())
        self._continue_retention(now)
        for partition in [each for each, due in self._flush_due.items() if due <= now]:
            del self._flush_due[partition]
            self._dirty[partition] = None
        if self._next_checkpoint <= now:
            self._next_checkpoint = Instant(now + self.settings.checkpoint_ns)
            for partition in self.all_partitions():
                if partition.log.synced_offset < partition.log.end_offset:
                    self._dirty[partition] = None

    def _continue_retention(self, now: Instant) -> None:
        """Remove some files, and check some partitions, up to one that deletes segments."""
        if self._removing:
            del self._removing[partition := next(iter(self._removing))]
            if self.has(partition) and partition.log.is_usable:
                with suppress(StorageFull):  # the next check tries again
                    partition.log.remove_obsolete(now // NS_PER_MS)
                    if partition.log.obsolete:
                        self._removing[partition] = None
        for _ in range(min(len(self._retention_left), _RETENTION_CHECKS_PER_WAKE)):
            partition = self._retention_left.popleft()
            if self.has(partition) and self._maintain(partition, now):
                return

    def _maintain(self, partition: Partition, now: Instant) -> bool:
        """Apply retention, and return whether it deletes anything. Followers obey the leader."""
        upper = partition.high_watermark
        if self.replicas is not None and not self.replicas.is_original(partition):
            upper = partition.log.start_offset
        try:
            start = partition.log.plan_retention(now // NS_PER_MS, upper)
        except StorageFull as full:
            self.warnings.add("retention", f"retention will be retried: {full}", now)
            return False
        if partition.log.obsolete:
            self._removing[partition] = None
        if start is None:
            return False
        delete = partial(self._delete_expired, partition, start, partition.log.cuts)
        if self.space is not None and self.space.full is not None:
            delete(now)  # the caller measures the freed space
        else:
            self.store_start(partition, start, delete, now)
        return True

    def _delete_expired(self, partition: Partition, start: int, cuts: int, now: Instant) -> None:
        if not (self.has(partition) and partition.log.is_usable and partition.log.cuts == cuts):
            return
        try:
            partition.log.delete_records(start, now // NS_PER_MS)
        except StorageFull as full:
            self.warnings.add("retention", f"retention will be retried: {full}", now)
        else:
            self._start_moved(partition, now)

    def check_space(self, now: Instant) -> None:
        """Measure the disk, free space if it is full, and reopen what is offline."""
        if self.space is None:
            return
        if self.space.full is not None:
            for partition in self.all_partitions():
                self._maintain(partition, now)
        self.space.refresh(self._partition_count)
        self.disk_usage.check(now)
        full = self.space.full
        if self.replicas is not None:
            self.replicas.check_space(now, full=full is not None)
        elif full is None:
            unopened, self._unopened = self._unopened, set()
            for name, index in sorted(unopened):
                topic = self.topics.get(name)
                if topic and (topic.topic_id, index) in self.opening.corrupt:
                    self._unopened.add((name, index))
                elif topic and self.exists(name, index) and self.partition(name, index) is None:
                    self.opening.add(topic, index)
            if unopened:
                self.opening.start(now)

    def follow_wall_clock(self, wall_ns: int, now: Instant) -> None:
        """Keep the timestamp limits and retention relative to the system clock.

        `now` is monotonic, so it misses a suspend or a clock step that producers' clocks include.
        """
        offset_ms = (wall_ns - now) // NS_PER_MS
        if abs(offset_ms - self._clock_offset_ms) >= _CLOCK_STEP_MS:
            self._clock_offset_ms = offset_ms
            for partition in self.all_partitions():
                partition.log.config = self.log_config(partition.of)
                if not partition.of.is_internal:
                    partition.log.clock_stepped()

    # -- group commit -----------------------------------------------------------------------

    @property
    def has_unsynced(self) -> bool:
        """Whether `take_commit` would return something."""
        return bool(self._dirty)

    def take_commit(self, now: Instant) -> GroupCommit | None:
        """Return the next group commit, or None if none is needed. `committed` must follow it."""
        if not self.has_unsynced:
            return None
        logs: list[tuple[Partition, int, SyncJob | SyncWork | None]] = []
        share = max(_STARTUP_BATCHES // max(self._partition_count, 1), _RECOVERY_BATCHES_MIN)
        for each in self._dirty:
            if each.replica is None:
                each.log.recovery_batches = min(share, RECOVERY_BATCHES)
                logs.append((each, each.log.end_offset, each.log.begin_sync()))
            else:
                assert self.replicas is not None
                self.replicas.lost.syncing(each)
                logs.append((each, 0, each.replica.begin_sync(now)))
        self._dirty = {}
        self.gate.begun += 1
        return GroupCommit(logs)

    def committed(self, commit: GroupCommit, now: Instant) -> None:
        """Finish a group commit that is on disk, which can make its records visible."""
        self.gate.finished += 1
        for partition, end, job in commit.logs:
            if self.replicas is not None:
                self.replicas.lost.synced(partition, now)
            if not self.has(partition):
                continue  # deleted or taken offline meanwhile
            if partition.replica is None:
                if job is not None:
                    assert isinstance(job, SyncJob)
                    partition.log.end_sync(job)
                self.advance(partition, end)
                if partition.topic in INTERNAL_TOPICS:
                    self.groups_advanced(partition, now)
            elif job is not None:
                assert self.replicas is not None
                self.replicas.have(partition, methodcaller("end_sync", job, now), now)
            elif self.replicas is not None and partition in self.gate.held:
                self.replicas.carry_out(partition, [], now)
        self.repairs.reopen_idle(now)

    def close(self, now: Instant) -> None:
        """Sync and close all logs."""
        commit = self.take_commit(now)
        if commit is not None:
            commit.run()
        for partition in self.all_partitions():
            partition.close()


def _check_unauthenticated(key: int, size: int) -> None:
    """Raise RemoteProtocolError unless an unauthenticated client may send this request."""
    if key not in _BEFORE_LOGIN:
        raise RemoteProtocolError(f"API key {key} is not allowed before authentication")
    if size > UNAUTHENTICATED_BYTES_MAX:
        raise RemoteProtocolError(
            f"a request of {size} bytes before authentication exceeds the limit of "
            f"{UNAUTHENTICATED_BYTES_MAX}"
        )
