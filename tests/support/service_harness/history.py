"""The operations of all clients, in one file, and Porcupine's verdict on them.

All processes append to that file, and share the machine's monotonic clock.
"""

import atexit
import functools
import json
import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

import msgspec

from orderwire_lab.chaos.journal import whole_lines

CHECK_S = 120
"""Porcupine's verdict is `Unknown` after this long."""


class Operation(msgspec.Struct, tag=True, gc=False):
    process: str
    id: str
    """Unique. It is also the value of a write."""
    key: str
    value: str | None
    expected: str | None
    began: int
    ended: int | None = None
    found: str | None = None


class Confirmation(msgspec.Struct, tag=True, gc=False):
    id: str
    ended: int
    found: str | None


_decode = msgspec.json.Decoder(Operation | Confirmation).decode


class Journal:
    """Writes the history. An operation is in the file before it is sent, so a kill loses none."""

    def __init__(self, path):
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND)

    def begin(self, *fields):
        self._append(Operation(*fields, began=time.monotonic_ns()))

    def confirm(self, id, found):
        self._append(Confirmation(id, time.monotonic_ns(), found))

    def _append(self, entry):
        os.write(self._file, msgspec.json.encode(entry) + b"\n")


class History:
    """Reads the history while it grows."""

    def __init__(self, path):
        self.path = path
        path.touch()
        self._offset = 0
        self._operations = {}
        self._newest = {}

    def _read(self):
        lines, self._offset = whole_lines(self.path, self._offset)
        for line in lines:
            if isinstance(entry := _decode(line), Operation):
                self._operations[entry.id] = entry
            else:
                operation = self._operations[entry.id]
                operation.ended, operation.found = entry.ended, entry.found
                process = operation.process
                self._newest[process] = max(operation.began, self._newest.get(process, 0))

    def operations(self):
        self._read()
        return list(self._operations.values())

    def has_confirmed(self, process, since):
        """Whether an operation that the process began after this time has been confirmed."""
        self._read()
        return self._newest.get(process, 0) > since

    def durations_ms(self, processes, since, until):
        """How long each confirmed operation took that was in progress between these times."""
        return [
            (each.ended - each.began) / 1e6
            for each in self.operations()
            if each.process in processes and since < (each.ended or 0) and each.began < until
        ]


@functools.cache
def porcupine():
    """Build the checker, and return its path."""
    from isolation import host_network  # it imports pytest, which a client does not need

    path = Path(tempfile.mkdtemp(), "porcupine")
    atexit.register(shutil.rmtree, path.parent)
    with host_network():
        build = ["go", "build", "-buildvcs=false", "-o", path]
        subprocess.run(build, cwd=Path(__file__).parent / "porcupine", check=True)
    return path


def verdict(operations):
    """Return `Ok` if the operations are linearizable, or else `Illegal` or `Unknown`."""
    history = json.dumps(msgspec.to_builtins(operations))
    command = [porcupine(), f"{CHECK_S}s"]
    return subprocess.check_output(command, input=history, text=True).strip()
