"""The format of status records, version 1.

A *run* is one participant, from its first persistent writer until it closes. Its status consists of
a `RunHeartbeat` and of `Page`s, which are sent when they change. Every record is cumulative, and
replaces the one with the same key, so compaction loses nothing. Times are record times.

A value is the version byte followed by a MessagePack array. Readers ignore further trailing items.
"""

import struct
from typing import Annotated, Literal, TypeAlias

import msgspec

from orderwire.base.parsing import UNREADABLE

VERSION = b"\x01"
PAGES_MAX = 0xFFFF
ENDED_STREAMS_MAX = 4_096
"""A run lists this many of its failed streams and finished windows, and forgets older ones."""
OVERWRITTEN = "overwritten"
"""Reason of a `Drop`: a window was requested too late."""
TRIGGER_STORM = "trigger_storm"
"""Reason of a `Drop`: a window's trigger was refused."""
STARTUP = "startup"
"""Reason of a `Drop`: a starting publisher sent the samples before it had matched the bridge."""
DISCONNECTED = "disconnected"
"""Reason of a `Drop`: a bridge was not connected to its source."""
AWAY = "away"
"""Like `DISCONNECTED`, but the bridge trusts its source to keep the messages."""
SERVER_QUEUE = "server_queue"
"""Reason of a `Drop`: an MQTT server has dropped queued messages."""
SESSION_LOST = "session_lost"
"""Reason of a `Drop`: an MQTT server has dropped the whole session."""
QUEUED = "queued"
"""Reason of a `Drop`: messages were stored, but had waited in an MQTT server's queue."""
QUEUED_IN_STOP = "queued_in_stop"
"""Like `QUEUED`, for messages that may have waited since the previous run."""
MAYBE_REPEATED = "maybe_repeated"
"""Reason of a `Drop`: messages were stored that may have been stored before."""
MARKED = QUEUED, QUEUED_IN_STOP, MAYBE_REPEATED
"""The reasons that are no loss. They have no count."""
FORGOTTEN_WRITERS = ""
"""Writer of a `WriterPresence`: it spans the periods of all unlisted writers."""

_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_Signed = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
_Name = Annotated[str, msgspec.Meta(max_length=1_024)]
_KEY = struct.Struct(">QH")

RunState: TypeAlias = Literal["running", "stopped", "killed"]
"""`killed` is set by the next process with the run's spool."""


class RunIdentity(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The participant of a run, and what it records. Page 0 has it."""

    participant: _Name
    """The `source` in the headers of its records."""
    kind: _Name = ""
    """The kind of bridge, such as `ros2` or `mqtt`. Empty for an application."""
    patterns: tuple[_Name, ...] = ()
    """The topics that a bridge records, with its prefix."""
    kafka_topic: _Name = ""
    """A bridge's shared Kafka topic, if it has one."""
    spool: _Count = 0
    """A hash of the spool's path; 0 without a spool."""


class LatchedUpload(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Locates a latched writer's samples from a ring, which may be uploaded days late."""

    writer: _Name
    """A DDS writer's GUID. Empty for retained MQTT messages."""
    offsets: tuple[tuple[_Count, _Count], ...] = ()
    """Partitions and offsets. The last acknowledged sample is at one of them, or soon after it."""


class StreamStatus(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The progress of one stream."""

    id: _Count
    topic: _Name
    """As in its records' headers: a topic or a shared name."""
    kafka_topic: _Name
    last: _Count
    """The samples from 1 to this one are announced. The log may have later ones."""
    acknowledged: _Count
    """Each sample up to this one was acknowledged by the log, or is in a `Drop`."""
    held: _Count
    """The run can still upload the samples after `acknowledged`, up to this one."""
    first_ns: _Signed
    """No sample is older. For an inherited stream, no unacknowledged sample is."""
    last_ns: _Signed
    """No announced sample is newer."""
    inherited: bool = False
    """Whether an earlier run wrote it and left it in the spool."""
    is_window: bool = False
    """Whether it uploads a topic's kept samples from `first_ns` to `last_ns`."""
    latched: LatchedUpload | None = None


class Drop(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Samples that were dropped for one reason during an interval.

    Without a `stream`, they never had a stream number, so only this entry counts them. With one,
    they are holes in that stream, and this entry only gives the reason.
    """

    topic: _Name
    """A topic or a pattern. Empty if any topic of the run may be affected."""
    reason: _Name
    start_ns: _Signed
    end_ns: _Signed
    count: _Count | None
    """`None` if it is unknown, as while a bridge is disconnected from its source."""
    before: _Count = 0
    """The run's earlier drops with this topic, reason and stream."""
    stream: _Count = 0
    first: _Count = 0
    last: _Count = 0
    """The holes lie between these sequence numbers, inclusive."""
    ongoing: bool = False
    """If so, it lasts until the run's last heartbeat instead of `end_ns`."""
    is_lower_bound: bool = False
    """Whether more than `count` may be missing."""

    @property
    def is_startup(self) -> bool:
        """Whether this is a startup drop, which is listed but is no loss.

        A hole in a stream is a loss for any reason.
        """
        return self.reason == STARTUP and not self.stream


class BacklogStatus(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The samples that wait for the log, in the spool or in memory."""

    samples: _Count = 0
    size_bytes: _Count = 0
    oldest_ns: _Signed | None = None


class Continuity(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a bridge knows about the times before and after a run. The defaults claim nothing."""

    previous: _Count = 0
    """The run that had its spool before."""
    missed_nothing: bool = False
    """Whether no message was lost between that run and this one.

    A DDS source has shown that. For MQTT, it counts only with the assumption `TRUSTED_SESSION`.
    """
    since_boot_ms: _Count | None = None
    """If the machine has booted since that run, its uptime when this one began."""
    at_shutdown: bool | None = None
    """Whether the run stopped because the machine was shutting down, if the system could say."""
    renamed_from: tuple[_Count, ...] = ()
    """The last run under each former name of the source."""
    rejoined: bool = False
    """No longer set or used. It keeps its position, because older records have it."""
    missed_nothing_since_boot: bool = False
    """Whether its publishers have shown that they sent nothing before it could receive."""


class KeptInterval(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Samples of one topic that were written to a bridge's ring, and were never requested."""

    topic: _Name
    start_ns: _Signed
    end_ns: _Signed
    is_overwritten: bool = False
    """If so, the interval also spans any windows and kept intervals between such samples."""


class WindowStatus(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The progress of a trigger or a request. Its losses are `Drop`s."""

    id: _Count
    start_ns: _Signed
    end_ns: _Signed
    is_trigger: bool
    is_open: bool
    """Whether its end lies ahead, so that it may get more samples."""
    has_match: bool
    """Whether one of its topics was being kept at that time."""
    samples: _Count
    """Those that no earlier window had requested."""
    waiting: _Count
    """The samples of all uploads that overlap it, which the log has not acknowledged."""
    waiting_bytes: _Count


class RingStatus(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The ring of a bridge with `--keep`. Page 0 has it."""

    patterns: tuple[_Name, ...]
    """The kept topics, with the prefix."""
    size_bytes: _Count
    bytes_max: _Count
    listed_from_ns: _Signed | None = None
    """From this time on, the run lists all unrequested samples. Release 0.7.0 states no time."""


class WriterPresence(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A period in which a latched DDS writer gave its last samples to each new subscriber."""

    writer: _Name
    """Its GUID, or `FORGOTTEN_WRITERS`."""
    depth: _Count
    """How many of its last samples a window may need."""
    since_ns: _Signed
    until_ns: _Signed | None = None
    """`None` while it is present."""

    def shifted(self, by_ns: int) -> "WriterPresence":
        """Return the period on a clock that is ahead by this much."""
        until_ns = None if self.until_ns is None else self.until_ns + by_ns
        return WriterPresence(self.writer, self.depth, self.since_ns + by_ns, until_ns)


class Page(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Some of a run's streams, drops, kept intervals, windows or latched writers."""

    run: _Count
    serial: _Count
    """That of the heartbeat with which it last changed."""
    number: Annotated[int, msgspec.Meta(ge=0, lt=PAGES_MAX)]
    streams: tuple[StreamStatus, ...] = ()
    drops: tuple[Drop, ...] = ()
    identity: RunIdentity | None = None
    ring: RingStatus | None = None
    kept: tuple[KeptInterval, ...] = ()
    windows: tuple[WindowStatus, ...] = ()
    assumptions: tuple[_Name, ...] = ()
    """Names from the module `assumptions`. Page 0 has them."""
    writers: tuple[WriterPresence, ...] = ()


class RunHeartbeat(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=0):
    """States that a run has recorded since its start, except as its pages report."""

    run: _Count
    """A random id."""
    serial: _Count
    """Grows with each heartbeat of the run."""
    state: RunState
    started_ns: _Signed
    time_ns: _Signed
    page_serials: _Count
    """The sum over all pages. It shows whether a reader has the matching version of each."""
    unstored_ms: _Count = 0
    """Samples from this long before `time_ns` may be neither announced nor reported as dropped."""
    interval_ms: _Count = 10_000
    """The next heartbeat is due within this time."""
    written: _Count = 0
    """All samples that the run's writers have accepted."""
    backlog: BacklogStatus = BacklogStatus()
    clock_offset_ms: _Signed | None = None
    """Record time minus the brokers' time, once it has been measured."""
    source: _Name = ""
    """Only in the common topic. Otherwise the Kafka topic names the source."""
    certificate_expiry_ms: _Signed | None = None
    """When the first of its certificates and revocation lists expires, in Unix time."""
    continuity: Continuity = Continuity()


StatusRecord: TypeAlias = RunHeartbeat | Page

_encode = msgspec.msgpack.Encoder().encode
_decoder: msgspec.msgpack.Decoder[StatusRecord] = msgspec.msgpack.Decoder(StatusRecord)


def status_key(record: StatusRecord) -> bytes:
    """Return the record's Kafka key."""
    return _KEY.pack(record.run, record.number if isinstance(record, Page) else PAGES_MAX)


def encode_status(record: StatusRecord) -> bytes:
    """Return the record's Kafka value."""
    return VERSION + _encode(record)


def decode_status(value: bytes | None) -> StatusRecord | None:
    """Return the record, or `None` if it is malformed or has an unknown version."""
    if not value or not value.startswith(VERSION):
        return None
    try:
        return _decoder.decode(value[1:])
    except UNREADABLE:
        return None
