"""Shares a table's columns among its topics and records, so that each leaves some for the others.

A topic can add a field while it has added fewer than remain of `TABLE_FIELDS_MAX`. A single topic
therefore gets `FIELDS_MAX`, and a later one gets half of what is left. The last `LARGE_FIELDS` of a
topic's share are closed to large records and large objects, so that its other readings still fit.
A record with a field that gets no column is kept in `_raw`.
"""

import re
import sys
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

from msgspec.structs import replace

from orderwire.pipeline.decoding.kinds import FIELDS_MAX, Kind, field_count, is_stored, widen

TABLE_FIELDS_MAX = 2 * FIELDS_MAX
LARGE_FIELDS = 100
"""A record or an object with more fields, at all depths, is large."""
DATA_KEYS_MAX = 100
"""An object with this many keys that are times or addresses gets no columns for further ones."""
FIRST_FIELDS = 10
"""A topic that has added fewer fields is exempt from that, because its key may name its device.
A gateway may have a topic for each address, so this ends once the topic's share is nearly used."""
is_data_key = re.compile(
    r"""
      (\d{4}[-/]\d\d[-/]\d\d | \d\d?[./]\d\d?[./]\d{4}) ([T ][-+:.\dZ ]+)?  # a date or a time
    | \d{10,}(\.\d+)?                                                      # a time since 1970
    | (0x)?[\da-f]{12,} | ([\da-f]{2}[-:]){5,7}[\da-f]{2}                  # a hardware address
    | [\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}                               # a UUID
    """,
    re.ASCII | re.IGNORECASE | re.VERBOSE,
).fullmatch


class FieldShare(NamedTuple):
    """One topic's claim to a table's fields."""

    total: int = 0
    own: int = 0
    """Those of them that the topic has added."""

    @property
    def fields_max(self) -> int:
        """The size up to which the topic can extend the table."""
        return (TABLE_FIELDS_MAX + self.total - self.own) // 2

    @property
    def large_fields_max(self) -> int:
        """Like `fields_max`, for the topic's large records and objects."""
        return self.fields_max - LARGE_FIELDS

    @property
    def is_nearly_used(self) -> bool:
        """Whether the topic's large records and objects get no further fields."""
        return self.total >= self.large_fields_max


class FieldShares:
    """The share of each topic in a record's type. Topics are the results of `owner_id`."""

    def __init__(self, table: Kind) -> None:
        self._table = table

    def of(self, owner: int) -> FieldShare:
        """Return a topic's share."""
        total, owned = self._counts
        return FieldShare(total, owned[owner])

    @cached_property
    def _counts(self) -> tuple[int, Counter[int]]:
        return field_count(self._table), Counter(self._table.owners.values())


def writers_share(table: Kind) -> FieldShare:
    """Return the share of all writers' schemas together."""
    total = field_count(table)
    return FieldShare(total, total - len(table.owners))


def owner_id(topic: bytes) -> int:
    """Identify a topic without its name, which must not outlast an erasure."""
    return zlib.crc32(topic)


def _fields(kind: Kind, parent: int = 0) -> Iterator[tuple[int, str, Kind]]:
    """Yield the checksum of the path, the key and the type of each field at all depths."""
    while kind.element:
        kind = kind.element
    for key, (_, field) in kind.fields.items():
        path = zlib.crc32(key.encode(errors="replace") + b"\xff", parent)
        yield path, key, field
        if field.fields or field.element:
            yield from _fields(field, path)


def charged(wider: Kind, before: Kind, owner: int) -> Kind:
    """Record that a topic has added the new fields."""
    earlier = {path: before.owners.get(path) for path, _, _ in _fields(before)}
    owners = ((path, earlier.get(path, owner)) for path, _, _ in _fields(wider))
    return replace(wider, owners={path: each for path, each in owners if each is not None})


def stored_owners(table: Kind, owners: dict[int, int]) -> dict[int, int]:
    """Select the owners of the fields that have a column."""
    fields = _fields(table) if owners else ()
    return {path: owners[path] for path, _, kind in fields if path in owners and is_stored(kind)}


def is_large_object(struct: Kind) -> bool:
    """Return whether an object is large by itself, and not only because it wraps a large one."""
    sizes = (field_count(field) for _, field in struct.fields.values())
    return len(struct.fields) + sum(size for size in sizes if size <= LARGE_FIELDS) > LARGE_FIELDS


def is_oversized(table: Kind, record: Kind, share: FieldShare) -> bool:
    """Return whether a record is large, and has new fields that do not all fit."""
    if field_count(record) <= LARGE_FIELDS:
        return False
    needed = field_count(widen(table, record, sys.maxsize))
    return needed > max(share.large_fields_max, field_count(table))


def with_oversized(table: Kind, record: Kind, share: FieldShare) -> Kind:
    """Widen the table's fields for an oversized record, but add only its top-level scalars."""
    scalars = {
        name: (column, kind)
        for name, (column, kind) in record.fields.items()
        if kind.name not in ("struct", "array")
    }
    widened = widen(table, record, fields_max=0)
    return widen(widened, replace(record, fields=scalars), share.large_fields_max)


def combined(table: Kind, of_tasks: Sequence[tuple[int, Kind]]) -> Kind:
    """Merge the types that the tasks of a batch have reached, given each one's number of rows.

    Each task has applied the limits only to its own records. One whose fields no longer fit is left
    out, and so runs again with the result. The largest task that adds fields is never left out.
    """
    initial = field_count(table)
    trial = table
    kept = []
    for at, (_, kind) in sorted(enumerate(of_tasks), key=lambda each: -each[1][0]):
        is_first = field_count(trial) == initial
        merged = _merged(trial, kind, field_count(kind) if is_first else sys.maxsize)
        if is_first or _is_within_limits(merged, trial):
            trial = merged
            kept.append(at)
    for at in sorted(kept):  # the order of the log, even if timestamps go backwards
        table = _merged(table, of_tasks[at][1], field_count(trial))
    return table


def _merged(table: Kind, of_task: Kind, fields_max: int) -> Kind:
    wider = widen(table, of_task, max(fields_max, FIELDS_MAX))
    known = of_task.owners | table.owners
    return replace(wider, owners={at: known[at] for at, _, _ in _fields(wider) if at in known})


def _is_within_limits(wider: Kind, before: Kind) -> bool:
    if field_count(wider) <= field_count(before):
        return True
    if _data_keys(wider) > max(DATA_KEYS_MAX, _data_keys(before)):
        return False
    owners = {owner for path, owner in wider.owners.items() if path not in before.owners}
    shares = list(map(FieldShares(wider).of, owners)) or [writers_share(wider)]
    return all(share.total <= share.large_fields_max for share in shares)


def _data_keys(kind: Kind) -> int:
    return sum(1 for _, key, _ in _fields(kind) if is_data_key(key))
