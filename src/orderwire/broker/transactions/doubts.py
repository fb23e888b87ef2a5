"""The file `in-doubt`: a partition's open transactions whose outcome an operator must decide.

The broker lists them, `orderwire log repair` adds the decisions, and the broker writes the markers.
"""

from typing import Literal

import msgspec

from orderwire.broker.log import Storage
from orderwire.broker.log.sealed import seal, unseal

IN_DOUBT = "in-doubt"


class Doubt(msgspec.Struct, frozen=True, array_like=True):
    """One transaction."""

    producer_id: int
    start: int
    """Its first offset. Pending group offsets have none, and get any unused number."""
    end: int
    """Its records are below this offset."""
    commit: bool | None = None
    """The operator's decision. It is kept, because it also holds for the other partitions."""


class _File(msgspec.Struct, array_like=True):
    version: Literal[1]
    doubts: list[Doubt]


def read_doubts(storage: Storage) -> list[Doubt]:
    """Return the entries. The broker lists those of a corrupt file again. Raises StorageError."""
    file = unseal(storage.read_file(IN_DOUBT), _File)
    return [] if file is None else file.doubts


def write_doubts(storage: Storage, doubts: list[Doubt]) -> None:
    """Replace the entries durably. Raises StorageError."""
    storage.replace_file(IN_DOUBT, seal(_File(1, doubts)))
