"""The messages with which members coordinate their log.

A report is one envelope on `HANDOVER_TOPIC`.
"""

import time
from collections.abc import Callable
from typing import Annotated, Self

import msgspec

from orderwire.base import Instant, LocalProtocolError, RemoteProtocolError, parsed
from orderwire.messaging.total.payload import WriteEntry, encode_handover
from orderwire.records.durability import Persistent
from orderwire.records.names import kafka_name
from orderwire.records.records import Cause
from orderwire.records.samples import Envelope
from orderwire.records.schemas import Schema
from orderwire.spool.stream import Stream

_VERSION_1 = b"R1"
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class StreamInfo(msgspec.Struct, frozen=True, array_like=True):
    """What another member needs to build a stream's records. It precedes the first sample."""

    id: _Count
    topic: str
    durability: Persistent
    run: str
    schema: Schema | None
    inline_schema_header: bytes
    """Unused. It keeps its position, because the stored state of voters has it."""
    is_spooled: bool

    @classmethod
    def of(cls, stream: Stream, *, is_spooled: bool) -> Self:
        """Describe an own stream."""
        run = stream.header.run
        return cls(stream.id, stream.topic, stream.durability, run, stream.schema, b"", is_spooled)

    @property
    def kafka_topic(self) -> str:
        """The Kafka topic of the stream's records."""
        return self.durability.kafka_topic or kafka_name(self.topic)


class LoggedUpTo(msgspec.Struct, frozen=True, array_like=True):
    """The log has a stream's samples up to `logged`."""

    stream: _Count
    logged: _Count
    offsets: dict[_Count, _Count] = {}
    """By partition, an offset that no later sample precedes."""
    is_refused: bool = False
    """Whether the writer cannot append the rest."""


class DurableReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """A member's message about the log, with any combination of these announcements."""

    streams: tuple[StreamInfo, ...] = ()
    progress: tuple[LoggedUpTo, ...] = ()
    claims: tuple[int, ...] | None = None
    """All streams that the sender offers to take over."""
    past: tuple[Cause, ...] | None = None
    """The samples from before the group's founding, promised with `SENDS_PAST`."""
    unordered: tuple[Cause, ...] = ()
    """To a new member: the samples delivered before it joined that are not in the handover."""
    missed: tuple[Cause, ...] = ()
    """Samples from before the group's founding of which its founders did not know."""
    serial: int = 0
    """Set by `ReportChannel`."""


_decoder = msgspec.msgpack.Decoder(DurableReport)


def encode_report(report: DurableReport, stamp: int = 0) -> bytes:
    """Encode a report as a message."""
    envelope = Envelope(msgspec.msgpack.encode(report), meta=_VERSION_1)
    return encode_handover(envelope, Instant(stamp))


def decode_report(entry: WriteEntry) -> DurableReport | None:
    """Return the report in a handover message, if any. Raises RemoteProtocolError."""
    if not entry.envelopes or entry.envelopes[0].meta != _VERSION_1:
        return None
    try:
        report: DurableReport = parsed(_decoder.decode, entry.envelopes[0].data, "log report")
    except LocalProtocolError as error:
        raise RemoteProtocolError(f"invalid log report: {error}") from None
    return report


class ReportChannel:
    """Sends reports to all members. Their return shows that the group works."""

    def __init__(self, write: Callable[[DurableReport], bool]) -> None:
        """Send through `write`, which returns False while this participant is not a member."""
        self._write = write
        self._sent = 0
        """The `DurableReport.serial` of the last report sent."""
        self._returned = 0
        """That of the last one delivered here."""
        self._waiting_since: float | None = None
        """The monotonic time from which `unconfirmed_s` counts; None while that is 0."""

    @property
    def is_idle(self) -> bool:
        """Whether all reports of this membership have returned."""
        return self._returned == self._sent

    @property
    def unconfirmed_s(self) -> float:
        """For how long this participant has been excluded, or has waited for a report's return."""
        return 0.0 if self._waiting_since is None else time.monotonic() - self._waiting_since

    def send(self, report: DurableReport) -> bool:
        """Send a report to all members; return whether that was possible."""
        if not self._write(msgspec.structs.replace(report, serial=self._sent + 1)):
            return False
        if self.is_idle:
            self._waiting_since = time.monotonic()
        self._sent += 1
        return True

    def returned(self, report: DurableReport) -> None:
        """Handle the delivery of one of this member's reports."""
        if report.serial > self._returned:
            self._returned = report.serial
            self._waiting_since = None if self.is_idle else time.monotonic()

    def reset(self, *, is_member: bool) -> None:
        """Begin or end a membership."""
        self._returned = self._sent
        self._waiting_since = None if is_member else time.monotonic()
