"""The interface through which the source reads topics.

The confluent-kafka implementation is in `kafka_client.py`.
"""

import gc
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

import msgspec

from orderwire.pipeline.errors import (
    DataLossError,
    OffsetsWentBackError,
    ReadStuckError,
    TopicAccessError,
)
from orderwire.pipeline.log.anchors import Anchors
from orderwire.pipeline.log.offsets import (
    Bounds,
    OffsetRange,
    Offsets,
    TopicPartition,
    refuse_unanswered,
)

Header = tuple[str, bytes | None]

TIMESTAMP_NONE = 0
"""The timestamp type of a record without a timestamp, as confluent-kafka numbers it."""


class KafkaMessage(Protocol):
    """A record as confluent-kafka returns it. Only these accessors are used."""

    def key(self) -> bytes | None:
        """The record's key."""
        ...

    def value(self) -> bytes | None:
        """The record's value; None is a tombstone."""
        ...

    def offset(self) -> int:
        """Its offset in the partition."""
        ...

    def timestamp(self) -> tuple[int, int]:
        """The timestamp's type, and its value in milliseconds since 1970."""
        ...

    def headers(self) -> list[Header] | None:
        """Its headers, in order; None when there are none."""
        ...

    def __len__(self) -> int:
        """The size of the value in bytes."""
        ...


class ReadLimits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The limits for reading a range."""

    chunk_messages: int = 10_000
    """Most messages in one list."""
    chunk_bytes: int = 64 << 20
    """A list is yielded once its values reach this size."""
    stuck_ms: int = 120_000
    """Longest time without progress, in milliseconds."""
    fail_on_data_loss: bool = True
    """Whether a record below the low watermark is an error or is skipped."""
    epoch_max: int | None = None
    """The leader epoch of the range's last record when it was planned."""
    outage_s: float = 0.0
    """Longest wait for unavailable brokers. That time does not count towards `stuck_ms`."""


class TopicClient(Protocol):
    """Read access to topics."""

    def topics(self) -> list[str]:
        """Return the names of all topics except the broker's internal ones."""
        ...

    def denials(self, topics: Collection[str]) -> dict[str, TopicAccessError]:
        """Return an error for each topic that the ACLs hide from `topics`, even if it is absent."""
        ...

    def offsets_for_times(self, times_ms: Offsets) -> Offsets:
        """Return each partition's first offset at or after its time, or -1 if there is none."""
        ...

    def partitions(self, topics: Sequence[str]) -> list[TopicPartition]:
        """Return these topics' partitions from current metadata. A missing topic has none."""
        ...

    def bounds(self, partitions: Iterable[TopicPartition]) -> Bounds:
        """Return these partitions' watermarks, omitting those whose leader does not respond."""
        ...

    def read(self, wanted: OffsetRange, limits: ReadLimits) -> Iterator[Sequence[KafkaMessage]]:
        """Yield the records of the range in order, in non-empty lists.

        Ends when the *position* has reached the range's end, so offsets may have gaps anywhere.
        Raises DataLossError, OffsetsWentBackError or ReadStuckError.
        """
        ...

    def topic_ids(self, topics: Iterable[str]) -> dict[str, str]:
        """Return the ids of the topics that exist and have one. A recreated topic has a new id."""
        ...

    def last_records(self, wanted: list[OffsetRange]) -> Anchors:
        """Return the last record of each range that has one. Raises ReadStuckError."""
        ...

    def close(self) -> None:
        """Release connections."""
        ...


def answered_bounds(client: TopicClient, partitions: Collection[TopicPartition]) -> Bounds:
    """Return the watermarks of all these partitions. Raises BrokerUnavailableError."""
    bounds = client.bounds(partitions)
    refuse_unanswered(partitions, bounds)
    return bounds


def read_all(
    client: TopicClient, bounds: Bounds, limits: ReadLimits
) -> Iterator[tuple[TopicPartition, KafkaMessage]]:
    """Yield the records between the watermarks, one partition after another."""
    for where, marks in sorted(bounds.items()):
        for messages in client.read(OffsetRange(*where, *marks), limits):
            yield from ((where, message) for message in messages)


@contextmanager
def fewer_collections(limits: ReadLimits) -> Iterator[None]:
    """Keep the messages of a chunk from triggering garbage collections that free nothing."""
    young, *older = gc.get_threshold()
    gc.set_threshold(young + 10 * limits.chunk_messages, *older)
    try:
        yield
    finally:
        gc.set_threshold(young, *older)


def lost_below(wanted: OffsetRange, position: int, low: int) -> DataLossError:
    """The error for a range whose beginning was removed."""
    return DataLossError(
        f"{wanted}: offset {position} was requested but the log start offset is {low}; "
        f"{min(low, wanted.end) - position} offsets are lost. Read from {low}, increase "
        "retention, or set failOnDataLoss=false to skip the gap"
    )


def ends_below(wanted: OffsetRange, position: int, high: int) -> OffsetsWentBackError:
    """The error for a range whose planned end no longer exists."""
    return OffsetsWentBackError(
        f"{wanted}: the partition ends at {high} now, below the planned end; position {position}. "
        "The topic was recreated or its log was truncated"
    )


def replaced(where: TopicPartition, why: str) -> OffsetsWentBackError:
    """The error for a log that no longer holds the records that were read from it."""
    return OffsetsWentBackError(
        f"{where} {why}. The topic was recreated or its log was truncated, so continuing would "
        "skip records; start with a new checkpoint, or set failOnDataLoss=false to skip them"
    )


def stuck(wanted: OffsetRange, position: int, limits: ReadLimits, why: str) -> ReadStuckError:
    """The error for a read that makes no progress."""
    return ReadStuckError(
        f"topic {wanted.topic!r}, partition {wanted.partition}: stuck at position {position} of "
        f"[{wanted.start}, {wanted.end}) for {limits.stuck_ms} ms (kafkaConsumer.pollTimeoutMs); "
        f"{why}"
    )
