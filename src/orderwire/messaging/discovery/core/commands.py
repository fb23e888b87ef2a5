"""Commands from the application and runtime to a discovery core, and its indications to them."""

from typing import Protocol, TypeAlias

import msgspec

from orderwire.messaging.discovery.core.effects import Address
from orderwire.messaging.discovery.core.messages import Contact, MapRecord


class Start(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Join the domain with this encoded MAP."""

    map: bytes


class Change(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Replace the local MAP."""

    map: bytes
    collect: bool = False
    """Defer the UPDATE to the next heartbeat, batching it with later changes. [FDP/1 R12]"""


class End(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Leave the domain."""


class Unreachable(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The runtime could not connect to this address, or its connection broke. [FDP/1 R14]"""

    address: Address


class Granted(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Assigns an id. It is a command when an external registry such as ZooKeeper issues ids."""

    id: int
    inc: int
    id_space: int
    members: tuple[Contact, ...]
    """The participants that already hold ids."""


class Meet(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Members listed by an external registry; SYNC with the unknown or expired. [FDP/1 R16]"""

    members: tuple[Contact, ...]


Command: TypeAlias = Start | Change | End | Unreachable | Granted | Meet


class IdWanted(msgspec.Struct, frozen=True):
    """The core needs a `Granted` command. `lost_inc` is the incarnation that lost its id, or 0."""

    lost_inc: int


class Joined(msgspec.Struct, frozen=True):
    """The participant has an id and is announcing itself. Repeats if a lost id is replaced."""

    id: int
    inc: int


class JoinRefused(msgspec.Struct, frozen=True):
    """The domain is full or its server is recovering. The core retries automatically."""

    retry_ms: int
    recovering: bool
    limit: int = 0
    """The domain's capacity, if it is full."""


class Learnt(msgspec.Struct, frozen=True):
    """A peer's MAP was received: its first, or a newer version."""

    id: int
    inc: int
    ver: int
    addr: Address
    map: MapRecord
    hop: int
    """Hop count of the broadcast that delivered it; 0 if it came in a response."""


class Ended(msgspec.Struct, frozen=True):
    """A peer's incarnation is no longer a member."""

    id: int
    inc: int
    left: bool
    """True after a LEAVE; False if it timed out or was superseded."""


class Gone(msgspec.Struct, frozen=True):
    """The local participant has finished leaving; the core can be discarded."""


class MapForm(Protocol):
    """Delta operations on encoded MAPs, which are opaque to the core."""

    def difference(self, old: bytes, new: bytes) -> bytes:
        """Return the delta between two snapshots."""

    def shortened(self, record: MapRecord) -> MapRecord:
        """Compact a record by applying its deltas to its snapshot."""


class WholeMaps:
    """The trivial `MapForm`, in which each delta is a complete MAP."""

    def difference(self, old: bytes, new: bytes) -> bytes:
        """Return the new MAP."""
        return new

    def shortened(self, record: MapRecord) -> MapRecord:
        """Return the last delta as the snapshot."""
        return MapRecord(record.ver, record.deltas[-1] if record.deltas else record.full)
