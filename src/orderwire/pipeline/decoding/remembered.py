"""What a typed table remembers about the schemas of its records, in a table property."""

import msgspec

from orderwire.base.parsing import UNREADABLE
from orderwire.pipeline.decoding.kinds import EMPTY, Kind
from orderwire.pipeline.errors import LakeError
from orderwire.records.schemas import Schema

PROPERTY = "orderwire.schemas"
FORMAT_VERSION = 3
"""Versions 1 and 2 lack `own` and `frozen`. Their readers, up to 0.4.0 and 0.5.0, must refuse a
table that a later release has written to. They do not know its stray columns, nor all its positions
and declarations."""


class KeyDecoding(msgspec.Struct, frozen=True, omit_defaults=True):
    """Which keys are decoded, and how."""

    requested: bool = False
    """The keys of all topics are."""
    topics: tuple[str, ...] = ()
    """The topics whose keys are decoded because the registry has their subject."""
    files: dict[str, Schema] = {}
    """The schemas from files by id, with an empty id for all others."""
    unframed: bool = False
    defaults: dict[str, str] = {}
    """The default of each `TYPE.FIELD` of an Avro key as JSON, from its first schema. A later one
    could make different keys equal."""


class _Versioned(msgspec.Struct, frozen=True):
    version: int


class Remembered(_Versioned, frozen=True, omit_defaults=True):
    """The content of `PROPERTY`."""

    written: Kind = EMPTY
    """The fields whose type a writer's schema gave, and the `Kind.owners` of the others."""
    keys: KeyDecoding = KeyDecoding()
    own: dict[str, str] | None = None
    """The columns that an ingest has added; see `ownership.column_types`. None means all."""
    frozen: bool = False
    """No stored type may change."""


def decode(content: str, table: str) -> Remembered:
    """Decode the property. Raises LakeError."""
    try:
        version = msgspec.json.decode(content, type=_Versioned).version
        if 1 <= version <= FORMAT_VERSION:
            stored = msgspec.json.decode(content, type=Remembered)
            return msgspec.structs.replace(stored, version=FORMAT_VERSION)
    except UNREADABLE as error:
        raise LakeError(
            f"property {PROPERTY} of table {table} is corrupt ({error}); unset it"
        ) from None
    raise LakeError(
        f"property {PROPERTY} of table {table} has format version {version}, but this release "
        f"reads versions up to {FORMAT_VERSION}; upgrade Orderwire"
    )
