"""The configuration and result types of a partition's log."""

import msgspec

from orderwire.base.errors import LocalProtocolError
from orderwire.broker.retention_clock import RetentionClock
from orderwire.broker.wire.compression import Compression
from orderwire.kafka.error_codes import ErrorCode

DAMAGED = "damaged"
"""The file that records the corruption found in the log."""
UNLIMITED = (1 << 63) - 1
_DAY_MS = 24 * 3600 * 1000


class LogConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How one partition's log is kept.  Refuses values that would have no effect."""

    segment_bytes: int = 1 << 30
    """A segment that would grow beyond this is closed first."""
    segment_ms: int = 7 * _DAY_MS
    """A segment is closed this long after its first append."""
    segment_jitter_ms: int = 0
    """A segment may be closed up to this much earlier."""
    retention_ms: int = 7 * _DAY_MS
    """Segments whose newest record is older than this are deleted; −1: never."""
    retention_bytes: int = -1
    """The oldest segments are deleted while the log stays at least this large; −1: never."""
    max_message_bytes: int = 1_048_588
    """The largest batch, header included."""
    batches_per_append_max: int = 1_024
    index_interval_bytes: int = 4_096
    """At most this much is scanned to find an offset, plus one batch."""
    recovery_bytes: int = 128 << 20
    """After this many bytes, the next sync also writes a recovery checkpoint."""
    delete_delay_ms: int = 60_000
    """How long a deleted segment's file stays for readers that still have its name."""
    producer_expiration_ms: int = _DAY_MS
    """A producer that is idle for longer is forgotten; its next sequence is accepted."""
    producers_max: int = 100_000
    """Beyond this number, the least recently seen producers are forgotten."""
    cleanup_policy: str = "delete"
    """`delete`, `compact` or `compact,delete`."""
    delete_retention_ms: int = _DAY_MS
    """How long a tombstone or transaction marker stays after it is first compacted."""
    min_compaction_lag_ms: int = 0
    """A segment with a younger record is not compacted."""
    max_compaction_lag_ms: int = UNLIMITED
    """An uncompacted record of this age starts compaction, whatever the dirty ratio."""
    min_cleanable_dirty_ratio: float = 0.5
    """Compaction starts when the uncompacted share of the bytes exceeds this."""
    timestamp_after_max_ms: int = UNLIMITED
    """How far a record's timestamp may be ahead of the broker's clock."""
    timestamp_before_max_ms: int = UNLIMITED
    """How far a record's timestamp may be behind the broker's clock."""
    log_append_time: bool = False
    """Whether the broker's clock replaces the producer's timestamps."""
    clock_offset_ms: int = 0
    """The system clock minus the time that callers pass in."""
    compression: Compression | None = None
    """The codec to which producers' batches are converted before they reach the log."""
    compression_level: int | None = None
    flush_messages: int = UNLIMITED
    """The log's owner syncs before it acknowledges an append that leaves this many unsynced."""
    flush_ms: int = UNLIMITED
    """The log's owner starts a sync this long after an append."""
    retains_from_arrival: bool = False
    """Whether a record's age counts from its append, whatever its timestamp."""
    retention_clock: RetentionClock = RetentionClock()
    """Measures ages. The default is never started, so that all time counts."""

    def __post_init__(self) -> None:
        if self.cleanup_policy not in ("delete", "compact", "compact,delete"):
            raise LocalProtocolError(
                f"cleanup.policy is {self.cleanup_policy!r}; expected 'delete', 'compact' or"
                " 'compact,delete'"
            )
        for name in ("segment_bytes", "segment_ms", "max_message_bytes", "index_interval_bytes"):
            if getattr(self, name) < 1:
                raise LocalProtocolError(f"{name} is {getattr(self, name)}; it must be at least 1")

    @property
    def compacts(self) -> bool:
        """Whether the cleanup policy includes compaction."""
        return self.cleanup_policy != "delete"


class LogAppended(msgspec.Struct, frozen=True, gc=False, tag="appended"):
    """The records are in the log (not yet synced), or were there before."""

    base_offset: int
    last_offset: int
    duplicate: bool = False
    """Whether it was a retry. Nothing was written, and the offsets are the first attempt's."""


class Refused(msgspec.Struct, frozen=True, gc=False, tag="refused", omit_defaults=True):
    """A failed operation, with Kafka's error code and a message for the client."""

    error: ErrorCode
    message: str
    record_errors: tuple[tuple[int, str], ...] = ()
    """The index in its batch and the fault of each invalid record, if they are known."""


class TimedOffset(msgspec.Struct, frozen=True, gc=False):
    """A record's time, in milliseconds since 1970, and its offset."""

    timestamp: int
    offset: int


class LogRecovery(msgspec.Struct, frozen=True):
    """What opening a log found."""

    clean: bool
    """Whether the log had been closed properly, so that nothing was scanned."""
    scanned_bytes: int
    cut_bytes: int
    """The bytes removed after the last valid batch."""
    reason: str | None
    """Why the scan stopped early."""
    damaged: bool = False
    """Whether a valid batch followed the invalid one, which rules out a torn tail."""
