"""Reads topics over the Kafka protocol, through confluent-kafka.

Each worker process caches its clients, because a new client per task makes small tasks 2.6 times
slower. Idle clients are closed, because a client whose broker is gone reconnects indefinitely.
"""

import contextlib
import logging
import os
import threading
import time
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Protocol, TypeAlias, cast

from confluent_kafka import KafkaError, KafkaException, TopicCollection
from confluent_kafka import TopicPartition as ClientPartition
from confluent_kafka.admin import AdminClient, ConfigResource, ResourceType  # type: ignore[attr-defined]
from msgspec.structs import replace

from orderwire.kafka.clients.reader import KafkaReader, Key, key_of
from orderwire.pipeline.errors import (
    BrokerLoginError,
    BrokerUnavailableError,
    CorruptLogError,
    DecompressionError,
    OptionError,
    PipelineError,
    TopicAccessError,
    UnknownTopicError,
)
from orderwire.pipeline.log.anchors import Anchor, Anchors, digest
from orderwire.pipeline.log.client import (
    KafkaMessage,
    ReadLimits,
    answered_bounds,
    ends_below,
    lost_below,
    replaced,
    stuck,
)
from orderwire.pipeline.log.corruption import lost_ranges
from orderwire.pipeline.log.offsets import (
    Bounds,
    OffsetLoss,
    OffsetRange,
    Offsets,
    TopicPartition,
    Watermarks,
)
from orderwire.pipeline.log.outages import despite_outages
from orderwire.records.decompression import describe_failure
from orderwire.records.rights import hidden_topics, read_remedy
from orderwire.records.stopped_brokers import await_responses, list_topics

_LOG = logging.getLogger(__name__)
REQUEST_SECONDS_MAX = 30.0
"""Longest wait for metadata or watermarks."""
MOVED_PAUSE_SECONDS = 0.2
"""The pause between retries during a leader change."""
_REFUSED_LOGIN = (KafkaError._AUTHENTICATION, KafkaError._SSL)
_MOVED = frozenset(
    {
        KafkaError.LEADER_NOT_AVAILABLE,
        KafkaError.NOT_LEADER_FOR_PARTITION,
        KafkaError.FENCED_LEADER_EPOCH,
        KafkaError.UNKNOWN_LEADER_EPOCH,
    }
)
_SILENT = ("_TIMED_OUT", "_TIMED_OUT_QUEUE", "_TRANSPORT", "_DESTROY_BROKER")
LOOK_SECONDS = 1.0
"""Time without progress after which a read checks that its range still exists."""
POLL_SECONDS_MAX = 0.2
_TOGETHER_SECONDS = 5.0
"""Time without a record after which `read_many` reads its ranges one by one."""
_SINGLE_REQUESTS_MAX = 4
"""For more topics than this, one request gets the metadata of all."""
CLIENTS_MAX = 8
"""Most idle clients cached per process. The least recently used are closed first."""

_EARLIEST = -2  # ListOffsets' own timestamp for the low watermark
_LATEST = -1  # and for the high watermark

_NO_TOPIC_ID = "A" * 22
"""The zero UUID in base64: brokers without topic ids report it."""
_REJECTED = (KafkaError._AUTO_OFFSET_RESET, KafkaError.OFFSET_OUT_OF_RANGE)
_CORRUPT = KafkaError.INVALID_MSG
_UNPACKING = KafkaError._BAD_COMPRESSION
_RANGE_ENDS = (KafkaError._UNKNOWN_PARTITION, _CORRUPT, *_REJECTED)

_INTERNAL_TOPICS = {"__consumer_offsets", "__share_group_state", "__transaction_state"}

_ADMIN: dict[str, Any] = {
    "log_level": 0,
    "allow.auto.create.topics": False,  # or a reconnection would recreate a deleted topic
    "reconnect.backoff.max.ms": 500,
}
FIXED_SETTINGS = {"auto.offset.reset", "enable.partition.eof", "enable.auto.offset.store"}
"""A deleted range must be detected, and an idle partition must end its range at once."""

Epochs: TypeAlias = Mapping[TopicPartition, int | None]
"""`ReadLimits.epoch_max` for each of several ranges."""


def access_error(topic: str, servers: str) -> TopicAccessError:
    """Return the error for a topic that the ACLs do not let this client read."""
    return TopicAccessError(
        f"not authorized to read topic {topic} on {servers} (TOPIC_AUTHORIZATION_FAILED); "
        f"{read_remedy(topic)}"
    )


def metadata_error(topic: str, servers: str, error: KafkaError) -> PipelineError:
    """Translate an error that a broker reports for a topic."""
    if error.code() in (KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError._UNKNOWN_TOPIC):
        return UnknownTopicError(f"topic {topic} does not exist on {servers}; create it first")
    if error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
        return access_error(topic, servers)
    return BrokerUnavailableError(
        f"no metadata for topic {topic} on {servers}: {error.str()} ({error.name()})"
    )


def spelled_id(text: str) -> str | None:
    """Spell a topic's id as Kafka's tools do; librdkafka uses the other base64 alphabet."""
    return None if text == _NO_TOPIC_ID else text.replace("+", "-").replace("/", "_")


class Polled(KafkaMessage, Protocol):
    """A record, or an event in its place."""

    def error(self) -> KafkaError | None:
        """The event's error; None for a record."""
        ...

    def topic(self) -> str:
        """The Kafka topic."""
        ...

    def partition(self) -> int:
        """The partition's number."""
        ...

    def leader_epoch(self) -> int | None:
        """The epoch in which the record was written."""
        ...


def anchor_of(record: Polled) -> Anchor:
    """Identify a record."""
    sha256 = digest(record.timestamp()[1], record.key(), record.value())
    return Anchor(record.offset(), record.leader_epoch(), sha256)


def _check_epoch(record: Polled, end: int, epoch_max: int | None) -> None:
    """Raise OffsetsWentBackError if a record was written after its range was planned."""
    if epoch_max is not None and (epoch := record.leader_epoch() or 0) > epoch_max:
        why = f"has records of the later leader epoch {epoch} before offset {end}"
        raise replaced(TopicPartition(record.topic(), record.partition()), why)


def _ranges(wanted: Iterable[OffsetRange]) -> dict[Key, range]:
    return {(each.topic, each.partition): range(each.start, each.end) for each in wanted}


class KafkaClient:
    """A consumer that joins no group, and reads metadata, watermarks and offset ranges."""

    def __init__(self, configuration: Iterable[tuple[str, str]]) -> None:
        given = dict(configuration)
        clash = sorted(set(given) & FIXED_SETTINGS)
        if clash:
            raise OptionError(
                f"option kafka.{clash[0]} is set by the source and cannot be overridden"
            )
        self._last_error = "no error reported"
        self._is_login_refused = False
        """Whether the last error came from a TLS handshake or a login."""
        settings = {"client.id": "orderwire-source", **given, "error_cb": self._record_error}
        try:
            self._reader = KafkaReader(settings, is_strict=True)
        except (KafkaException, ValueError, TypeError) as error:
            raise OptionError(f"the Kafka client rejected its options: {error}") from None
        self._consumer = self._reader.consumer
        self._servers = given.get("bootstrap.servers", "")
        self._given = given
        self._admin: AdminClient | None = None
        self.record_bytes: dict[TopicPartition, int] = {}
        """The size of the record that `last_records` has found in each partition."""

    def _admin_client(self) -> AdminClient:
        if self._admin is None:  # an idle client is false, because its length is 0
            self._admin = AdminClient({**_ADMIN, **self._given})
        self._admin.poll(0)  # or its error events would accumulate
        return self._admin

    def topic_ids(self, topics: Iterable[str]) -> dict[str, str]:
        """Return the ids of the topics that exist and have one."""
        left = list(topics)
        found = {}
        deadline = time.monotonic() + REQUEST_SECONDS_MAX
        while left:
            admin = self._admin_client()
            request = TopicCollection(left)
            left = []
            futures = admin.describe_topics(request, request_timeout=REQUEST_SECONDS_MAX)
            await_responses(admin, futures.values())
            for topic, future in futures.items():
                try:
                    found[topic] = spelled_id(str(future.result().topic_id))
                except KafkaException as error:
                    failure = metadata_error(topic, self._servers, error.args[0])
                    if isinstance(failure, UnknownTopicError):
                        continue
                    self._admin = None  # a new client finds the brokers without a backoff
                    if isinstance(failure, TopicAccessError) or time.monotonic() >= deadline:
                        raise failure from None
                    left.append(topic)  # a broker has failed, or a leader is being elected
            if left:
                time.sleep(MOVED_PAUSE_SECONDS)
        return {topic: spelled for topic, spelled in found.items() if spelled}

    def compacted(self, topics: Iterable[str]) -> dict[str, bool]:
        """Return whether each topic is compacted. Topics with unreadable settings are left out."""
        return {
            topic: "compact" in settings["cleanup.policy"]
            for topic, settings in self.topic_settings(topics).items()
            if "cleanup.policy" in settings
        }

    def topic_settings(self, topics: Iterable[str]) -> dict[str, dict[str, str]]:
        """Return the settings of each topic for which they can be read."""
        if not (wanted := [ConfigResource(ResourceType.TOPIC, topic) for topic in topics]):
            return {}
        admin = self._admin_client()
        futures = admin.describe_configs(wanted, request_timeout=REQUEST_SECONDS_MAX)
        await_responses(admin, futures.values())
        found = {}
        for resource, future in futures.items():
            with contextlib.suppress(KafkaException):
                entries = future.result().values()
                found[resource.name] = {it.name: it.value for it in entries if it.value is not None}
        return found

    def last_records(self, wanted: list[OffsetRange]) -> Anchors:
        """Identify the last record of each range that has one."""
        records = self.last_polled(wanted)
        self.record_bytes |= {where: len(record) for where, record in records.items()}
        return {where: anchor_of(record) for where, record in records.items()}

    def last_polled(self, wanted: list[OffsetRange]) -> dict[TopicPartition, Polled]:
        """Return the last record of each range that has one, reading all ranges at once."""
        limits = ReadLimits()
        ranges = _ranges(wanted)
        last: dict[Key, Polled] = {}

        def on_error(event: Any) -> None:
            if event.error().code() in _RANGE_ENDS:
                scan.finish(key_of(event))
            else:
                self._on_read_error(event, wanted[0].topic)

        with self._reader.scan(ranges, stalled_s=limits.stuck_ms / 1000, on_error=on_error) as scan:
            try:
                while scan.positions:
                    scan.poll(wait_s=POLL_SECONDS_MAX)
                    last |= scan.latest
            except TimeoutError:
                first = next(each for each in wanted if each.where in scan.positions)
                raise stuck(first, first.start, limits, f"last error: {self._last_error}") from None
        return {TopicPartition(*key): record for key, record in last.items()}

    def lost_offsets(self, read: Sequence[OffsetRange]) -> list[OffsetRange]:
        """Return the parts of these ranges that the brokers have lost to corruption."""
        return lost_ranges(self.offsets_for_times, read)

    def topics(self) -> list[str]:
        """Return the names of all topics except the broker's internal ones."""
        return sorted(self._all_topics().keys() - _INTERNAL_TOPICS)

    def denials(self, topics: Collection[str]) -> dict[str, TopicAccessError]:
        """Return an error for each topic that the ACLs hide from `topics`, even if it is absent."""
        if not topics:
            return {}
        try:
            hidden = hidden_topics(self._admin_client(), topics, REQUEST_SECONDS_MAX)
        except KafkaException as error:
            self._admin = None
            raise self._unreachable("metadata", error) from None
        return {topic: access_error(topic, self._servers) for topic in sorted(hidden)}

    def _all_topics(self) -> dict[str, Any]:
        try:
            return dict(list_topics(self._consumer, REQUEST_SECONDS_MAX).topics)
        except KafkaException as error:
            raise self._unreachable("metadata", error) from None

    def partitions(self, topics: Sequence[str]) -> list[TopicPartition]:
        """Return the partitions of the topics that exist. Other errors raise PipelineError."""
        listed = self._all_topics() if len(topics) > _SINGLE_REQUESTS_MAX else {}
        found: list[TopicPartition] = []
        for topic in topics:
            about = listed.get(topic)
            numbers = about.partitions if about and about.error is None else self._numbers(topic)
            found += [TopicPartition(topic, number) for number in numbers]
        return sorted(found)

    def _numbers(self, topic: str) -> list[int]:
        deadline = time.monotonic() + REQUEST_SECONDS_MAX
        while True:
            try:
                metadata = list_topics(self._consumer, REQUEST_SECONDS_MAX, topic)
            except KafkaException as error:
                raise self._unreachable("metadata", error) from None
            about = metadata.topics.get(topic)
            if about is None or about.error is None:
                return [] if about is None else list(about.partitions)
            failure = metadata_error(topic, self._servers, about.error)
            if isinstance(failure, UnknownTopicError):
                return []
            if about.error.code() not in _MOVED or time.monotonic() >= deadline:
                raise failure
            time.sleep(MOVED_PAUSE_SECONDS)

    def bounds(self, partitions: Iterable[TopicPartition]) -> Bounds:
        """Return the watermarks of these partitions, which are requested together."""
        names = list(partitions)
        if not names:
            return {}
        low = self.offsets_for_times(dict.fromkeys(names, _EARLIEST))
        high = self.offsets_for_times(dict.fromkeys(names, _LATEST))
        marks = {p: Watermarks(low.get(p, -1), high.get(p, -1)) for p in names}
        return {p: each for p, each in marks.items() if min(each) >= 0}

    def read(self, wanted: OffsetRange, limits: ReadLimits) -> Iterator[Sequence[KafkaMessage]]:
        """Yield the records of the range, until the position has reached its end."""
        where, position, end = wanted.where, wanted.start, wanted.end
        waiting: list[KafkaMessage] = []
        waiting_bytes = 0
        rejected = False

        def on_error(event: Any) -> None:
            nonlocal rejected
            error = event.error()
            if error.code() == _CORRUPT:
                raise CorruptLogError(
                    f"{where.topic}/{where.partition} is corrupt at offset "
                    f"{max(position, event.offset())}. Restore the broker from a backup, or accept "
                    "the loss with `orderwire log repair`"
                )
            if error.code() not in _REJECTED:
                self._on_read_error(event, where.topic)
            # librdkafka has no code of its own for a truncation found by leader epoch.
            elif "truncation" in error.str() and limits.fail_on_data_loss:
                raise replaced(where, f"was truncated while it was read ({error.str()})")
            else:
                rejected = True

        progress = looked = time.monotonic()
        with self._reader.scan(_ranges([wanted]), waits=True, on_error=on_error) as scan:
            while position < end:
                room = min(limits.chunk_messages - len(waiting), end - position)
                if records := scan.poll(room, min(POLL_SECONDS_MAX, limits.stuck_ms / 1000)):
                    _check_epoch(records[-1], end, limits.epoch_max)
                    waiting += records
                    waiting_bytes += sum(map(len, records))
                before, position = position, scan.positions.get(where, end)
                if waiting and (
                    len(waiting) >= limits.chunk_messages
                    or waiting_bytes >= limits.chunk_bytes
                    or position >= end
                ):
                    yield waiting
                    waiting = []
                    waiting_bytes = 0
                now = time.monotonic()
                if position > before:
                    progress = looked = now
                elif now - progress > limits.stuck_ms / 1000:
                    raise stuck(wanted, position, limits, f"last error: {self._last_error}")
                elif rejected or now - looked > LOOK_SECONDS:
                    looked = now
                    found = self._check_stalled_range(wanted, position, limits)
                    if found > position:
                        progress = time.monotonic()
                    elif limits.outage_s:
                        progress += time.monotonic() - now
                    if found > position or rejected:
                        position = found
                        rejected = False
                        scan.seek(where, position)
            if waiting:
                yield waiting

    def read_many(
        self,
        wanted: Sequence[OffsetRange],
        limits: ReadLimits | None = None,
        epochs: Epochs | None = None,
    ) -> Generator[Sequence[Polled], None, None]:
        """Like `read`, for ranges of different partitions, which share their requests.

        Each partition's records are in order. After an error or a timeout, `read` takes over the
        unfinished ranges and finds the cause.
        """
        limits = limits or ReadLimits()
        epochs = epochs or {}
        ranges = _ranges(wanted)
        with (
            self._reader.scan(ranges, waits=True, stalled_s=_TOGETHER_SECONDS) as scan,
            contextlib.suppress(KafkaException, TimeoutError),
        ):
            while scan.positions:
                records = scan.poll(limits.chunk_messages, POLL_SECONDS_MAX)
                for key, record in scan.latest.items():
                    _check_epoch(record, ranges[key].stop, epochs.get(TopicPartition(*key)))
                if records:
                    yield records
        for key, position in scan.positions.items():
            own_limits = replace(limits, epoch_max=epochs.get(TopicPartition(*key)))
            rest = self.read(OffsetRange(*key, position, ranges[key].stop), own_limits)
            yield from cast("Iterator[Sequence[Polled]]", rest)

    def _on_read_error(self, event: Polled, topic: str) -> None:
        """Raise an error that no retry overcomes, and note any other."""
        error = event.error()
        assert error is not None
        if error.code() == _UNPACKING:
            raise DecompressionError(describe_failure(event))
        if error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
            raise access_error(event.topic() or topic, self._servers)
        self._record_error(error)

    def close(self) -> None:
        """Close the connections."""
        self._reader.close()
        self._admin = None

    def _check_stalled_range(self, wanted: OffsetRange, position: int, limits: ReadLimits) -> int:
        """Check a stalled range against the watermarks, and return the position to resume from."""
        try:
            request = partial(self._watermarks, wanted.where)
            marks = despite_outages(request, limits.outage_s, has_connected=True)
        except PipelineError:
            if limits.outage_s:
                raise
            return position  # a timeout is not a loss
        if marks is None:
            if limits.fail_on_data_loss or not limits.outage_s:
                return position  # the metadata may be incomplete
            marks = Watermarks(low=0, high=0)
        resumed = position
        if position < marks.low:
            if limits.fail_on_data_loss:
                raise lost_below(wanted, position, marks.low)
            resumed = min(marks.low, wanted.end)
        elif marks.high < wanted.end:
            if limits.fail_on_data_loss:
                raise ends_below(wanted, position, marks.high)
            if position >= marks.high:
                resumed = wanted.end
        if resumed > position:
            _LOG.warning("skipped %s", OffsetLoss(*wanted.where, position, resumed))
        return resumed

    def _watermarks(self, where: TopicPartition) -> Watermarks | None:
        """Return a partition's watermarks; None if it does not exist.

        Raises BrokerUnavailableError.
        """
        if where not in self.partitions([where.topic]):
            return None
        return answered_bounds(self, [where])[where]

    def offsets_for_times(self, times_ms: Offsets) -> Offsets:
        """Return each partition's first offset at or after its time, or -1 if there is none.

        Retries after a leader change, and omits partitions whose leader does not respond. The first
        attempts are short, because librdkafka keeps asking a leader that has stopped.
        """
        until = time.monotonic() + REQUEST_SECONDS_MAX
        patience_s = min(LOOK_SECONDS, REQUEST_SECONDS_MAX)
        while True:
            requested = [ClientPartition(*partition, at) for partition, at in times_ms.items()]
            try:
                found = self._consumer.offsets_for_times(requested, timeout=patience_s)
                failed = {TopicPartition(p.topic, p.partition): p.error for p in found if p.error}
                if time.monotonic() >= until or not self._is_retriable(failed):
                    break
            except KafkaException as error:
                failed = dict.fromkeys(times_ms, error.args[0])
                if time.monotonic() >= until or not self._is_retriable(failed):
                    raise self._unreachable("watermarks", error) from None
            with contextlib.suppress(KafkaException):
                self._consumer.list_topics(timeout=patience_s)
            time.sleep(MOVED_PAUSE_SECONDS)
            patience_s = min(2 * patience_s, max(MOVED_PAUSE_SECONDS, until - time.monotonic()))
        return {TopicPartition(p.topic, p.partition): p.offset for p in found if p.error is None}

    def _is_retriable(self, failed: Mapping[TopicPartition, KafkaError]) -> bool:
        """Return whether a retry may overcome these errors.

        It may if a leader has changed or is silent, or if the client does not know a new partition
        that is listed.
        """
        if any(error.code() in _MOVED or error.name() in _SILENT for error in failed.values()):
            return True
        unknown = {p for p, why in failed.items() if why.code() == KafkaError._UNKNOWN_PARTITION}
        return not unknown.isdisjoint(self.partitions(sorted({p.topic for p in unknown})))

    def _unreachable(self, what: str, error: KafkaException) -> PipelineError:
        self._consumer.poll(0.0)  # lets error_cb report any pending errors
        is_refused = self._is_login_refused or error.args[0].code() in _REFUSED_LOGIN
        kind = BrokerLoginError if is_refused else BrokerUnavailableError
        return kind(
            f"{self._servers} returned no {what}: {error.args[0]}; last error: {self._last_error}"
        )

    def _record_error(self, error: KafkaError) -> None:
        if error.code() == KafkaError.GROUP_AUTHORIZATION_FAILED:  # it never uses its group
            return
        if error.code() == KafkaError._ALL_BROKERS_DOWN:  # it follows, and would hide, its cause
            return
        self._last_error = str(error)
        self._is_login_refused = error.code() in _REFUSED_LOGIN


class _Cached:
    __slots__ = ("busy", "client", "key", "used")

    def __init__(self, key: tuple[object, ...], client: KafkaClient) -> None:
        self.key = key
        """The id of the process that created the client, and its configuration."""
        self.client = client
        self.busy = True
        self.used = time.monotonic()
        """When it was created, or last given back."""


class ClientCache:
    """Clients of this process by configuration, each lent to one reader at a time."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._kept: list[_Cached] = []
        self._sweeper: threading.Timer | None = None
        """Set while there are idle clients to close later."""

    def borrow(self, configuration: tuple[tuple[str, str], ...]) -> KafkaClient:
        """Borrow an idle client with this configuration, or create one."""
        key = (os.getpid(), configuration)
        with self._lock:
            for cached in self._kept:
                if cached.key == key and not cached.busy:
                    cached.busy = True
                    return cached.client
        client = KafkaClient(configuration)
        with self._lock:
            self._kept.append(_Cached(key, client))
        return client

    def give_back(self, client: KafkaClient, idle_ms: int) -> None:
        """Return a client to the cache for up to `idle_ms` milliseconds; 0 closes it now."""
        now = time.monotonic()
        with self._lock:
            for cached in self._kept:
                if cached.client is client:
                    cached.busy = False
                    cached.used = now
        self.sweep(idle_ms)

    def sweep(self, idle_ms: int) -> None:
        """Close expired and surplus idle clients, and schedule another sweep if any remain."""
        now = time.monotonic()
        mine = os.getpid()
        with self._lock:
            # A forked child inherits clients without their threads. Drop them without closing.
            self._kept = [c for c in self._kept if c.key[0] == mine]
            idle = sorted((c for c in self._kept if not c.busy), key=lambda c: c.used)
            old = [c for c in idle if (now - c.used) * 1000 >= idle_ms]
            extra = max(0, len(idle) - len(old) - CLIENTS_MAX)
            closing = old + [c for c in idle if c not in old][:extra]
            self._kept = [c for c in self._kept if c not in closing]
            if self._sweeper is not None:
                self._sweeper.cancel()
                self._sweeper = None
            if len(idle) > len(closing):
                self._sweeper = threading.Timer(idle_ms / 1000, self.sweep, [idle_ms])
                self._sweeper.daemon = True
                self._sweeper.start()
        for cached in closing:
            cached.client.close()

    def __len__(self) -> int:
        return len(self._kept)


CLIENTS = ClientCache()
