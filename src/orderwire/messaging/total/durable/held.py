"""The delivered samples that a member holds until the log is known to have them."""

import logging
import time
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from orderwire.base import Instant
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.durable.reports import LoggedUpTo, StreamInfo
from orderwire.messaging.total.payload import WriteEntry
from orderwire.messaging.total.seats import Seat
from orderwire.records.records import Cause
from orderwire.records.samples import Envelope

_LOG = logging.getLogger(__name__)

HELD_BYTES_MAX = 256 << 20
"""Four times a writer's own buffer, which usually limits the held samples first."""
_SAMPLE_BYTES = 512
_CAUSE_BYTES = 128


class HeldMessage(NamedTuple):
    """Consecutive samples of a stream."""

    sequences: range
    envelopes: Sequence[Envelope]
    number: int
    stamp: Instant
    causes: tuple[Cause, ...]
    size: int


@dataclass(eq=False)
class HeldStream:
    """A member's knowledge of a stream."""

    info: StreamInfo
    writer: Seat
    is_own: bool
    connection: int
    """The incarnation of the writer's participant, if it was connected at first."""
    messages: deque[HeldMessage] = field(default_factory=deque)
    """They have gaps where this member has received only headers."""
    logged: int = 0
    """The sequence number up to which the log is known to have its samples."""
    offsets: dict[int, int] = field(default_factory=dict)
    """See `LoggedUpTo`."""
    progress_at: float = 0.0
    """The monotonic time, in seconds, at which `logged` grew or `messages` ceased to be empty."""
    is_orphan: bool = False
    """Whether its writer no longer appends it."""
    is_refused: bool = False
    """Whether that is because the writer's append has failed."""
    retry_at: float = 0.0
    """No takeover starts before this time."""
    stops_at_gap: int = 0
    """Counts the takeovers that ended before the last held sample."""
    refusals: int = 0
    refusal: str = ""
    """Why this member's last takeover was refused."""

    @property
    def kafka_topic(self) -> str:
        """The Kafka topic of the stream's records."""
        return self.info.kafka_topic


class HeldStreams:
    """The streams of the view's members, and those of former members that are not yet logged."""

    def __init__(self) -> None:
        self.streams: dict[int, HeldStream] = {}
        self.active: dict[HeldStream, None] = {}
        """Those that have messages."""
        self.size = 0
        """The size of all held messages, in bytes."""
        self._has_warned = False

    def describe(self, info: StreamInfo, writer: Seat, connection: int, *, is_own: bool) -> None:
        """Hold this stream's samples from now on."""
        self.streams.setdefault(info.id, HeldStream(info, writer, is_own, connection))

    def add(
        self,
        stream: HeldStream,
        first: int,
        entry: WriteEntry,
        number: int,
        causes: tuple[Cause, ...],
    ) -> None:
        """Hold a delivered message whose first sample has this sequence number."""
        envelopes = entry.envelopes
        sequences = range(first, first + len(envelopes))
        if sequences[-1] <= stream.logged:
            return
        size = sum([each.size + _SAMPLE_BYTES for each in envelopes]) + _CAUSE_BYTES * len(causes)
        is_in_buffer = stream.is_own and not stream.info.is_spooled
        if self.size + size > HELD_BYTES_MAX and not is_in_buffer:
            self._warn_full(stream)
            return
        if not stream.messages:
            self.active[stream] = None
            stream.progress_at = time.monotonic()
        stream.messages.append(HeldMessage(sequences, envelopes, number, entry.stamp, causes, size))
        self.size += size

    def _warn_full(self, stream: HeldStream) -> None:
        if not self._has_warned:
            self._has_warned = True
            _LOG.warning(
                "%d MiB of delivered samples wait for the log, so this member keeps no copy of "
                "further ones, such as those of %r; they may be lost if their writers die",
                *(self.size >> 20, stream.info.topic),
            )

    def advance(self, progress: LoggedUpTo) -> None:
        """Release the samples that the log has."""
        if (stream := self.streams.get(progress.stream)) is None:
            return
        if progress.is_refused:
            stream.is_orphan = stream.is_refused = True
        if progress.logged > stream.logged:
            stream.logged = progress.logged
            stream.progress_at = time.monotonic()
            stream.offsets.update(progress.offsets)
            self.release(stream, progress.logged)

    def release(self, stream: HeldStream, last: float) -> None:
        """Free the messages up to this sample."""
        messages = stream.messages
        while messages and messages[0].sequences[-1] <= last:
            self.size -= messages.popleft().size
        if not messages:
            self.active.pop(stream, None)
        self._has_warned &= self.size > 0

    def keep_writers(self, members: Collection[Member]) -> None:
        """Mark the streams of all other members as orphans."""
        for stream in self.streams.values():
            stream.is_orphan |= stream.writer.member not in members

    def forget_finished(self) -> None:
        """Remove the orphans without messages. No sample may be waiting for its causes."""
        self.streams = {
            key: each for key, each in self.streams.items() if each.messages or not each.is_orphan
        }
