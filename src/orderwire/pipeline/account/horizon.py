"""How far retention has got: `<table>/_account/horizon/<scope>.json`.

The scope is the table, or else one selection, because several ingests share `raw_messages`.
`lake erase --before` has a scope of its own, so that no two processes write one file.
"""

import msgspec

from orderwire.base.parsing import UNREADABLE
from orderwire.base.tabular.locations import Location, put
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.sequences.packing import FOLDER

VERSION = 1
WHOLE_TABLE = "table"
REQUESTED = "requested"


class Horizon(msgspec.Struct, frozen=True, kw_only=True):
    """The time before which a table's samples have expired, and the state of the host's clock."""

    version: int = VERSION
    before_ms: int = 0
    """Samples before this time have expired, so their losses are no longer gaps."""
    clock_ms: int = 0
    """The host's time when the ingest last looked."""
    jumps: tuple[tuple[int, int], ...] = ()
    """The periods that the clock may have skipped. Oldest first."""
    pauses: tuple[tuple[int, int], ...] = ()
    """The latest long periods between two runs, from which a schedule is recognised."""
    boot_id: str = ""
    uptime_ms: int = 0
    """The time since that boot at `clock_ms`."""
    uptime_counts_pauses: bool = False
    """Whether the uptime has ever measured such a period. In a paused virtual machine it stops."""


def load(table: Location, scope: str) -> Horizon:
    """Return the stored state, or an empty one. Raises LakeError."""
    file = _file(table, scope)
    try:
        horizon = msgspec.json.decode(file.read_bytes(), type=Horizon)
    except FileNotFoundError:
        return Horizon()
    except UNREADABLE as error:
        raise LakeError(f"{file} is corrupt ({error}); delete it") from None
    if horizon.version != VERSION:
        raise LakeError(
            f"{file} has format version {horizon.version}, but this release reads version "
            f"{VERSION}; upgrade Orderwire"
        )
    return horizon


def store(table: Location, scope: str, horizon: Horizon) -> None:
    """Replace the stored state durably."""
    put(_file(table, scope), msgspec.json.encode(horizon) + b"\n", sync=True)


def before_ms(table: Location, selection: str) -> int:
    """Return the horizon of one selection's topics. Raises LakeError."""
    return max(load(table, scope).before_ms for scope in (WHOLE_TABLE, REQUESTED, selection))


def _file(table: Location, scope: str) -> Location:
    return table / FOLDER / "horizon" / f"{scope}.json"
