"""How an ingest reports its position to the brokers: as the offsets of a group without members.

Lag is the log's end minus those offsets, so it keeps growing after the ingest has died. No ingest
resumes from them; its tables hold the position that counts.
"""

from typing import Annotated, Literal, TypeAlias

import msgspec

from orderwire.base.parsing import UNREADABLE

GROUP_PREFIX = "orderwire-ingest:"
"""The group's name continues with that of the ingest."""
HEARTBEAT_S = 5.0

IngestState: TypeAlias = Literal["running", "waiting", "finished", "stopped", "failed"]
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class IngestHeartbeat(msgspec.Struct, frozen=True, array_like=True):
    """The metadata of a committed offset. Readers ignore additional trailing fields."""

    version: Literal[1]
    started_ms: _Count
    """Identifies the run."""
    number: _Count
    """Increases within the run."""
    time_ms: _Count
    """By the ingest's clock, like `started_ms`."""
    behind_ms: _Count
    """Time since the last poll whose records are all in the tables."""
    state: IngestState
    interval_ms: _Count = 0
    """Time between its polls."""
    idle_ms: _Count = 0
    """Time since it last began a poll or ended a batch; 0 if it does not poll by itself."""

    def encode(self) -> str:
        """Return it as JSON."""
        return msgspec.json.encode(self).decode()


_decode = msgspec.json.Decoder(IngestHeartbeat).decode


def decode_heartbeat(metadata: str | None) -> IngestHeartbeat | None:
    """Return the heartbeat, or `None` if it is malformed or has an unknown version."""
    try:
        return _decode((metadata or "").removesuffix("\0"))  # which confluent-kafka appends
    except UNREADABLE:
        return None
