"""What a spool stores about a stream and its samples."""

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from orderwire.records.durability import Persistent
from orderwire.records.records import Cause
from orderwire.records.routing import RouterState
from orderwire.records.schemas import Schema
from orderwire.spool.record import NumberedSample
from orderwire.spool.timeline import TimelineState


class StreamState(msgspec.Struct, frozen=True, kw_only=True):
    """What another process needs to continue a stream's upload."""

    id: int
    topic: str
    durability: Persistent
    source: str
    run: str
    process: int
    schema: Schema | None
    schema_header: bytes = b""
    has_inline_schema: bool = False
    """Both are unused. The format requires them: release 0.8.0 drops a stream that lacks them."""
    acknowledged: int
    """The samples up to this one need no upload."""
    offsets: dict[int, int] | None
    """By partition, from where the log may have later samples. `None` if none has been sent."""
    topic_id: str
    routing: RouterState | None
    """The partitioner after sample `acknowledged`."""
    timeline: TimelineState = TimelineState()
    arrival_limit_ms: int = 0
    """The time after which none of the samples sent so far reaches the log; 0 if it is unknown."""


class Chunk(msgspec.Struct, frozen=True, array_like=True):
    """Consecutive samples of a stream. Those between two loaded chunks were corrupt."""

    last: int
    samples: Sequence[NumberedSample] = ()
    causes: list[tuple[Cause, ...]] = []
    sizes: list[int] = []


class StreamUpdate(NamedTuple):
    """A stream's new state and its further samples."""

    number: int
    state: StreamState
    chunks: Sequence[Chunk]


class FoundStream(NamedTuple):
    """A stream that an earlier process has left, with the sequence and time of its last sample."""

    number: int
    state: StreamState
    last: int
    stamp: int
