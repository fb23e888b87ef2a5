"""A sample that waits for the log. It must be in no reference cycle: see `_compiled.WITHOUT_GC`."""

from typing import Any, Protocol

from orderwire.base import Instant
from orderwire.records.records import Cause
from orderwire.records.samples import FIXED, TAG, Envelope, Kept

_pack = FIXED.pack


class NumberedSample(Protocol):
    """What a spool needs of a sample. It is a `Kept`, or a `SampleRecord` that has an envelope."""

    sequence: int
    envelope: Envelope
    number: int
    stamp: Instant
    place: int
    rank: int


class SampleRecord:
    """A written sample. Its `Kept` form and its metadata are built only on demand."""

    data: bytes
    key: bytes | None
    headers: dict[str, bytes] | None
    causes: tuple[Cause, ...]
    sequence: int
    number: int
    """That of the live message which carried it, or -1 if none did."""
    stamp: int
    place: int
    """Its index among the samples of that message."""
    rank: int
    """See `Kept.rank`."""
    correction_ns: int
    """Record time minus `stamp`. Set when the record is produced."""
    timestamp_ms: int
    """The Kafka timestamp, which is set at the same time."""
    envelope: Envelope | None
    """If there is none, the remaining attributes are the fields of the metadata."""
    stream: int
    previous: int
    """The timestamp of the stream's previous sample."""
    encoded_causes: bytes

    def hold(self, envelope: Envelope) -> None:
        """Take the payload, the key and the headers of an envelope."""
        self.envelope = envelope
        self.data = envelope.data
        self.key = envelope.key
        self.headers = envelope.headers

    def meta(self) -> bytes:
        """Return the metadata of this record, which must have no envelope."""
        return _pack(TAG, self.stream, self.sequence, self.previous) + self.encoded_causes

    def kept(self) -> Kept:
        """Return the sample as histories and the spool store it."""
        envelope = self.envelope or Envelope(self.data, self.key, self.headers, self.meta())
        stamp: Any = self.stamp
        return Kept(self.sequence, envelope, self.number, stamp, self.place, self.rank)
