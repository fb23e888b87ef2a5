"""Reduces the state that determines a replica's behaviour to comparable plain data.

Times are relative to the broker's clock, and are clamped at an age beyond every setting. Session
ids, incarnation numbers and state derived from the files are omitted.
"""

from collections import deque
from enum import Enum
from functools import cache
from hashlib import blake2b
from marshal import dumps
from typing import Any

import msgspec

from orderwire.base import NS_PER_S
from orderwire.broker.log import LogConfig, PartitionLog
from orderwire.broker.replication.settings import ReplicationSettings
from orderwire_lab.sim.faulty_storage import FaultyDisk, FaultyFile, FaultyStorage

TIMES_NS = range(1_600_000_000_000_000_000, 1_800_000_000_000_000_000)
"""Integers in this range are treated as times."""
_TIMES_MS = range(1_600_000_000_000, 1_800_000_000_000)
_PAST_NS = 10 * NS_PER_S
"""Older times are clamped to this age."""
_PLAIN = (str, bytes, bool, float, type(None))
_LOG = ("start_offset", "end_offset", "synced_offset", "epochs", "producers")
_DEPTH_MAX = 24


def fingerprint(value: Any) -> bytes:
    """Return a 16-byte hash of plain data."""
    return blake2b(dumps(value, 2), digest_size=16).digest()


@cache
def _slots(kind: type) -> tuple[str, ...]:
    """The names of an object's slots."""
    found: list[str] = []
    for base in kind.__mro__:
        slots = getattr(base, "__slots__", ())
        found += (slots,) if isinstance(slots, str) else slots
    return tuple(found)


class StateReader:
    """Converts the state of one broker, or of the checker, to plain data."""

    def __init__(self, clock: int, *, power: bool) -> None:
        self._clock = clock
        self._power = power
        """Whether power failures are modelled, which makes durability part of the state."""
        self._path: list[Any] = []

    def read(self, value: Any) -> Any:
        """Convert an object and everything that it references."""
        kind = type(value)
        if kind is int:
            return self._number(value)
        if kind in _PLAIN:
            return value
        if isinstance(value, bytearray | memoryview):
            return bytes(value)
        if isinstance(value, Enum):
            return value.name
        if isinstance(value, int):
            return self._number(int(value))
        if isinstance(value, tuple | list | deque):
            return tuple(self.read(each) for each in value)
        if isinstance(value, dict):
            pairs = [(self.read(key), self.read(each)) for key, each in value.items()]
            return tuple(sorted(pairs, key=lambda pair: dumps(pair[0], 2)))
        if isinstance(value, set | frozenset):
            return tuple(sorted((self.read(each) for each in value), key=lambda it: dumps(it, 2)))
        return self._object(value, kind)

    def _number(self, value: int) -> Any:
        if value in TIMES_NS:
            return ("t", max(value - self._clock, -_PAST_NS))
        return 0 if value in _TIMES_MS else value

    def _object(self, value: Any, kind: type) -> Any:
        if isinstance(value, FaultyStorage | ReplicationSettings | LogConfig):
            return kind.__name__
        if isinstance(value, FaultyFile):
            return ("file", value.size)
        if isinstance(value, FaultyDisk):
            return self._disk(value)
        if isinstance(value, type) or callable(value):
            return getattr(value, "__qualname__", kind.__name__)
        if any(each is value for each in self._path):
            return "above"
        self._path.append(value)
        assert len(self._path) < _DEPTH_MAX, f"objects are nested too deep: {self._path}"
        if isinstance(value, PartitionLog):
            found = {name: getattr(value, name) for name in _LOG}
            job = value.begin_sync(checkpoint=False) if not value.is_closed else None
            found["unsynced"] = job is not None
        elif isinstance(value, msgspec.Struct):
            found = {name: getattr(value, name) for name in value.__struct_fields__}
        else:
            found = dict(getattr(value, "__dict__", {}))
            for name in _slots(kind):
                if hasattr(value, name):
                    found[name] = getattr(value, name)
        result = (kind.__name__, *((name, self.read(found[name])) for name in sorted(found)))
        self._path.pop()
        return result

    def _disk(self, disk: FaultyDisk) -> Any:
        files = []
        for name, file in sorted(disk.files.items()):
            durable = file.durable if self._power else b""
            known = self._power and disk.durable_names.get(name) is file
            files.append((name, bytes(file.content), durable, known))
        gone = sorted(set(disk.durable_names) - set(disk.files)) if self._power else []
        return (tuple(files), tuple(gone))
