"""Appends a participant's samples to the log, outside the path of live delivery.

Streams share gapless producers, which stop at the first refused batch. The stream of that batch
fails; the others continue on a new producer after their last delivery report.
"""

import asyncio
import contextlib
import logging
import secrets
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Mapping
from functools import partial
from typing import Any, TypeVar

from orderwire.base import LocalProtocolError, MembershipLostError, PersistenceError
from orderwire.records.durability import RECORD_BYTES_DEFAULT, Persistent
from orderwire.records.enrolled import owner_of
from orderwire.records.names import ALIASES_TOPIC, parse_shared, topic_name
from orderwire.records.records import PARTITION, Cause
from orderwire.records.schema_topic import encode_schema, schemas_topic
from orderwire.records.schemas import Schema
from orderwire.spool.failures import Failure, Superseded
from orderwire.spool.stream import STEP_RECORDS_MAX, Buffer, Stream
from orderwire.spool.upload.brokers import RETRY_S, Brokers, is_denied, kafka
from orderwire.spool.upload.kafka_topics import REFUSALS, KafkaTopics, request
from orderwire.spool.upload.log_clock import LogClock
from orderwire.spool.upload.timestamps import (
    NO_TIMESTAMP,
    Timestamps,
    may_concern_timestamps,
)
from orderwire.spool.wall_time import WallTime

_LOG = logging.getLogger(__name__)
_T = TypeVar("_T")

BUFFER_SAMPLES_MAX = 32_768
BUFFER_BYTES_MAX = 64 << 20
"""Limits of a participant's unacknowledged samples."""
LINGER_S = 0.05
"""How long samples are collected before an append, unless a caller is waiting."""
POLL_S = 0.001
REQUESTS_MAX = 32
"""Concurrent admin requests. Each is polled, so thousands would occupy the event loop."""
PARTITIONS_S = 1.0
"""Interval at which a writer that spreads its samples looks for new partitions."""
CERTIFICATES_S = 1.0
"""Interval at which TLS files are checked."""
_SHRUNK_CHECKS = 10
"""One broker may report an outdated partition count, but not this often in a row."""

_OVERRIDABLE = ("compression.level",)
"""The properties of a producer's own configuration that `broker_config` overrides."""

_COMPACTED = (
    "it is compacted, and a key that moves leaves its old value behind, which reappears once the "
    "key's tombstone has expired"
)
_INTERRUPTIONS = {
    "_MSG_TIMED_OUT",
    "_PURGE_INFLIGHT",
    "_PURGE_QUEUE",
    "_RETRY",
    "_TRANSPORT",
    "KAFKA_STORAGE_ERROR",
    "LEADER_NOT_AVAILABLE",
    "NOT_ENOUGH_REPLICAS",
    "NOT_ENOUGH_REPLICAS_AFTER_APPEND",
    "NOT_LEADER_FOR_PARTITION",
    "REQUEST_TIMED_OUT",
}
"""Delivery errors that a stopped producer reports instead of retrying."""
_MISSING = {"UNKNOWN_TOPIC_OR_PART", "_UNKNOWN_TOPIC", "_UNKNOWN_PARTITION", "_DESTROY"}
"""Delivery errors after the deletion of a topic. librdkafka destroys its partitions' queues."""
_FENCED = "POLICY_VIOLATION"
"""The delivery error of a stream that another member of a total-order group has taken over."""
_UNREACHABLE = {"_TIMED_OUT", "_TIMED_OUT_QUEUE", "_TRANSPORT"}
_SEQUENCE_ERRORS = {"OUT_OF_ORDER_SEQUENCE_NUMBER", "UNKNOWN_PRODUCER_ID"}
_PARTITION_ERRORS = {"_GAPLESS_GUARANTEE", *_SEQUENCE_ERRORS}
"""Fatal errors that one partition causes."""


class InDoubtError(PersistenceError, MembershipLostError):
    """An exclusion has left it unknown whether the last samples were delivered and logged."""


class _Producer:
    """A Kafka producer for the topics with one size limit, which applies to whole batches."""

    def __init__(
        self, brokers: Brokers, limit: int, client_id: str | None, config: Mapping[str, Any]
    ) -> None:
        self.limit = limit
        self.client_id = client_id
        self.config = config
        self.stopped = False
        """Whether it gets no more records. It is removed once its last report has arrived."""
        self.refusal: Failure | None = None
        """Why no other producer would succeed either."""
        self.disconnected = asyncio.Event()
        """Set when the client has lost its connections to all brokers."""
        overridable = {name: config[name] for name in _OVERRIDABLE if name in config}
        fixed = {name: config[name] for name in config if name not in _OVERRIDABLE}
        self.client = brokers.client(
            kafka().Producer,
            {
                "linger.ms": 1,
                "message.max.bytes": limit + RECORD_BYTES_DEFAULT,
                "batch.size": min(limit, RECORD_BYTES_DEFAULT) // 2,
                "error_cb": partial(_report, brokers, self.disconnected),
                **brokers.quiet,
                **overridable,
            }
            | ({} if client_id is None else {"client.id": client_id}),
            {
                "enable.idempotence": True,
                "enable.gapless.guarantee": True,
                "acks": "all",
                "message.timeout.ms": 0,
                **fixed,
            },
        )

    def poll(self) -> None:
        """Serve delivery reports. A stopped producer only awaits its requests in flight."""
        if self.stopped:
            self.client.purge(in_flight=False, blocking=False)
        while True:
            try:
                self.client.poll(0)
                return
            except kafka().KafkaException as failure:
                self.stopped = True
                if failure.args[0].name() not in _PARTITION_ERRORS:
                    self.refusal = Failure.of(failure.args[0])


def _report(brokers: Brokers, disconnected: asyncio.Event, error: Any) -> None:
    if error.name() == "_ALL_BROKERS_DOWN":
        disconnected.set()
    brokers.report(error)


def _refusal(errors: Iterable[Any]) -> Failure | None:
    """Describe the first delivery error that a retry would not cure, if there is one."""
    for error in errors:
        if (name := error.name()) in ("INVALID_RECORD", "_INVALID_DIFFERENT_RECORD"):
            return Failure(f"{error.str()} (a compacted topic requires key=)")
        if name in _SEQUENCE_ERRORS:
            return Failure(f"{error.str()} (the log may have lost acknowledged samples)")
        if name == _FENCED:
            return Failure(
                f"{error.str()} (another member of its group may have appended the samples)"
            )
        if name not in _INTERRUPTIONS:
            return Failure.of(error)
    return None


def _is_new_partition(stream: Stream, error: Any) -> bool:
    return stream.router is not None and error.name() == "_UNKNOWN_PARTITION"


def _is_deleted(stream: Stream, error: Any) -> bool:
    return error.name() in _MISSING and not _is_new_partition(stream, error)


def _retries_timestamps(stream: Stream) -> bool:
    """Whether the stream's errors come from a refused timestamp, and it will send another."""
    if stream.timestamps is None or not may_concern_timestamps(stream.errors):
        return False
    return stream.timestamps.retries(stream.acknowledged + 1)


class Appender:
    """Creates Kafka topics and feeds idempotent producers from a bounded buffer."""

    def __init__(
        self, brokers: Brokers, wall: WallTime, producer_config: Mapping[str, Any] | None = None
    ) -> None:
        self._producer_config = producer_config or {}
        self.buffer = Buffer(BUFFER_SAMPLES_MAX, BUFFER_BYTES_MAX, self._start_timer)
        self.streams: list[Stream] = []
        self._brokers = brokers
        self._admin = brokers.client(kafka().admin.AdminClient, {})
        self._files_version = brokers.files.version
        self._wall = wall
        self._topics = KafkaTopics(lambda: self._admin, self._request)
        self._log_clock = LogClock(brokers, self._topics, wall)
        self._reconnecting: asyncio.Task[None] | None = None
        """Waits for a broker's response while a producer is disconnected."""
        self._producers: list[_Producer] = []
        self._producer(RECORD_BYTES_DEFAULT)
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        """Runs while the buffer has samples."""
        self._preparing: set[asyncio.Task[Any]] = set()
        self._lane_client_id = f"orderwire-{secrets.token_hex(4)}"
        """Brokers send all clients of one host that have the same id to one replication lane."""
        self._following: asyncio.Task[None] | None = None
        """Follows the partition counts, once any stream has a router."""
        self._logged_elsewhere = asyncio.Event()
        self._failures = 0
        """The number of failed streams among `streams`."""
        self._has_abandoned = False
        """Whether `close` has left unacknowledged samples."""
        self._request_slots = asyncio.Semaphore(REQUESTS_MAX)
        self._own: set[int] = set()
        """The ids of all streams so far, including those that have failed."""
        self._latest: dict[str, Stream] = {}
        """By topic. A topic gets another stream when its schema changes."""
        self._guards: dict[int, Callable[[], bool]] = {}
        """By stream id, whether the stream may append now; see `guard`."""
        self._stored_schemas: dict[tuple[str, Schema], asyncio.Task[Failure | None]] = {}
        """By the topic of schemas and the schema, the task that appends it."""
        if brokers.files.uses_tls or len(brokers.certificates) > 1:
            self._spawn(self._watch_certificates())

    def open(self, stream: Stream) -> None:
        """Prepare the stream's Kafka topic in the background."""
        if self._failures:
            self.streams = [each for each in self.streams if not _is_reported(each)]
            self._failures = sum(bool(each.failure) for each in self.streams)
        self.streams.append(stream)
        stream.on_logged_elsewhere = self._wake
        self._brokers.rejection = None
        self._spawn(self._prepare(stream, self._latest.get(stream.topic)))
        self._latest[stream.topic] = stream

    def _spawn(self, work: Coroutine[Any, Any, _T]) -> "asyncio.Task[_T]":
        task = self._loop.create_task(work)
        self._preparing.add(task)
        task.add_done_callback(self._preparing.discard)
        return task

    def log_schema(
        self, durability: Persistent, key: str, schema: Schema
    ) -> "asyncio.Task[Failure | None]":
        """Append a schema that no stream needs. The task returns why that is impossible, if it is.

        Closing cancels the task.
        """
        topic = schemas_topic(durability.kafka_topic or "")
        kept = Persistent(retention_ms=-1, replicas=durability.replicas)
        return self._spawn(self._publish(topic, kept, key, encode_schema(schema)))

    async def _watch_certificates(self) -> None:
        """Replace the clients once they fail with TLS files that have been renewed since."""
        brokers = self._brokers
        while True:
            brokers.refresh_certificates()
            if brokers.has_outdated(self._files_version):
                self._files_version = brokers.files.version
                _LOG.warning("connecting to brokers %s with renewed TLS files", brokers.servers)
                try:
                    self._admin = brokers.client(kafka().admin.AdminClient, {})
                except LocalProtocolError as error:
                    _LOG.error("%s; continuing with the files loaded earlier", error)
                else:
                    self._replace_producers()
            await asyncio.sleep(CERTIFICATES_S)

    def _replace_producers(self) -> None:
        for producer in self._producers:
            producer.stopped = True

    def fail(self, stream: Stream, reason: Failure) -> None:
        """Stop a stream. Its writers raise from now on."""
        if not stream.failure:
            if not isinstance(reason, Superseded):
                _LOG.error("cannot append to Kafka topic %r: %s", stream.kafka_topic, reason)
                stream.failure_raised = False
            elif stream.acknowledged == stream.written:
                stream.failure_raised = True  # there is nothing to report
            stream.failure = reason
            stream.doubtful = stream.may_be_logged
            stream.producer = None
            if stream.id in self._guards:
                stream.doubtful = stream.written - stream.acknowledged
            self._failures += 1
            stream.release()
            stream.prepared.set()

    def guard(self, stream: Stream, may_append: Callable[[], bool]) -> None:
        """Call `may_append` before each append of a stream that other members may append too."""
        self._guards[stream.id] = may_append
        stream.offsets = {}

    def unguard(self, stream: Stream) -> None:
        """Reverse `guard`."""
        self._guards.pop(stream.id, None)

    def logged(self, stream: Stream) -> tuple[int, dict[int, int]]:
        """Return a guarded stream's last logged sample, and offsets that no later one precedes."""
        is_exact = stream.router is None or not stream.may_be_logged
        return stream.acknowledged, dict(stream.offsets or {}) if is_exact else {}

    def withdraw(self, stream: Stream) -> None:
        """Take a guarded stream's unsent records back, unless that would disturb other streams."""
        busy = [each for each in self.buffer.active if each.producer is not None and each.in_flight]
        for producer in {each.producer for each in busy if each.id == stream.id}:
            if all(each.id in self._guards for each in busy if each.producer is producer):
                producer.stopped = True
                producer.poll()

    def supersede(self, stream: Stream, logged: int, reason: Superseded) -> bool:
        """End a guarded stream, which others may have logged. Return False if it is too early."""
        if not stream.failure and logged >= stream.ordered:
            if stream.in_flight:
                return False
            stream.release()
            stream.acknowledged = stream.ordered
            stream.errors.clear()
            stream.release()
            self.fail(stream, reason)
        self.unguard(stream)
        return True

    def abandon(self) -> None:
        """Release the clients without waiting or reporting."""
        self._release_clients()

    async def drain(self) -> None:
        """Wait until the buffer has space."""
        await self._until(lambda: not self.buffer.full)

    async def flush(self, streams: Iterable[Stream], timeout_s: float | None) -> None:
        """Wait until the topics exist and the samples written so far are acknowledged."""
        streams = list(streams)
        targets = [(stream, stream.written) for stream in streams]

        def done() -> bool:
            while targets:
                stream, written = targets[-1]
                if not stream.prepared.is_set() or (
                    stream.acknowledged < written and not stream.failure
                ):
                    return False
                targets.pop()
            return True

        try:
            async with asyncio.timeout(timeout_s):
                await self._until(lambda: self._admin is None or done())
        except TimeoutError:
            raise TimeoutError(f"{self.backlog} after {timeout_s} s; still retrying") from None
        raise_failures(streams)

    async def flush_all(self, timeout_s: float | None) -> None:
        """Flush every stream."""
        await self.flush(self.streams, timeout_s)

    @property
    def backlog(self) -> str:
        """Describes the unacknowledged samples, for error messages."""
        return f"{self.buffer.samples} samples are not acknowledged by {self._brokers}"

    @property
    def backlog_bytes(self) -> int:
        """The size of the unacknowledged samples."""
        return self.buffer.size

    @property
    def accepts_log(self) -> bool:
        """Whether the brokers may be sent records."""
        return True

    @property
    def is_cut_off(self) -> bool:
        """Whether the brokers seem unreachable."""
        return self._has_abandoned or self._brokers.failing

    async def close(self, timeout_s: float) -> None:
        """Flush and release the clients. Raises `PersistenceError` for any unreported loss."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._until(lambda: not self.buffer.samples)
        except TimeoutError:
            pass
        finally:
            self._has_abandoned = bool(self.buffer.samples)
            for stream in list(self.buffer.active):
                self.fail(
                    stream, Failure(f"the participant closed while waiting for {self._brokers}")
                )
            self._release_clients()
        raise_failures(
            [s for s in self.streams if s.acknowledged < s.written and not s.failure_raised]
        )

    def _release_clients(self) -> None:
        for stream in self.streams:
            stream.producer = None
        for pending in (
            self._timer,
            self._following,
            self._reconnecting,
            *self._preparing,
            *self._stored_schemas.values(),
        ):
            if pending is not None:
                pending.cancel()
        for producer in self._producers:
            producer.client.purge(blocking=False)
            producer.poll()
        self._producers.clear()
        self._log_clock.close()
        self._admin = None

    async def _until(self, done: Callable[[], bool]) -> None:
        pause_s = POLL_S
        while not done():
            more = self._step()
            if not done():
                await (asyncio.sleep(0) if more else self._pause(pause_s))
                pause_s = POLL_S if more else min(pause_s * 1.2, 20 * POLL_S)

    async def _pause(self, pause_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await self._logged_elsewhere.wait()

    def _wake(self) -> None:
        self._logged_elsewhere.set()
        self._logged_elsewhere.clear()

    def _start_timer(self) -> None:
        if self._timer is None:
            self._timer = self._loop.call_later(LINGER_S, self._tick)

    def _tick(self) -> None:
        pause_s = 0 if self._step() else LINGER_S
        self._timer = self._loop.call_later(pause_s, self._tick) if self.buffer.samples else None

    def _step(self) -> bool:
        """Collect acknowledgements and produce; return whether more can be produced at once."""
        before = self.buffer.samples
        more = False
        self._poll()
        for stream in list(self.buffer.active):
            if stream.sizes and stream.producer is not None:
                more |= self._advance(stream)
        if self.buffer.samples < before:
            self._brokers.recovered()
        return more

    def _poll(self) -> None:
        for producer in list(self._producers):
            producer.poll()
            if producer.stopped and not len(producer.client):
                self._producers.remove(producer)
        for stream in list(self.buffer.active):
            stream.release()

    def _advance(self, stream: Stream) -> bool:
        """Produce a stream's records, move it to a new producer, or fail it."""
        producer: _Producer = stream.producer
        producer.stopped |= bool(stream.errors)
        if producer.stopped:
            if stream.in_flight:
                return False
            if any(_is_deleted(stream, each) for each in stream.errors):
                self._recreate_topic(stream)
                return False
            errors = [each for each in stream.errors if not _is_new_partition(stream, each)]
            if _retries_timestamps(stream):
                errors = []
            if stream.id in self._guards:  # it will learn what the other member has appended
                errors = [each for each in errors if each.name() != _FENCED]
            if refusal := _refusal(errors) or producer.refusal:
                self.fail(stream, refusal)
                return False
            stream.attach(self._producer(producer.limit, producer.client_id, producer.config))
        if stream.producer.disconnected.is_set():
            # Records wait here, because their times cannot be corrected in the producer's queue.
            self._reconnecting = self._reconnecting or self._loop.create_task(
                self._await_response(stream.kafka_topic)
            )
            return False
        more = False
        try:
            more = self._may_produce(stream) and self._produce(stream)
        except kafka().KafkaException as failure:
            self._handle_produce_error(stream, failure.args[0])
        if stream.ending is not None and stream.acknowledged >= stream.ending[0]:
            self.fail(stream, stream.ending[1])
        return more

    def _handle_produce_error(self, stream: Stream, error: Any) -> None:
        producer = stream.producer
        if _is_new_partition(stream, error):
            producer.stopped = True  # its successor requests the topic's metadata again
        elif _is_deleted(stream, error):
            producer.stopped = True
            if not stream.in_flight:
                self._recreate_topic(stream)
        elif error.name() != "_FATAL":  # which the next poll reports
            stream.end_after(stream.produced, Failure.of(error))

    def _may_produce(self, stream: Stream) -> bool:
        guard = self._guards.get(stream.id)
        return guard is None or (stream.produced < stream.ordered and guard())

    def _produce(self, stream: Stream) -> bool:
        return stream.produce(STEP_RECORDS_MAX)

    def _recreate_topic(self, stream: Stream) -> None:
        _LOG.warning("Kafka topic %r was deleted; creating it again", stream.kafka_topic)
        stream.producer = None
        self._spawn(self._prepare(stream, None))

    async def _await_response(self, name: str) -> None:
        """Let disconnected producers continue once a broker responds, even with an error."""
        while True:
            try:
                await self._describe_topic(name)
                break
            except kafka().KafkaException as failure:
                if failure.args[0].name() not in _UNREACHABLE:
                    break
                await asyncio.sleep(RETRY_S)
        for producer in self._producers:
            producer.poll()  # errors from before the response
            producer.disconnected.clear()
        self._reconnecting = None
        self._step()

    def _producer(
        self, limit: int, client_id: str | None = None, config: Mapping[str, Any] | None = None
    ) -> _Producer:
        wanted = limit, client_id, config or self._producer_config
        for each in self._producers:
            if (each.limit, each.client_id, each.config) == wanted and not each.stopped:
                return each
        self._producers.append(_Producer(self._brokers, *wanted))
        return self._producers[-1]

    async def _prepare(self, stream: Stream, previous: Stream | None) -> None:
        written = 0 if previous is None else previous.written
        self._own.add(stream.id)
        try:
            settings = await self._topics.ensure(
                stream.kafka_topic, stream.durability, needs_transactions=stream.needs_authorisation
            )
            if stream.needs_authorisation:
                await self._require_write(stream.kafka_topic)
            stream.set_limits(settings.record_bytes_max, settings.compacted)
            this_boot = stream.timeline.wall is not None
            stream.timestamps = Timestamps(
                stream.kafka_topic, settings, self._log_clock, this_boot=this_boot
            )
            if settings.expiry_ms is not None:
                await self._log_clock.wait()
            stream.may_overtake = partial(self._may_overtake, stream)
            if stream.router is not None:
                count = await self._add_partitions(stream)
                stream.router.partitions = max(stream.router.partitions, count)
                self._following = self._following or self._loop.create_task(self._follow())
            if topic_name(stream.kafka_topic) != stream.topic:
                await self._register(stream)
            if stream.schema is not None:
                await self._store_schema(stream, stream.schema)
            if previous is not None and previous.schema != stream.schema:  # keeps a key's order
                await self._until(
                    lambda: bool(previous.failure) or previous.acknowledged >= written
                )
        except kafka().KafkaException as error:
            self.fail(stream, Failure.of(error.args[0]))
        if not stream.failure:
            client_id = self._lane_client_id if settings.has_lanes else None
            stream.attach(self._producer(settings.record_bytes_max, client_id))
            stream.prepared.set()

    def _may_overtake(self, stream: Stream, cause: Cause) -> bool:
        """Return whether a stream's record could reach its Kafka topic before `cause` does.

        A cause from before this participant existed has come from the log.
        """
        shared = parse_shared(cause.topic)
        return (
            (shared[1] == stream.kafka_topic if shared else cause.topic == stream.topic)
            and cause.stream not in self._own
            and self._wall.is_since_opening(cause.stamp)
        )

    async def _require_write(self, name: str) -> None:
        """Raise KafkaException unless the ACLs allow appends to a Kafka topic."""
        while True:
            try:
                description = await self._describe_topic(name, include_authorized_operations=True)
                break
            except kafka().KafkaException as failure:
                if failure.args[0].name() in REFUSALS or is_denied(failure.args[0]):
                    raise
            await asyncio.sleep(RETRY_S)
        allowed = description.authorized_operations  # `None` if the brokers do not tell
        if allowed is not None and kafka().admin.AclOperation.WRITE not in allowed:
            error = kafka().KafkaError
            raise kafka().KafkaException(error(error.TOPIC_AUTHORIZATION_FAILED))

    async def _describe_topic(self, name: str, **wanted: bool) -> Any:
        def describe(names: list[str], **options: Any) -> Any:
            return self._admin.describe_topics(kafka().TopicCollection(names), **wanted, **options)

        return await self._request(describe, name)

    async def _count_partitions(self, name: str) -> int:
        return len((await self._describe_topic(name)).partitions)

    async def _add_partitions(self, stream: Stream) -> int:
        """Give the Kafka topic as many partitions as the stream asks for; return their number."""
        name = stream.kafka_topic
        wanted = stream.durability.partitions or 1
        count = 0
        obstacle = _COMPACTED if stream.compacted else ""
        while True:
            try:
                count = await self._count_partitions(name)
                if count >= wanted or obstacle:
                    break
                more = kafka().admin.NewPartitions(name, wanted)
                await self._request(self._admin.create_partitions, more)
            except kafka().KafkaException as failure:
                error = failure.args[0]
                if error.name() in REFUSALS or is_denied(error):
                    if obstacle or not count:
                        raise
                    obstacle = error.str()  # or another writer was first, as the count will show
                await asyncio.sleep(RETRY_S)
        if count < wanted:
            _LOG.warning(
                "Kafka topic %r keeps %d of the %d partitions that were asked for: %s",
                name,
                count,
                wanted,
                obstacle,
            )
        return count

    async def _follow(self) -> None:
        """Let streams use the partitions that are added to their Kafka topics."""
        shrunk: Counter[str] = Counter()
        while True:
            await asyncio.sleep(PARTITIONS_S)
            counts: dict[str, int] = {}
            for stream in [each for each in self.streams if each.producer is not None]:
                if (router := stream.router) is None:
                    continue
                if (name := stream.kafka_topic) not in counts:
                    try:
                        counts[name] = await self._count_partitions(name)
                    except kafka().KafkaException:
                        continue
                    shrunk[name] = shrunk[name] + 1 if counts[name] < router.partitions else 0
                if counts[name] > router.partitions and stream.compacted:
                    _LOG.warning("partitions were added to Kafka topic %r: %s", name, _COMPACTED)
                router.partitions = max(router.partitions, counts[name])
                if shrunk[name] >= _SHRUNK_CHECKS and counts[name] < router.partitions:
                    self.fail(
                        stream, Failure(f"it was recreated with only {counts[name]} partitions")
                    )

    async def _register(self, stream: Stream) -> None:
        """Publish an irregular topic mapping, so that pattern readers find the topic."""
        record = stream.topic, stream.kafka_topic.encode()
        is_enrolled = owner_of(stream.kafka_topic) is not None  # `fleet enrol` has written one
        if is_enrolled and await self._is_hidden(ALIASES_TOPIC):
            return
        refusal = await self._publish(ALIASES_TOPIC, Persistent(retention_ms=-1), *record)
        if refusal and not is_enrolled:
            self.fail(stream, refusal.in_context(f"cannot write to {ALIASES_TOPIC!r}"))

    async def _is_hidden(self, name: str) -> bool:
        """Return whether the ACLs deny all access to a Kafka topic."""
        while True:
            try:
                await self._describe_topic(name)
                return False
            except kafka().KafkaException as failure:
                if failure.args[0].name() not in _UNREACHABLE:
                    return is_denied(failure.args[0])
            await asyncio.sleep(RETRY_S)

    async def _store_schema(self, stream: Stream, schema: Schema) -> None:
        """Append a schema once, before any record that refers to it."""
        topic = schemas_topic(stream.kafka_topic)
        if (task := self._stored_schemas.get((topic, schema))) is None:
            durability = Persistent(retention_ms=-1, replicas=stream.durability.replicas)
            task = self._stored_schemas[topic, schema] = self._loop.create_task(
                self._publish(topic, durability, schema.id, encode_schema(schema))
            )
        if refusal := await task:
            self._stored_schemas.pop((topic, schema), None)
            problem = refusal.in_context(
                f"cannot write the schema of {stream.topic!r} to {topic!r}"
            )
            self.fail(stream, problem)

    async def _publish(
        self, topic: str, durability: Persistent, key: str, value: bytes
    ) -> Failure | None:
        """Append one record to an internal topic; return why that is impossible, if it is."""
        results: list[Any] = []
        refusal = None
        while not refusal and not (results and results[0] is None):  # KafkaError cannot be compared
            results.clear()
            try:
                settings = await self._topics.ensure(topic, durability)
                producer = self._producer(settings.record_bytes_max)
                producer.client.produce(
                    topic,
                    value,
                    key,
                    PARTITION,
                    lambda error, _: results.append(error),
                    timestamp=NO_TIMESTAMP,  # which a wrong clock cannot invalidate
                )
                await self._until(lambda: bool(results))
                if results[0] is not None:
                    refusal = _refusal(results) or producer.refusal
            except kafka().KafkaException as error:
                if error.args[0].name() != "_FATAL":
                    refusal = Failure.of(error.args[0])
                self._step()
        return refusal

    async def _request(self, call: Any, subject: Any) -> Any:
        async with self._request_slots:
            return await request(self._brokers, self._admin, call, subject)


def _is_reported(stream: Stream) -> bool:
    return bool(stream.failure) and stream.failure_raised


def raise_failures(streams: Iterable[Stream]) -> None:
    """Raise one `PersistenceError` that describes all failed streams."""
    errors = []
    is_in_doubt = False
    for stream in streams:
        if isinstance(stream.failure, Superseded) and stream.failure_raised:
            continue
        try:
            stream.check()
        except PersistenceError as error:
            errors.append(error)
            is_in_doubt |= isinstance(stream.failure, Superseded)
    if errors:
        kinds = {type(each) for each in errors}
        kind = kinds.pop() if len(kinds) == 1 else PersistenceError
        if is_in_doubt:
            kind = InDoubtError
        combined = kind(". Also, ".join(map(str, errors)))
        combined.unacknowledged = sum(each.unacknowledged for each in errors)
        raise combined
