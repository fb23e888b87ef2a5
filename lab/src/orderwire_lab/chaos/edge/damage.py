"""Corrupts a file of a spool as worn flash storage does, without knowing its format."""

import os
import re
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

from orderwire_lab.chaos.disks.files import overwrite

BLOCK_BYTES = 4_096
KINDS = ("zero-block", "garble-block", "flip-bit", "cut-tail")
_ID = re.compile(rb"(round-\d+/\w+ \S+ \d+) ")


def corrupt(spool: Path, rng: Random) -> dict[str, Any] | None:
    """Change one file below a directory. Return the fields of a `damage` event, if there is a file.

    Half of the choices aim at a message. The others take any file, and any position in it.
    """
    contents = {}
    for path in sorted(spool.rglob("*")):
        with suppress(FileNotFoundError, IsADirectoryError):
            if data := path.read_bytes():
                contents[path] = data
    if not contents:
        return None
    kind, aims, which, where = rng.choice(KINDS), rng.random() < 0.5, rng.random(), rng.random()
    with_messages = [path for path, data in contents.items() if aims and _ID.search(data)]
    paths = with_messages or list(contents)
    path = paths[int(which * len(paths))]
    data = contents[path]
    places = [(found[1].decode(), found.start()) for found in _ID.finditer(data)]
    position = places[int(where * len(places))][1] if with_messages else int(where * len(data))
    start, end = _change(path, data, kind, position, rng)
    return {"how": kind, "file": path.name, "start": start, "end": end, "places": places}


def _change(path: Path, data: bytes, kind: str, position: int, rng: Random) -> tuple[int, int]:
    """Return the range of the bytes that have been changed or removed."""
    if kind == "cut-tail":
        os.truncate(path, position)
        return position, len(data)
    if kind == "flip-bit":
        start, new = position, bytes([data[position] ^ (1 << rng.randrange(8))])
    else:
        start = position - position % BLOCK_BYTES
        size = min(BLOCK_BYTES, len(data) - start)
        new = bytes(size) if kind == "zero-block" else rng.randbytes(size)
    overwrite(path, start, new)
    return start, start + len(new)
