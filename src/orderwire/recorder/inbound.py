"""Writes another system's messages to Orderwire topics.

An adapter describes each topic as an `InboundChannel`. Its messages go to a writer of its own, to
the writer of a pattern with `--kafka-topic`, or to the ring with `--keep`. A write that finds no
buffer space waits in a backlog, and later writes queue after it to keep the order. A message that
cannot be written is counted in the `Report`. `refusals` describes what happens after a failed
append.
"""

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from orderwire.base import (
    BufferFullError,
    ClosedError,
    LocalProtocolError,
    MembershipLostError,
    MessageTooLargeError,
    OrderwireError,
    PermissionDeniedError,
    PersistenceError,
    SpoolFullError,
)
from orderwire.base.names import NAME_BYTES_MAX, decode, is_name, topic_name
from orderwire.base.patterns import Pattern
from orderwire.messaging.control import TOPICS_MAX
from orderwire.messaging.persistent.writer import PREPARE_S, PersistentWriter
from orderwire.messaging.store_first import Recorder
from orderwire.messaging.transient.writer import TransientWriter
from orderwire.messaging.writer import RETRY_PAUSE_S
from orderwire.participant import Order, Participant, Topic, Writer
from orderwire.recorder.black_box import AcceptedTrigger, BlackBox
from orderwire.recorder.refusals import TopicRefusal, Write
from orderwire.recorder.report import WATCH_S, Report
from orderwire.recorder.triggers.rules import TriggerCheck
from orderwire.records.bridged import is_latched_by_publisher
from orderwire.records.durability import (
    RECORD_BYTES_DEFAULT,
    SMALL_RECORD_BYTES_MAX,
    Durability,
    Persistent,
    TransientLocal,
    Volatile,
)
from orderwire.records.names import split_key
from orderwire.records.records import PREFIX_HEADER
from orderwire.records.samples import Envelope
from orderwire.records.schemas import Schema
from orderwire.spool.earlier_streams import Place, are_stored
from orderwire.spool.failures import Failure
from orderwire.spool.ring.recorder import KeptTopic

WRITERS_MAX = TOPICS_MAX - 16
"""Beyond this, the writer that was opened first is closed."""
KAFKA_TOPICS_WARNING = 500
"""The number of persistent topics at which the bridge warns."""
LARGE_TOPICS_MAX = 64
"""Topics with large messages that get writers of their own in a shared Kafka topic."""
LATCHED_TOPICS_MAX = 128
"""The same for latched DDS topics. Further ones share a writer per type, apart from the others."""
_SMALL_BYTES_MAX = SMALL_RECORD_BYTES_MAX * 3 // 4
"""Leaves space for a record's headers."""
DRAIN_SLICE_S = 0.1
"""After writing the backlog for this long, the event loop runs its other tasks."""
DEFINITIONS_S = 2.0
"""How long a stopping bridge waits for the log to take its late definitions."""
EARLIER_WRITES_MS = 60_000
"""How far before their given time the log is searched for an earlier run's last messages."""
_HOLD_PAUSE_S = 0.02
_SHORTCUT_HEADER_BYTES_MAX = 1_024


class InboundChannel:
    """A topic as an adapter writes it. Its writer is opened on demand."""

    __slots__ = (
        "appends",
        "checks",
        "kept",
        "name",
        "oversize",
        "refusal",
        "shared",
        "topic",
        "unchecked_bytes",
        "writer",
    )

    def __init__(
        self, topic: Topic, name: str = "", shared: "InboundChannel | None" = None
    ) -> None:
        self.topic = topic
        self.name = name or topic.name
        self.shared = shared
        """The channel of a pattern, whose writer takes this topic's messages."""
        self.writer: Writer | None = None
        self.oversize: InboundChannel | None = None
        """Takes the samples that the log refuses to live readers."""
        self.unchecked_bytes = 0
        """If not 0, a larger message waits until the writer knows its Kafka topic's size limit."""
        self.appends: _Appends | None = None
        """Set while it has a persistent writer."""
        self.refusal: TopicRefusal | None = None
        """Set from a failed append until the next successful one."""
        self.kept: KeptTopic | None = None
        """If set, its messages go to the ring instead of a writer."""
        self.checks: tuple[TriggerCheck, ...] = ()
        """Decide whether a message opens a window of the black box."""


class Shortcut(msgspec.Struct, frozen=True):
    """The values that `Inbound.write` derives for each keyless message of a persistent topic."""

    name: str
    channel: InboundChannel
    """The one with the writer."""
    key: bytes | None
    headers: dict[str, bytes]


class _Extension(NamedTuple):
    """A window that has to grow, because one of its messages waits in the backlog."""

    accepted: AcceptedTrigger
    is_trigger: bool
    position: int
    """The value of `Inbound._dequeued` at which that wait ends."""


class _Appends:
    """A persistent writer, and the messages to write again if its append fails."""

    __slots__ = ("channel", "failed", "unflushed", "writer")

    def __init__(self, channel: InboundChannel, writer: Writer) -> None:
        self.channel = channel
        self.writer = writer
        self.unflushed: list[Write] = []
        self.failed = False

    def has_stored(self, count: int) -> bool:
        """Return whether the disk or the log has the first `count` messages of `unflushed`."""
        if self.failed or not isinstance(self.writer, PersistentWriter):
            return False
        return self.writer.unstored <= len(self.unflushed) - count


class Inbound:
    """Writes an adapter's messages to Orderwire, and keeps the order of all writes.

    An adapter must pause its input while `backlog` is not empty.

    Attributes:
        durability (Durability | None): As the user chose it, or `None` to follow the other system.
        complete (bool): Set once the participant has closed, if every message was passed on or
            counted as dropped before that.
    """

    def __init__(
        self,
        participant: Participant | Recorder,
        order: Order,
        durability: Durability | None,
        report: Report,
        *,
        prefix: str = "",
        patterns: Sequence[str] = (),
        black_box: BlackBox | None = None,
    ) -> None:
        """`prefix` precedes all names. With a `kafka_topic`, each pattern has one writer."""
        self.participant = participant
        self.durability = durability
        self._prefix = prefix and f"{prefix}/"
        self._black_box = black_box
        self._prefix_header = {PREFIX_HEADER: prefix.encode()}
        self.shares_log = isinstance(durability, Persistent) and bool(durability.kafka_topic)
        self._patterns = [Pattern(self._prefix + shared_pattern(each)) for each in patterns]
        self._shared: dict[tuple[str, Schema | None], InboundChannel] = {}
        """By pattern and schema, the channels whose writers serve several topics."""
        spooled = participant.spooled_patterns() if self.shares_log else set()
        self._large = {pattern.removesuffix("/**") for pattern in spooled}
        """These keep their own writers after a restart, so that their messages stay in order."""
        self._latched: set[str] = set()
        """The latched topics that have been given a writer apart from that of their pattern."""
        self._latched_shared: dict[InboundChannel, InboundChannel] = {}
        """By the channel of a pattern, the one for its latched topics without their own."""
        self._separates_large = self.shares_log and participant.spool is not None
        self.persistent = isinstance(durability, Persistent)
        self.source_waits = True
        """If false, a topic without space in the spool is dropped, so that the others continue."""
        self.backlog: deque[tuple[InboundChannel, bytes, Any, Any, bool]] = deque()
        """Writes that wait for buffer space or CPU time."""
        self.ordered_topics_max = 256
        """Persistent topics that record their causes, whose number grows with that of topics."""
        self.complete = False
        self._last_writer: Any = None
        """The persistent writer that has taken the latest message, if one has."""
        self._ordered: set[str] = set()
        """The topics that count towards `ordered_topics_max`."""
        self._order = order
        self._report = report
        self._events = report.events
        self._open: dict[InboundChannel, None] = {}
        """The channels that have a writer, in the order in which they were opened."""
        self._unflushed: dict[_Appends, None] = {}
        """An ordered set of the writers with messages whose append is not confirmed yet."""
        self._holding: dict[InboundChannel, TopicRefusal] = {}
        """The refused channels that hold messages for a retry."""
        self._closing: set[InboundChannel] = set()
        """Closed channels whose waiting messages may open a writer again."""
        self._dequeued = 0
        """The number of writes that have left `backlog` so far."""
        self._extensions: deque[_Extension] = deque()
        self._definitions: set[asyncio.Task[Failure | None]] = set()
        """The running tasks of `log_definition`."""
        self._flushed_at = 0.0
        """The `time.monotonic()` at which the last `flush` began."""
        self._log_accepts = False
        """Whether any message has been stored, so that a refusal is specific to its topic."""
        self._flushing = asyncio.Lock()
        if isinstance(participant, Recorder):
            participant.on_move = partial(self._move_writers, participant)

    def full_name(self, name: str) -> str:
        """Return a topic's name with the prefix."""
        full = self._prefix + name
        if self._prefix and not is_name(full):
            return topic_name(self._prefix + decode(name))
        return full

    def channel(
        self, name: str, durability: Durability, schema: Schema | None = None
    ) -> InboundChannel:
        """Return a new channel for a topic.

        `durability` is the other system's; the user's choice overrides it.
        """
        channel = self._new_channel(self.full_name(name), durability, schema)
        if self._black_box is not None:
            channel.kept = self._black_box.kept_topic(channel.name, channel.topic)
            channel.checks = self._black_box.checks(channel.name, schema)
        return channel

    def live_channel(self, logged: InboundChannel, depth: int) -> InboundChannel:
        """Return a channel that has last values of a persistent topic only for live readers."""
        return InboundChannel(
            replace(logged.topic, name=logged.name, durability=TransientLocal(depth))
        )

    def _new_channel(
        self, name: str, durability: Durability, schema: Schema | None
    ) -> InboundChannel:
        if not self.shares_log:
            return self._describe(name, durability, schema)
        for pattern in self._patterns:
            if pattern.matches(name):
                text = pattern.text
                break
        else:  # shortened, or queued for an earlier pattern
            text = f"{self._prefix}**"
        shared = self._shared_channel(text, durability, schema)
        return InboundChannel(shared.topic, name, shared)

    def _shared_channel(
        self, text: str, durability: Durability, schema: Schema | None
    ) -> InboundChannel:
        if (shared := self._shared.get((text, schema))) is None:
            shared = self._shared[text, schema] = self._describe(text, durability, schema)
        return shared

    def _large_channel(self, name: str, shared: InboundChannel) -> InboundChannel:
        """Return the channel of a topic with large messages.

        A writer's samples are uploaded in order, so they would delay the pattern's other topics.
        """
        if name not in self._large:
            if not self._can_separate(name, shared):
                return shared
            if len(self._large) >= LARGE_TOPICS_MAX + len(self._patterns):
                self._report.warn(
                    f"over {LARGE_TOPICS_MAX} topics have large messages, which delay small ones "
                    "of the same pattern on a slow uplink; give them an --in pattern of their own"
                )
                return shared
            self._large.add(name)
        return self._own_channel(name, shared)

    def _latched_channel(
        self, name: str, shared: InboundChannel, *, is_large: bool
    ) -> InboundChannel:
        """Return the channel for a latched topic in a shared Kafka topic.

        It has few messages, so that status records show where the latched ones are.
        """
        if name in self._latched:
            return self._own_channel(name, shared)
        if len(self._latched) < LATCHED_TOPICS_MAX and self._can_separate(name, shared):
            self._latched.add(name)
            self._large.discard(name)
            return self._own_channel(name, shared)
        if is_large and (own := self._large_channel(name, shared)) is not shared:
            return own
        if not self._separates_large:
            return shared
        if shared not in self._latched_shared:
            durability = shared.topic.durability
            assert isinstance(durability, Persistent)
            # Equal topics share a stream. This setting differs, and concerns only readers.
            distinct = replace(durability, cause_timeout_ms=durability.cause_timeout_ms + 1)
            self._latched_shared[shared] = InboundChannel(
                replace(shared.topic, durability=distinct)
            )
        return self._latched_shared[shared]

    def _can_separate(self, name: str, shared: InboundChannel) -> bool:
        durability = shared.topic.durability
        assert isinstance(durability, Persistent)
        fits = len(f"{name}/** in {durability.kafka_topic}".encode()) <= NAME_BYTES_MAX
        return self._separates_large and fits

    def _own_channel(self, name: str, shared: InboundChannel) -> InboundChannel:
        return self._shared_channel(f"{name}/**", shared.topic.durability, shared.topic.schema)

    def _describe(self, name: str, durability: Durability, schema: Schema | None) -> InboundChannel:
        if self.durability is not None and type(self.durability) is not type(durability):
            durability = self.durability
        if isinstance(durability, Persistent) and name not in self._ordered:
            if len(self._ordered) < self.ordered_topics_max:
                self._ordered.add(name)
            else:
                durability = replace(durability, record_causes=False)
        return InboundChannel(Topic(name, self._order, durability=durability, schema=schema))

    def write(
        self,
        channel: InboundChannel,
        data: bytes,
        key: bytes | None = None,
        headers: dict[str, bytes] | None = None,
        keep: bool = True,
        *,
        defer: bool = False,
    ) -> None:
        """Write a message, or queue it. Without `keep`, it replaces no `TransientLocal` value.

        With `defer`, it is always queued. A message that Orderwire or the log refuses is counted as
        dropped. Raises `MembershipLostError`.
        """
        self._last_writer = None
        if self._prefix:
            headers = (headers or {}) | self._prefix_header
        if self._closing:
            self._closing.discard(channel)
        if channel.checks and channel.kept is None:
            self._watch(channel, data, headers)
        if channel.shared is not None:
            name = channel.name.encode()
            shared = channel.shared
            is_latched = is_latched_by_publisher(key, headers)
            key = name if key is None else b"%s %s" % (name, key)
            if channel.kept is None:
                is_large = len(data) > _SMALL_BYTES_MAX or channel.name in self._large
                if is_latched or channel.name in self._latched:
                    channel = self._latched_channel(channel.name, shared, is_large=is_large)
                else:
                    channel = self._large_channel(channel.name, shared) if is_large else shared
        if defer or self.backlog or not self._write(channel, data, key, headers, keep):
            self.backlog.append((channel, data, key, headers, keep))
            if channel.kept and self._black_box and (accepted := self._black_box.open_trigger()):
                self._extend_later(accepted, is_trigger=False)
        if channel.checks and channel.kept is not None:  # only now, so that its window has it
            self._watch(channel, data, headers)

    def repeat(
        self, channel: InboundChannel, data: bytes, key: bytes, headers: dict[str, bytes]
    ) -> None:
        """Deliver a message again, to a channel that is not logged. It fires no trigger."""
        if self._prefix:
            headers = headers | self._prefix_header
        if self.backlog or not self._write(channel, data, key, headers, keep=True, again=True):
            self.backlog.append((channel, data, key, headers, True))

    def log_definition(self, identity: str, schema: Schema) -> asyncio.Task[Failure | None]:
        """Log a definition that earlier messages await. The task returns any refusal."""
        assert isinstance(self.durability, Persistent)
        task = self.participant._persistent.log_schema(self.durability, identity, schema)
        self._definitions.add(task)
        task.add_done_callback(self._definitions.discard)
        return task

    def evaluate_waiting(self, identity: str, schema: Schema) -> None:
        """Apply the triggers' conditions to the messages that have awaited this definition."""
        if self._black_box is not None:
            self._black_box.evaluate_waiting(identity, schema)

    def _watch(
        self, channel: InboundChannel, data: bytes, headers: dict[str, bytes] | None
    ) -> None:
        assert self._black_box is not None
        for accepted in self._black_box.watch(channel.checks, data, headers or {}):
            if self.backlog:
                self._extend_later(accepted, is_trigger=True)

    def _extend_later(self, accepted: AcceptedTrigger, *, is_trigger: bool) -> None:
        position = self._dequeued + len(self.backlog)
        self._extensions.append(_Extension(accepted, is_trigger, position))

    def shortcut(self, channel: InboundChannel, headers: dict[str, bytes]) -> Shortcut | None:
        """Prepare `write_directly` for a topic's messages with these headers, if it is possible."""
        if not self.persistent or sum(map(len, headers.values())) > _SHORTCUT_HEADER_BYTES_MAX:
            return None
        if channel.kept is not None or channel.checks:
            return None
        if self._prefix:
            headers = headers | self._prefix_header if headers else self._prefix_header
        key = None if channel.shared is None else channel.name.encode()
        return Shortcut(channel.name, channel.shared or channel, key, headers)

    def write_directly(
        self, shortcut: Shortcut, data: bytes, own_headers: dict[str, bytes] | None = None
    ) -> bool:
        """Do the common case of `write`. Return False if the message needs `write` instead.

        `own_headers` must be valid and short. Those of the shortcut are added to that dictionary.
        """
        name = shortcut.name
        channel = shortcut.channel
        appends: Any = channel.appends
        if appends is None or channel.refusal or self.backlog:
            return False
        if len(data) > _SMALL_BYTES_MAX or name in self._large or name in self._latched:
            return False
        key = shortcut.key
        headers = shortcut.headers
        if own_headers is not None:
            own_headers |= headers
            headers = own_headers
        try:
            appends.writer.write_checked(data, key, headers)
        except OrderwireError:
            return False
        self._events["in", "forwarded"] += 1
        appends.unflushed.append((data, key, headers))
        self._unflushed[appends] = None
        self._last_writer = appends.writer
        return True

    def last_place(self) -> Place | None:
        """Return the place in the log of the message that was just written, if it has one yet."""
        if self._last_writer is None:
            return None
        stream = self._last_writer._stream
        return stream.kafka_topic, stream.id, stream.written

    async def are_stored(self, places: list[Place], written_ms: int) -> dict[Place, bool]:
        """Look up an earlier run's last messages. Those whose fate is unknown are left out."""
        endpoints = self.participant._persistent
        spooled = endpoints.spool.inherited_ends() if endpoints.spool else {}
        return await are_stored(places, spooled, endpoints.brokers, written_ms - EARLIER_WRITES_MS)

    def mark_backlog(self, headers: dict[str, bytes]) -> None:
        """Add headers to the messages that are waiting to be written."""
        for _ in range(len(self.backlog)):
            channel, data, key, own, keep = self.backlog.popleft()
            self.backlog.append((channel, data, key, (own or {}) | headers, keep))

    def _write(
        self,
        channel: InboundChannel,
        data: bytes,
        key: Any,
        headers: Any,
        keep: bool,
        again: bool = False,
    ) -> bool:
        """Write a message now, or count it as dropped. Return False if it has to wait.

        `again`: it was held, and has been counted.
        """
        if channel.kept is not None and self._black_box is not None:
            return self._black_box.keep(channel.kept, Envelope(data, key, headers))
        refusal = None if again else channel.refusal
        if refusal and (channel in self._holding or time.monotonic() < refusal.retry_at):
            return self._write_refused(channel, refusal, (data, key, headers))
        try:
            writer = channel.writer or self._open_writer(channel)
            if 0 < channel.unchecked_bytes < len(data):
                return False
            if keep or not isinstance(writer, TransientWriter):
                writer.write(data, key=key, headers=headers)
            else:
                writer.write_unkept(data, key, headers)
        except SpoolFullError:
            if self.source_waits:
                return False
            text = f"dropping messages of {channel.topic.name!r} while the spool is full"
            self._lose(channel, key, "spool_full", text)
        except BufferFullError:
            return False
        except PersistenceError as error:
            assert channel.appends is not None
            self._fail(channel.appends, error)
            return not again and self._write(channel, data, key, headers, keep)
        except PermissionDeniedError as error:
            self._lose(channel, key, "denied", f"dropping messages: {error}")
        except MessageTooLargeError as error:
            return self._too_large(error, channel, (data, key, headers), again)
        except LocalProtocolError as error:
            # If no topic has a writer, an option is wrong.
            if isinstance(error, MembershipLostError | ClosedError) or not self._open:
                raise
            text = f"dropping messages of {channel.topic.name!r}: {error}"
            self._lose(channel, key, "invalid", text)
        else:
            self._events["in", "forwarded"] += not again
            if (appends := channel.appends) is not None:
                appends.unflushed.append((data, key, headers))
                self._unflushed[appends] = None
                self._last_writer = appends.writer
        return True

    def _lose(self, channel: InboundChannel, key: bytes | None, reason: str, text: str) -> None:
        """Count a message as dropped. In a shared Kafka topic, its key has its name."""
        name = split_key(key)[0] if self.shares_log else channel.name
        may_have_waited = self.backlog or self._holding
        since_s = self._report.recording.stored_s if may_have_waited else None
        self._report.lose(name, reason, text, since_s=since_s)

    def _too_large(
        self, error: LocalProtocolError, channel: InboundChannel, write: Write, again: bool
    ) -> bool:
        if not self._report.dropped["in", "too_large"]:
            self._report.warn(str(error))
        fate = "are not logged" if self.persistent else "are dropped"
        text = f"oversized messages of {channel.topic.name!r} {fate}"
        if isinstance(channel.topic.durability, Persistent):
            return self._write_unlogged(channel, write, "too_large", text, again)
        self._lose(channel, write[1], "too_large", text)
        return True

    def _write_refused(self, channel: InboundChannel, refusal: TopicRefusal, write: Write) -> bool:
        if channel in self._holding and refusal.hold(write):
            self._events["in", "forwarded"] += 1
            return True
        return self._write_unlogged(channel, write, "not_logged", _not_logged(channel), again=False)

    def _write_unlogged(
        self, channel: InboundChannel, write: Write, reason: str, text: str, again: bool
    ) -> bool:
        """Deliver a persistent topic's message only live, and count it as dropped, once."""
        if self.shares_log:  # a writer of a pattern must be persistent
            self._lose(channel, write[1], reason, text)
            return True
        if channel.oversize is None:
            channel.oversize = InboundChannel(replace(channel.topic, durability=Volatile()))
        before = self._report.dropped.total()
        if not self._write(channel.oversize, *write, keep=True, again=again):
            return False
        if self._report.dropped.total() == before:
            self._lose(channel, write[1], reason, text)
        return True

    def _open_writer(self, channel: InboundChannel) -> Writer:
        if len(self._open) >= WRITERS_MAX:
            self._report.warn(
                f"over {WRITERS_MAX} topics: closing the oldest writers, which discards their last "
                "values; divide the topics among several bridges"
            )
            self._close_writer(next(iter(self._open)))
        channel.writer = self.participant.writer(channel.topic)
        if isinstance(channel.topic.durability, Persistent):
            channel.unchecked_bytes = RECORD_BYTES_DEFAULT // 2
            channel.appends = _Appends(channel, channel.writer)
            if len(self._open) + 1 >= KAFKA_TOPICS_WARNING and not self.shares_log:
                self._report.warn(
                    f"--in has matched {KAFKA_TOPICS_WARNING} topics, and each becomes a Kafka "
                    "topic; creating thousands delays the bridge by minutes and takes many files "
                    "on the brokers. Give --kafka-topic NAME to put them into one"
                )
        self._open[channel] = None
        return channel.writer

    def _move_writers(self, recorder: Recorder) -> None:
        """Replace all writers, because live delivery has begun or ended."""
        for channel in list(self._open):
            if channel.appends is not None and isinstance(channel.writer, PersistentWriter):
                try:
                    channel.writer.check_appends()
                except PersistenceError as error:  # a new writer would hide it
                    self._fail(channel.appends, error)
        writers = recorder.reopen([each.writer for each in self._open if each.writer is not None])
        for channel, writer in zip(self._open, writers, strict=True):
            channel.writer = writer
            if channel.appends is not None:
                channel.appends.writer = writer

    def close(self, channel: InboundChannel) -> None:
        """Release a channel's resources, and discard its last values. A write opens it again.

        Its messages so far are still written and flushed.
        """
        self._close_writer(channel)
        if channel.kept is not None and self._black_box is not None:
            self._black_box.close_topic(channel.kept)
        elif channel.shared is None:
            self._closing.add(channel)

    def close_latched(self, channel: InboundChannel) -> None:
        """Like `close`, for the writer that a latched topic has in a shared Kafka topic."""
        if own := self._shared.get((f"{channel.name}/**", channel.topic.schema)):
            self.close(own)

    def _finish_closing(self) -> None:
        in_use = {channel for channel, *_ in self.backlog}
        in_use.update(self._holding, (each.channel for each in self._unflushed))
        for channel in self._closing - in_use:
            self._close_writer(channel)
            if channel.oversize is not None:
                self._close_writer(channel.oversize)
        self._closing &= in_use

    def _close_writer(self, channel: InboundChannel) -> None:
        if channel.writer is not None:
            channel.writer.close()
            channel.writer = channel.appends = None
            del self._open[channel]

    def clear(self, channel: InboundChannel) -> None:
        """Discard the last values of a `TransientLocal` topic."""
        if isinstance(channel.topic.durability, TransientLocal):
            self._close_writer(channel)

    async def drain(self) -> None:
        """Wait until the backlog has been written."""
        while self.backlog:
            await self._drain_present()

    async def _drain_present(self) -> None:
        """Write the backlog's present messages. An adapter may keep adding others."""
        end = self._dequeued + len(self.backlog)
        yield_at = time.monotonic() + DRAIN_SLICE_S
        reader = "" if isinstance(self.participant, Recorder) else "a slow reader, "
        what = f"incoming messages wait for {reader}the log or the CPU"
        with self._report.waiting(what, receives=not self.source_waits):
            while self._dequeued < end:
                if self._write(*self.backlog[0]):
                    self._dequeue()
                    if time.monotonic() > yield_at:
                        await asyncio.sleep(0)
                        yield_at = time.monotonic() + DRAIN_SLICE_S
                    continue
                channel, *_ = self.backlog[0]
                await asyncio.sleep(RETRY_PAUSE_S)
                if (writer := channel.writer) is None:
                    continue
                if channel.unchecked_bytes and channel.appends is not None:
                    await self._confirm(channel.appends)
                    channel.unchecked_bytes = 0
                else:
                    with contextlib.suppress(ClosedError):  # after a failed append, or a move
                        await writer.drain()

    def _dequeue(self) -> None:
        """Remove the backlog's first message, and extend the windows that have waited for it."""
        self.backlog.popleft()
        self._dequeued += 1
        while self._extensions and self._extensions[0].position <= self._dequeued:
            assert self._black_box is not None
            accepted, is_trigger, _ = self._extensions.popleft()
            self._black_box.extend_window(accepted, is_trigger=is_trigger)

    async def flush(self) -> None:
        """Wait until all messages so far are written and, if persistent, stored or dropped."""
        async with self._flushing:
            self._flushed_at = time.monotonic()
            await self._drain_present()
            with self._report.waiting("messages wait for the log", receives=True):
                await self._flush_appends()
                while self._holding:
                    await self._retry()
                    await self._drain_present()
                    await self._flush_appends()
            if self._black_box is not None:
                with self._report.waiting("kept messages wait for the disk", receives=True):
                    await self._black_box.ring.flush()
            self._report.recording.stored_s = self._flushed_at
            if self._definitions and self._report.recording.ended_s is not None:
                await asyncio.wait(self._definitions, timeout=DEFINITIONS_S)
            if self._closing:
                self._finish_closing()

    async def _flush_appends(self) -> None:
        """Wait until the written messages may be acknowledged, or their append has failed."""
        # Waiting for messages that arrive meanwhile would cost the spool a sync per writer.
        for appends, count in [(each, len(each.unflushed)) for each in self._unflushed]:
            if appends.has_stored(count) or await self._confirm(appends):
                self._log_accepts = True
                if appends.channel not in self._holding:
                    appends.channel.refusal = None
                del appends.unflushed[:count]
                if not appends.unflushed:
                    del self._unflushed[appends]

    async def _confirm(self, appends: _Appends) -> bool:
        """Wait until a writer's messages are stored; return False if its append has failed."""
        try:
            await _logged(appends.writer)
        except PersistenceError as error:
            self._fail(appends, error)
        return not appends.failed

    def _fail(self, appends: _Appends, error: PersistenceError) -> None:
        """Close a failed writer, and hold the messages that the log has not acknowledged."""
        if appends.failed:
            return
        appends.failed = True
        channel = appends.channel
        self._unflushed.pop(appends, None)
        if channel.writer is appends.writer:
            self._close_writer(channel)
        missing = error.unacknowledged - len(appends.unflushed)
        text = _not_logged(channel)
        since_s = self._report.recording.stored_s
        self._report.lose(channel.name, "not_logged", text, max(0, missing), since_s)
        self._holding[channel] = channel.refusal = channel.refusal or TopicRefusal()
        channel.refusal.fail(error, appends.unflushed[max(0, -missing) :])
        appends.unflushed.clear()

    async def _retry(self) -> None:
        """Drop the held messages that delay others, and write those that are due again."""
        due = []
        for channel, refusal in list(self._holding.items()):
            if refusal.delays_others(self._log_accepts):
                for _, key, _ in refusal.held:
                    self._lose(channel, key, "not_logged", _not_logged(channel))
                refusal.drop()
                del self._holding[channel]
            elif time.monotonic() >= refusal.retry_at:
                if channel.writer is None:
                    self._open_writer(channel)
                assert channel.appends is not None
                due.append((channel.appends, refusal))
        # A writer that knows its size limit refuses only the oversized messages.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PREPARE_S):
                for appends, _ in due:
                    await self._confirm(appends)
        for appends, refusal in due:
            channel = appends.channel
            held = refusal.held
            channel.unchecked_bytes = 0
            while held and not appends.failed:
                if self._write(channel, *held[0], keep=True, again=True):
                    held.popleft()
                else:
                    await asyncio.sleep(_HOLD_PAUSE_S)
            if not appends.failed:
                del self._holding[channel]
        await asyncio.sleep(_HOLD_PAUSE_S)

    async def keep_flushing(self) -> None:
        """Retry failed appends and report stalls, also if the adapter never flushes."""
        spool = self.participant.spool
        interval_s = max(WATCH_S, 2 * spool.sync_ms / 1_000) if spool else WATCH_S
        while True:
            await asyncio.sleep(interval_s)
            if spool is None or time.monotonic() >= self._flushed_at + interval_s:
                await self.flush()

    def drop_pending(self) -> None:
        """Count `pending` as dropped, when the bridge stops or joins again."""
        text = "messages were still waiting to be written"
        if self.source_waits:  # it may deliver them again, so the status leaves their time unknown
            self._report.drop("in", "stopped", text, self.pending)
            return
        for channel, _, key, _, _ in self.backlog:
            self._lose(channel, key, "stopped", text)
        for channel, refusal in self._holding.items():
            for _, key, _ in refusal.held:
                self._lose(channel, key, "stopped", text)

    @property
    def pending(self) -> int:
        """Messages that no writer has: the backlog, and those held after a failed append."""
        return len(self.backlog) + sum(len(each.held) for each in self._holding.values())

    @property
    def unstored(self) -> int:
        """`pending`, and the messages that neither the disk nor the log has confirmed."""
        kept = self._black_box.ring.unstored if self._black_box else 0
        return self.pending + kept + sum(len(each.unflushed) for each in list(self._unflushed))

    @property
    def topics(self) -> int:
        """Number of open writers."""
        return len(self._open)


def shared_pattern(pattern: str) -> str:
    """Return the pattern of the writer that logs an `--in` pattern in a shared Kafka topic."""
    return pattern if "*" in pattern else f"{pattern}/**"


def _not_logged(channel: InboundChannel) -> str:
    return f"dropping messages of {channel.topic.name!r} while the log refuses that topic"


async def _logged(writer: Writer) -> None:
    """Wait for the spool's disk or the log. A live reader must not delay a persistent topic."""
    await (writer.flush_stored() if isinstance(writer, PersistentWriter) else writer.flush())
