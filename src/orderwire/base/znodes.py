"""ZooKeeper commands and their results, for a real server or a model of one."""

from enum import Enum
from typing import TypeAlias

import msgspec

from orderwire.base import RemoteProtocolError

ANY_VERSION = -1
"""Matches every version of a znode."""


class Malformed(RemoteProtocolError):
    """A znode has content that no correct client writes. The message names it and the fault."""


class Create(msgspec.Struct, frozen=True):
    """Create a znode. An `ephemeral` one ends with the session; `sequence` appends a number."""

    path: str
    data: bytes = b""
    ephemeral: bool = False
    sequence: bool = False


class Set(msgspec.Struct, frozen=True):
    """Replace a znode's data, if it has this version."""

    path: str
    data: bytes
    version: int = ANY_VERSION


class Delete(msgspec.Struct, frozen=True):
    """Delete a znode without children, if it has this version."""

    path: str
    version: int = ANY_VERSION


class CheckVersion(msgspec.Struct, frozen=True):
    """Fail unless the znode exists with this version. Valid only in a transaction."""

    path: str
    version: int = ANY_VERSION


Operation: TypeAlias = Create | Set | Delete | CheckVersion


class Multi(msgspec.Struct, frozen=True):
    """A transaction, which applies all of its operations atomically or none."""

    operations: tuple[Operation, ...]


class Get(msgspec.Struct, frozen=True):
    """Read a znode. A `watch` fires once when it is changed or deleted."""

    path: str
    watch: bool = False


class Exists(msgspec.Struct, frozen=True):
    """Check whether a znode exists. A `watch` fires once when it is created, changed or deleted."""

    path: str
    watch: bool = False


class ListChildren(msgspec.Struct, frozen=True):
    """List a znode's children. A `watch` fires once when a child is created or deleted."""

    path: str
    watch: bool = False


Command: TypeAlias = Create | Set | Delete | Multi | Get | Exists | ListChildren


class ZkFailure(Enum):
    """Why a command failed."""

    NO_ZNODE = "the znode does not exist"
    ZNODE_EXISTS = "the znode already exists"
    BAD_VERSION = "the znode version does not match"
    NOT_EMPTY = "the znode has children"
    NO_CHILDREN = "an ephemeral znode cannot have children"


class MultiFailure(msgspec.Struct, frozen=True):
    """A transaction had no effect, because the operation at `index`, counted from 0, failed."""

    index: int
    failure: ZkFailure


class Znode(msgspec.Struct, frozen=True):
    """A znode's data and metadata."""

    data: bytes
    version: int
    """The number of times that its data was replaced."""
    created_zxid: int
    """The transaction that created it, which distinguishes successive znodes at one path."""
    created_ms: int
    """Its creation time by the clock of the ensemble's leader, in milliseconds since 1970."""
    owner: int = 0
    """The session of an ephemeral znode; 0 for a persistent one."""
    modified_zxid: int = 0
    """The transaction that last wrote it, which orders the writes to different znodes."""


Made: TypeAlias = str | int | None
"""The result of one operation in a transaction: the path for Create, the new version for Set."""
