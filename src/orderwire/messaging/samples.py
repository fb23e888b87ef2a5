"""Samples, write results and counters."""

from collections.abc import Mapping
from typing import Any, NoReturn

import msgspec

from orderwire.base import NS_PER_MS, Instant
from orderwire.records.schemas import Schema


class Headers(dict[str, bytes]):
    """A read-only dictionary: a sample is hashable and is shared by all local readers."""

    __slots__ = ()

    def _read_only(self, *_: object, **__: object) -> NoReturn:
        raise TypeError("Sample.headers is read-only; copy it with dict(sample.headers)")

    __setitem__ = __delitem__ = __ior__ = _read_only
    clear = pop = popitem = setdefault = update = _read_only

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(frozenset(self.items()))

    def __reduce__(self) -> tuple[Any, ...]:
        return Headers, (dict(self),)


NO_HEADERS = Headers()
TOMBSTONE = b"0"
"""The `Sample.meta` of a Kafka record with a null value."""


class JournalCursor(msgspec.Struct, gc=False):
    """A sample's position in its reader's journal. A tuple would cause garbage collections."""

    page: Any
    run_index: int
    sequence: int


class Sample(msgspec.Struct, frozen=True, gc=False):
    """A received message. Times are nanoseconds since the Unix epoch."""

    topic: str
    """Topic name."""
    data: Any
    """The payload as bytes, or the result of `decode`."""
    source: str
    """Name of the member that wrote it. Several members may have the same name."""
    number: int
    """Sequence number per source and ordering domain, starting at 0."""
    stamp: Instant
    """Write timestamp in group time. `(source, stamp)` identifies the message.

    A sample read from the log has its record time, which differs after a clock correction.
    """
    arrived: Instant
    """Arrival time. With `SelectiveTotal` it equals `delivered`."""
    delivered: Instant
    """Time at which the ordering protocol released it to the reader's queue."""
    dropped_before: int = 0
    """Samples missing before this one: dropped by this reader (overflow, expiry, decode error), or
    from this source and lost, late or skipped. A message that was lost or late counts at all local
    readers of its source in the ordering domain, whatever its topic.
    """
    place: int = 0
    """Index within a message packed by `Writer.write_many`, starting at 0."""
    lifetime_ns: int | None = None
    """Per-message lifetime, or `None` if the order's lifetime applies."""
    key: bytes | None = None
    """The key it was written with, if any."""
    headers: Mapping[str, bytes] = NO_HEADERS
    """The headers it was written with; read-only."""
    replayed: bool = False
    """Whether it comes from a history instead of live delivery. Replayed samples do not expire."""
    meta: bytes | None = None
    """Internal: metadata of durability and request/reply."""
    schema: Schema | None = None
    """The schema of the writer's topic, if it has one. `schema.decode` decodes a raw payload."""
    incarnation: int = 0
    """Internal: identifies the writer's member in this ordering domain; 0 if it is unknown."""
    cursor: Any = None
    """Internal: the token, or the `JournalCursor` that yields it."""

    def _compared(self) -> tuple[Any, ...]:
        """Return the fields without `incarnation` and `cursor`, which applications cannot know."""
        return msgspec.structs.astuple(self)[:-2]

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Sample):
            return NotImplemented
        return self._compared() == other._compared()

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(self._compared())

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (*self._compared(), self.incarnation, self.token)

    @property
    def token(self) -> str | None:
        """The position after this sample, or `None` unless a persistent reader delivered it.

        Store it with a snapshot of your state. A reader of the same topic or pattern with
        `start=token` continues with the next sample, in any process. It is computed on each use.
        """
        cursor = self.cursor
        if isinstance(cursor, JournalCursor):
            return str(cursor.page.token(cursor.run_index, cursor.sequence, self.stamp))
        return cursor if isinstance(cursor, str) else None

    @property
    def tombstone(self) -> bool:
        """Whether it is a Kafka record with a null value: `data` is `b""`, or `None` if decoded."""
        return self.meta == TOMBSTONE

    @property
    def delay_ms(self) -> float:
        """Latency from write to delivery, in milliseconds."""
        return (self.delivered - self.stamp) / NS_PER_MS

    @property
    def held_ms(self) -> float:
        """Ordering delay from arrival to delivery, in milliseconds."""
        return (self.delivered - self.arrived) / NS_PER_MS


class Written(msgspec.Struct, frozen=True, gc=False):
    """The result of a write. It is not a delivery acknowledgement."""

    number: int
    """Sequence number per participant and ordering domain, starting at 0."""
    stamp: Instant
    """Write timestamp in nanoseconds since the Unix epoch."""
    members: int
    """Number of destination members, including this one if it reads the topic."""


class MemberChange(msgspec.Struct, frozen=True, gc=False):
    """A membership change in a `SelectiveTotal` group, from `Reader.events`."""

    member: str
    """The participant's name."""
    entered: bool
    """`True` if the member joined; `False` if it left or failed."""


class ReaderCounters(msgspec.Struct):
    """Sample counts of one reader."""

    delivered: int = 0
    """Released to this reader by the ordering protocol."""
    handed_over: int = 0
    """Passed to the application."""
    expired: int = 0
    """Dropped because their lifetime ended in the queue."""
    dropped: int = 0
    """Dropped because the queue was full."""
    undecodable: int = 0
    """Dropped because `decode` raised an exception."""
    abandoned: int = 0
    """Still queued when the participant was closed, or when the closed reader was freed."""
    failed: int = 0
    """Passed to a callback that raised an exception."""
    lost: int = 0
    """Persistent samples that the log lacks, and `TransientLocal` ones replaced before arriving."""
    out_of_order: int = 0
    """Persistent samples that reached the log so late that an effect was delivered first."""


class Counters(msgspec.Struct):
    """A participant's message counters, for one ordering domain or summed over all."""

    written: int = 0
    """Messages sent to at least one member."""
    unread: int = 0
    """Writes that were not sent because no reader was matched."""
    copies: int = 0
    """Messages sent, counted once per destination, including this member."""
    delivered: int = 0
    """Incoming messages released by the ordering protocol, counted once for all local readers."""
    late: int = 0
    """Incoming messages dropped because their lifetime had ended."""
    duplicate: int = 0
    """Incoming messages dropped as duplicates."""
    refused: int = 0
    """Incoming messages dropped because the ordering buffer was full, or because later messages
    could not wait for them."""
    lost: int = 0
    """Messages known to be lost, or skipped while this member was slow or unreachable."""
    malformed: int = 0
    """Invalid protocol messages received."""
    unclaimed: int = 0
    """Incoming messages delivered after their last local reader had closed."""
    unsent: int = 0
    """Messages dropped before sending, per destination: expired, or the peer was slow or left."""
    unconfirmed: int = 0
    """Messages in flight to a member that left, timed out or restarted. They may have arrived."""
    retransmitted: int = 0
    """Retransmissions, counted per destination."""
    control_bytes: int = 0
    """Bytes of ordering metadata sent, excluding topic ids and payloads."""
    payload_bytes: int = 0
    """Payload bytes written, counted once per message."""
    altered_datagrams: int = 0
    """Encrypted datagrams dropped because they failed authentication."""
    replayed_datagrams: int = 0
    """Encrypted datagrams dropped as duplicates, or as older than the replay window."""
    foreign_datagrams: int = 0
    """With credentials: datagrams dropped because they were unencrypted or had an unknown key."""


class DiscoveryCounters(msgspec.Struct, frozen=True, kw_only=True):
    """Traffic and error counters of a participant's discovery."""

    sent: int
    """Messages sent to other participants and the bootstrap server."""
    received: int
    """Messages received from other participants and the bootstrap server."""
    unsent: int
    """Messages dropped because the destination was unreachable or too slow."""
    malformed: int
    """Invalid messages, announcements and ZooKeeper entries."""
    dropped: dict[str, int]
    """Items dropped because of a limit, by kind. Anti-entropy repairs them where possible."""
    refused: dict[str, int]
    """Connections closed because of a peer's error, by reason."""
    refused_hosts: dict[str, int]
    """Connections closed because of a peer's error, by host."""
    data_strangers: int
    """Data connections and datagrams from unknown peers, including members not discovered yet."""


def add_rejected(total: Counters, rejected: Mapping[str, int]) -> None:
    """Add the datagrams that an encrypted socket dropped."""
    total.altered_datagrams += rejected.get("altered", 0)
    total.replayed_datagrams += rejected.get("replayed", 0)
    total.foreign_datagrams += rejected.get("foreign", 0)


def add_counters(total: Counters, part: Counters) -> None:
    """Add every count of one domain to the total."""
    for name in Counters.__struct_fields__:
        setattr(total, name, getattr(total, name) + getattr(part, name))
