"""Folders of small, immutable JSON files that add to a lake's accounts.

Each entry is a file of its own, so that writers need no lock and no commit.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, TypeVar

import msgspec

from orderwire.base.parsing import UNREADABLE
from orderwire.base.tabular.locations import put
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.storage.lake import Lake

VERSION = 1
T = TypeVar("T")


class _Envelope(msgspec.Struct):
    version: int
    entry: msgspec.Raw


@dataclass(frozen=True)
class Entries(Generic[T]):
    """One folder of a lake. Its methods raise LakeError or OSError."""

    folder: str
    kind: type[T]

    def load(self, lake: Lake) -> dict[str, T]:
        """Return all entries by name."""
        entries = {}
        for file in (lake.root / self.folder).glob("*.json"):
            try:
                stored = msgspec.json.decode(file.read_bytes(), type=_Envelope)
                if stored.version == VERSION:
                    entries[file.stem] = msgspec.json.decode(stored.entry, type=self.kind)
            except FileNotFoundError:  # it has just been removed
                continue
            except UNREADABLE as error:
                raise LakeError(f"{file} is corrupt ({error}); delete it") from None
            if stored.version != VERSION:
                raise LakeError(
                    f"{file} has format version {stored.version}, but this release reads version "
                    f"{VERSION}; upgrade Orderwire"
                )
        return entries

    def store(self, lake: Lake, name: str, entry: T) -> None:
        """Add or replace an entry durably."""
        content = msgspec.json.encode({"version": VERSION, "entry": entry}) + b"\n"
        put(lake.root / self.folder / f"{name}.json", content, sync=True)

    def remove(self, lake: Lake, is_chosen: Callable[[T], bool]) -> list[T]:
        """Delete some entries, and return them."""
        chosen = {name: entry for name, entry in self.load(lake).items() if is_chosen(entry)}
        for name in chosen:
            (lake.root / self.folder / f"{name}.json").unlink(missing_ok=True)
        return list(chosen.values())
