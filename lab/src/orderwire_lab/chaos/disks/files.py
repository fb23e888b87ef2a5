"""Changes bytes of a partition's files or shortens them, and finds the batches left intact."""

import os
from collections.abc import Mapping, Sequence
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Literal, NamedTuple

from orderwire.demo.evidence import segments
from orderwire.trace.kafka_batches import HEADER, batches_of

Kind = Literal["corrupt", "shorten"]
Scope = Literal["one", "apart", "same"]
"""One replica; every replica, each at another batch; every replica at the same batch."""
_DERIVED = ("*.index", "*.producers", "epochs", "checkpoint", "clean")
"""Files whose content a broker can rebuild from the segments."""
_DERIVED_SHARE = 0.2
_CRITICAL_SHARE = 0.5
"""Of the faults that hit a marker, or the snapshot of an internal topic."""
_OVERWRITTEN_SHARE = 0.5
_OVERWRITTEN_BYTES_MAX = 80
_TRANSACTIONAL = 0x10


class Copy(NamedTuple):
    """One replica's copy of a batch, as it was before the fault."""

    offsets: range
    path: Path
    position: int
    data: bytes
    is_marker: bool
    names: tuple[str, ...]
    """The texts in angle brackets within its records."""


class BatchSelection(NamedTuple):
    """Which batches of a partition matter."""

    start_offset: int = 0
    prefix: str = ""
    """If given, the fault begins in a batch with a name that starts so."""


class Damage(NamedTuple):
    """What a fault has done."""

    destroyed: frozenset[int]
    """The offsets that have no intact copy left."""
    changes: list[str]
    intact_names: set[str]
    destroyed_names: set[str]
    """The names at the destroyed offsets. Other batches may have them too."""


def damage(
    folders: Mapping[int, Path],
    victims: Sequence[int],
    kind: Kind,
    rng: Random,
    *,
    same: bool,
    crashed: bool,
    selection: BatchSelection,
) -> Damage:
    """Damage one batch at each victim, and sometimes another file. `folders` has every replica.

    If the victims `crashed`, one replica keeps its last batch: a broker cannot distinguish the
    loss of all its copies from a write that never completed.
    """
    copies = {broker: _copies(folder, selection) for broker, folder in folders.items()}
    choices = copies[victims[0]]
    if crashed and len(victims) == len(folders):
        last = choices[-1]
        choices = [each for each in choices[:-1] if kind == "corrupt" or each.path != last.path]
    critical = [each for each in choices if each.is_marker]
    if selection.prefix:
        choices = [each for each in choices if each.names]
        critical = [max(choices, key=lambda each: len(each.names))]
    if critical and rng.random() < _CRITICAL_SHARE:
        choices = critical if same or len(critical) >= len(victims) else choices
    chosen = rng.sample(choices, 1 if same else min(len(victims), len(choices)))
    changes = []
    for broker, one in zip(victims, cycle(chosen)):
        copy = next(each for each in copies[broker] if each.offsets.stop > one.offsets.start)
        change = _damage_batch(copy, kind, rng)
        what = "marker" if copy.is_marker else "batch"
        changes.append(f"broker {broker}: {change}, in the {what} at offset {copy.offsets.start}")
        derived = sorted(path for name in _DERIVED for path in folders[broker].glob(name))
        if rng.random() < _DERIVED_SHARE and derived:
            path = derived[int(rng.random() * len(derived))]
            if size := path.stat().st_size:
                change = _damage_file(path, int(rng.random() * size), kind, rng)
                changes.append(f"broker {broker}: {change}")
    return _compare([copy for replica in copies.values() for copy in replica], changes)


def _compare(copies: Sequence[Copy], changes: list[str]) -> Damage:
    files = {path: path.read_bytes() for path in {copy.path for copy in copies}}
    intact = [copy for copy in copies if files[copy.path].startswith(copy.data, copy.position)]
    every = frozenset(offset for copy in copies for offset in copy.offsets)
    destroyed = every.difference(*(copy.offsets for copy in intact))
    return Damage(
        destroyed,
        changes,
        {name for copy in intact for name in copy.names},
        {name for copy in copies if copy.offsets.start in destroyed for name in copy.names},
    )


def _copies(folder: Path, selection: BatchSelection) -> list[Copy]:
    """Return the data batches and transaction markers."""
    copies = []
    for path in segments(folder):
        data = path.read_bytes()
        for start, end, batch, _ in batches_of(data, selection.prefix):
            attributes = HEADER.unpack_from(data, start)[5]
            if batch.last < selection.start_offset or (
                batch.seal and not attributes & _TRANSACTIONAL
            ):
                continue
            offsets = range(batch.first, batch.last + 1)
            copies.append(Copy(offsets, path, start, data[start:end], batch.seal, batch.messages))
    return copies


def _damage_batch(copy: Copy, kind: Kind, rng: Random) -> str:
    """Prefer the header, which the checksum covers only in part, and cuts that look complete."""
    header, anywhere = (copy.position + rng.randrange(n) for n in (HEADER.size, len(copy.data)))
    positions = [header, anywhere] if kind == "corrupt" else [header, anywhere, copy.position, 0]
    position = rng.choice(positions)
    if kind == "shorten" or rng.random() >= _OVERWRITTEN_SHARE:
        return _damage_file(copy.path, position, kind, rng)
    old = copy.data[position - copy.position :][: rng.randint(2, _OVERWRITTEN_BYTES_MAX)]
    overwrite(copy.path, position, bytes(byte ^ rng.randint(1, 255) for byte in old))
    return f"{len(old)} bytes from byte {position} of {copy.path.name} overwritten"


def _damage_file(path: Path, position: int, kind: Kind, rng: Random) -> str:
    if kind == "shorten":
        os.truncate(path, position)
        return f"{path.name} cut to {position} bytes"
    bit = rng.randrange(8)
    flip_bit(path, position, bit)
    return f"bit {bit} of byte {position} of {path.name} flipped"


def flip_bit(path: Path, position: int, bit: int) -> None:
    """Invert one bit of a file in place."""
    overwrite(path, position, bytes([path.read_bytes()[position] ^ (1 << bit)]))


def overwrite(path: Path, position: int, data: bytes) -> None:
    """Change bytes of a file in place."""
    with path.open("r+b") as file:
        file.seek(position)
        file.write(data)
