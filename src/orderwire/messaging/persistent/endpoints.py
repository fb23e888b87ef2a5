"""Creates and closes the persistent writers and readers of one participant."""

import asyncio
import contextlib
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any

from orderwire.base import NS_PER_MS, NS_PER_US, LocalProtocolError
from orderwire.base.names import overlap
from orderwire.base.patterns import Pattern
from orderwire.messaging.persistent.by_name import ByName
from orderwire.messaging.persistent.reader import PersistentReader
from orderwire.messaging.persistent.spool_writer import SpoolWriter
from orderwire.messaging.persistent.tail import Tail
from orderwire.messaging.persistent.writer import PersistentWriter
from orderwire.messaging.reader import Overflow
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.topic_domain import TopicDomain
from orderwire.messaging.topics import Topic
from orderwire.messaging.total.group_domain import GroupDomain
from orderwire.messaging.transient.history import TransientHistory
from orderwire.messaging.transient.keeper import HistoryKeeper
from orderwire.messaging.transient.transfers import Transfers
from orderwire.records.durability import Durability, Persistent, Position, SpoolSettings, Start
from orderwire.records.entries import MergeLimits
from orderwire.records.journal import ReaderJournal
from orderwire.records.merge import Merge
from orderwire.records.names import kafka_name, parse_shared, shared_name
from orderwire.records.records import Cause
from orderwire.records.schemas import Schema
from orderwire.records.tokens import decode_token, is_token
from orderwire.records.total_merge import TotalMerge
from orderwire.spool.failures import Failure
from orderwire.spool.status.reporter import StatusReporter
from orderwire.spool.status.run import BridgeRole, RunStatus
from orderwire.spool.stream import Stream
from orderwire.spool.timeline import Timeline
from orderwire.spool.upload.appender import Appender
from orderwire.spool.upload.brokers import Brokers
from orderwire.spool.wall_time import WallTime

if TYPE_CHECKING:
    from orderwire.spool.appender import SpoolAppender

CLOSE_LINGERS = 5
"""Closing waits this many times `linger_s` for the log, which may have to create a topic."""
CLOSE_MIN_S = 2.0


def reads_log(
    subject: Topic | str,
    start: Start | None,
    durability: Durability | None,
    overflow: Overflow | None,
) -> bool:
    """Return whether a reader with these arguments is persistent. Raises `LocalProtocolError`."""
    if isinstance(subject, Topic):
        if durability is not None:
            return False  # refused by `wants_history`
        durability = subject.durability
    if not isinstance(durability, Persistent):
        if start is None:
            return False
        if durability is not None:
            raise LocalProtocolError(
                f"start={start!r} needs a log: use durability=Persistent(), not {durability!r}"
            )
    elif durability.kafka_topic and not isinstance(subject, Topic):
        raise LocalProtocolError("kafka_topic= has no effect on a pattern; read a Topic instead")
    is_named = start in (None, "earliest", "latest")
    if not (is_named or isinstance(start, datetime | Position) or is_token(start)):
        raise LocalProtocolError(
            f"start={start!r} must be 'earliest', 'latest', a datetime or Position('name'), or "
            "the string from sample.token"
        )
    if overflow is not None:
        raise LocalProtocolError(
            "overflow= has no effect on a persistent reader, which refills its queue from the log"
        )
    return True


class PersistentEndpoints:
    """Owns a participant's Kafka clients, which it creates on first use."""

    def __init__(self, name: str, brokers: Brokers, run: str | None) -> None:
        self.brokers = brokers
        self._name = name
        self._run = run
        self._appender: Appender | None = None
        self.spool: SpoolAppender | None = None
        """The same appender, if it has a spool."""
        self.role: BridgeRole | None = None
        """Set before the participant is opened, if it is a recording bridge."""
        self.stores_first = False
        """Whether a `Recorder` opens and closes this, so that it outlasts the participant."""
        self._carried_over: dict[int, TransientHistory] = {}
        """By stream id, the histories that the stream's next writer continues."""
        self._status: StatusReporter | None = None
        self._continued: set[str] = set()
        """The ordering domains whose past includes the samples found in the spool."""
        self._streams: dict[tuple[str, str, Persistent, Schema | None], Stream] = {}
        self._wall: WallTime
        self._keepers: dict[int, HistoryKeeper] = {}
        self._own: set[int] = set()
        """The ids of this participant's streams, which readers with `own=False` ignore."""
        self._reading: set[asyncio.Task[None]] = set()

    def use_wall_time(self, wall: WallTime) -> None:
        """Set the source of record times, before a spool or an endpoint is opened."""
        self._wall = wall
        wall.on_group_step = self._group_stepped

    def _group_stepped(self) -> None:
        for stream in self._streams.values():
            stream.timeline.group_stepped(stream.written + 1, self._wall.group_origin_ns)

    def renumber(self, process: int) -> None:
        """Put another member id into later records."""
        for stream in self._streams.values():
            stream.header.process = process

    def _require_brokers(self, subject: str) -> None:
        if self.brokers.servers is None:
            raise LocalProtocolError(
                f"{subject} needs a log: pass Participant(brokers='host:port'), or the address= "
                "that `orderwire up` prints"
            )
        self.brokers.require_encryption(self.brokers.servers, subject)

    async def open_spool(self, settings: SpoolSettings, live_count: Callable[[], int]) -> None:
        """Take over a spool, before any writer is created. Raises OSError."""
        from orderwire.spool.appender import SpoolAppender  # loads SQLite

        self._require_brokers(f"the spool {settings.directory}")
        run = RunStatus(self._name, self.role, settings.directory, self._wall)
        spool = SpoolAppender(self.brokers, self._wall, settings, live_count, run, self.role)
        self._appender = self.spool = spool
        self._status = StatusReporter(run, self.brokers, spool)
        await spool.start()
        await self._status.use_spool(spool.disk)

    def start_status(self, subject: str) -> RunStatus:
        """Log status records from now on. `subject` names what needs the log."""
        self._require_brokers(subject)
        if self._status is None:
            self._appender = Appender(self.brokers, self._wall)
            run = RunStatus(self._name, self.role, spool=None, wall=self._wall)
            self._status = StatusReporter(run, self.brokers, self._appender)
        self._status.start()
        return self._status.run

    async def stop_status(self) -> None:
        """Log that this participant writes nothing more."""
        if self._status is not None:
            await self._status.stop()

    def problems(self) -> list[str]:
        """Return why samples do not reach the log or the spool, or a bridge's status the log."""
        refusal = self._status.refusal if self._status and self.role else ""
        return [*self._upload_problems(), *filter(None, [refusal])]

    def _upload_problems(self) -> list[str]:
        if self.spool is not None:
            return list(self.spool.status().problems)
        if (appender := self._appender) is not None and appender.buffer.samples:
            return [appender.backlog] if appender.buffer.full or self.brokers.failing else []
        return []

    def writer(
        self,
        domain: TopicDomain,
        topic: Topic,
        process: int,
        transfers: Transfers,
        permit: Callable[[str], None] = lambda name: None,
    ) -> PersistentWriter:
        """Create a writer. `process` is the participant's id. `permit` checks a topic's name."""
        next_stream = partial(self._stream_of, domain, topic, process, transfers)
        stream, keeper_of = next_stream()
        by_name = ByName(domain, topic, stream, permit) if stream.topic != topic.name else None
        if self.spool is None:
            assert self._appender is not None
            writer = PersistentWriter(domain, topic, self._appender, stream, keeper_of, by_name)
        else:
            if domain.key not in self._continued:  # new samples follow all spooled ones
                self._continued.add(domain.key)
                for cause in self.spool.inherited():
                    domain.past.add(*cause)
            writer = SpoolWriter(domain, topic, self.spool, stream, keeper_of, by_name)
        writer.next_stream = next_stream
        if self.stores_first:
            writer.store_first()
        return writer

    def log_schema(
        self, durability: Persistent, key: str, schema: Schema
    ) -> "asyncio.Task[Failure | None]":
        """See `Appender.log_schema`. `start_status` must have been called."""
        assert self._appender is not None
        return self._appender.log_schema(durability, key, schema)

    def carry_over(self, writer: PersistentWriter) -> None:
        """Keep the last values of a writer that is about to close, for its stream's next one."""
        keeper = writer._keeper
        keeper.is_carried_over = True
        self._carried_over[keeper.history.id] = keeper.history

    def _stream_of(
        self, domain: TopicDomain, topic: Topic, process: int, transfers: Transfers
    ) -> tuple[Stream, Callable[[Outlet], HistoryKeeper]]:
        """Return a topic's stream, opened if need be, and a function that returns its keeper."""
        assert isinstance(topic.durability, Persistent)
        status = self.start_status(f"persistent topic {topic.name!r}")
        assert self._appender is not None
        name = topic.name
        if "*" in name:
            schema_name = None if topic.schema is None else topic.schema.name
            name = shared_name(name, topic.durability.kafka_topic or "", schema_name)
        key = domain.key, topic.name, topic.durability, topic.schema
        stream = self._streams.get(key)
        if (
            stream is not None
            and isinstance(domain, GroupDomain)
            and stream.id not in domain.own_streams
        ):
            self._keepers.pop(stream.id, None)
            if not stream.written:
                self._own.discard(stream.id)
            stream = None  # it has ended with a membership
        if stream is None or stream.failure:
            buffer = self._appender.buffer if self.spool is None else self.spool.incoming
            stream = Stream(name, topic.durability, self._name, topic.schema, buffer)
            if self._run is not None:
                stream.header.run = f"{self._run}/{topic.order.label}"
            stream.header.process = process
            stream.timeline = Timeline.begin(self._wall)
            # A spool lets a member of a group without voters write while the log is away.
            stream.needs_authorisation = isinstance(domain, GroupDomain) and (
                self.spool is None or bool(domain.order.voters)
            )
            self._streams[key] = stream
            self._own.add(stream.id)
            self._appender.open(stream)
            if self.spool is None:  # a spool lists its streams itself
                status.streams.add(stream, None, status.now_ns())
            if self._run is not None:
                traced = stream if self.spool is None else self.spool.backlog_of(stream)
                domain.streams.append(traced.progress)
        depth = topic.durability.history_depth
        history = TransientHistory(
            stream.id, topic.name, depth, persistent=True, first=stream.written + 1
        )
        history = self._carried_over.pop(stream.id, history)

        def keeper_of(outlet: Outlet) -> HistoryKeeper:
            if outlet.writers == 1:
                self._keepers[history.id] = HistoryKeeper(domain, outlet, history, transfers)
            return self._keepers[history.id]

        if isinstance(domain, GroupDomain):
            domain.add_stream(stream, self._appender)
        return stream, keeper_of

    def reader(
        self,
        subject: Topic | str,
        start: Start | None,
        requested: Durability | None,
        domain: TopicDomain,
        pattern: Pattern,
        **options: Any,
    ) -> PersistentReader:
        """Create a reader. `options` are those of `Reader`."""
        self._require_brokers(f"persistent topic {pattern.text!r}")
        durability = requested if isinstance(requested, Persistent) else Persistent()
        only = None
        if isinstance(subject, Topic):
            assert isinstance(subject.durability, Persistent)
            durability = subject.durability
            only = subject.name, durability.kafka_topic or kafka_name(subject.name)
        replays = start not in (None, "latest")
        correction_ns = self._wall.correction_ns()
        now = domain.clock.now() + correction_ns
        since = None if replays else now
        if isinstance(start, datetime):
            age = start.astimezone(UTC) - datetime.fromtimestamp(0, UTC)
            since = age // timedelta(microseconds=1) * NS_PER_US
        token = decode_token(str(start), pattern.text) if is_token(start) else None
        if token is not None:
            since = token.since
            replays = token.replays
        matching = domain.matching
        ignored: set[int] = set() if options["own"] else self._own

        @lru_cache(4_096)
        def matches(topic: str) -> bool:
            if (shared := parse_shared(topic)) is not None:
                return overlap(pattern.text, shared[0])
            return pattern.matches(topic) and matching.table.may_read(matching.me, topic)

        def reads(cause: Cause) -> bool:
            return matches(cause.topic) and cause.stream not in ignored and tail.finds(cause.topic)

        limits = MergeLimits(cause_timeout_ns=durability.cause_timeout_ms * NS_PER_MS)
        merge = (TotalMerge if domain.tells_changes else Merge)(
            reads, limits, since=since, replays=replays, now=now, correction_ns=correction_ns
        )
        group = start.name if isinstance(start, Position) else None
        if token is not None:
            merge.restore_token(token)
        journal = ReaderJournal(merge, pattern.text, since)
        tail = Tail(self.brokers, merge, matches, only, since, group, journal, token)
        if isinstance(merge, TotalMerge) and isinstance(domain, GroupDomain):
            merge.group = domain.log_id
            merge.is_exclusive = bool(domain.order.voters)
            merge.is_pending = domain.is_pending
            merge.on_forget = tail.sightings.forget
        tail.finds_shared = not durability.kafka_topic
        options["overflow"] = Overflow.HOLD  # the merge enforces the queue's limits
        reader = PersistentReader(domain, pattern, merge, tail, ignored, **options)
        self._reading.add(reader.running)
        reader.running.add_done_callback(self._reading.discard)
        return reader

    async def flush(self, timeout_s: float | None) -> None:
        """Wait until the log has acknowledged everything written so far."""
        if self._appender is not None:
            await self._appender.flush_all(timeout_s)

    async def flush_stored(self, timeout_s: float | None) -> None:
        """Wait until the spool's disk or the log has everything written so far."""
        if self.spool is None:
            await self.flush(timeout_s)
        else:
            await self.spool.store(self.spool.incoming.active, timeout_s)

    async def close(self, linger_s: float) -> None:
        """Release all clients, after the readers were closed. Raises `PersistenceError`."""
        wait_s = max(CLOSE_LINGERS * linger_s, CLOSE_MIN_S)
        async with contextlib.AsyncExitStack() as last:  # in reverse, even after an error
            last.push_async_callback(self._await_readers)
            if self.spool is not None:
                last.push_async_callback(self.spool.release)
            last.push_async_callback(self.stop_status)
            if self._appender is not None:
                await self._appender.close(wait_s)

    async def _await_readers(self) -> None:
        if self._reading:
            for task in (await asyncio.wait(self._reading, timeout=CLOSE_MIN_S))[1]:
                task.cancel()
