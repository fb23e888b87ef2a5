"""Matches each delivery with its send, by one table look-up per event.

A message is (source, number). One source's numbers are normally dense, so subtraction gives the
send's row. If they have gaps, as in a corrupt trace, a binary search does.
"""

from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import (
    DELIVER,
    DISCARD,
    RECEIVE,
    SEND,
    Columns,
    bits_of,
    group_starts,
)
from orderwire.base.tabular.arrays import I64, Bools

_SPARSE = 64
"""Keys that are further apart than this on average are sorted, not marked in a table."""


@dataclass(frozen=True, slots=True)
class Matches:
    """A slice's sends, sorted by (source, number), and the send of each receiving event."""

    members: int
    send_rows: I64
    """Row of each send."""
    intended: Bools
    """(sends × members): whether the member is a destination of the message."""
    rows: I64
    """Rows of deliveries, discards and receipts, ascending."""
    send: I64
    """The index of each such row's send, or −1 if the slice lacks it."""


def match(columns: Columns, members: int) -> Matches:
    """Find the send of every delivery, discard and receipt.

    Of two sends with the same name the first counts; `wellformed` reports the other.
    """
    sends = np.flatnonzero(
        (columns.kind == SEND)
        & (columns.source == columns.process)
        & (columns.source >= 0)
        & (columns.source < members)
    )
    source, number = columns.source[sends], columns.number[sends]
    if np.any((source[1:] == source[:-1]) & (number[1:] < number[:-1])):
        order = np.lexsort((number, source))
        sends, source, number = sends[order], source[order], number[order]
    first = group_starts(source, number)
    if not first.all():
        sends, source, number = sends[first], source[first], number[first]
    intended = bits_of(columns.destinations.take(pa.array(sends)), members)
    kind = columns.kind
    rows = np.flatnonzero(
        ((kind == DELIVER) | (kind == DISCARD) | (kind == RECEIVE))
        & (columns.process >= 0)
        & (columns.process < members)
    )
    found = _find(source, number, columns.source[rows], columns.number[rows], members)
    return Matches(members, sends, intended, rows, found)


def _find(source: I64, number: I64, wanted_source: I64, wanted_number: I64, members: int) -> I64:
    """Return for each wanted message its index in the sorted messages, or −1."""
    if len(source) == 0:
        return np.full(len(wanted_source), -1, np.int64)
    first = np.searchsorted(source, np.arange(members + 1))
    inside = (wanted_source >= 0) & (wanted_source < members)
    safe = np.where(inside, wanted_source, 0)
    start, stop = first[safe], first[safe + 1]
    last_index = len(number) - 1
    lowest = number[np.minimum(start, last_index)]
    at = start + (wanted_number - lowest)
    inside &= (at >= start) & (at < stop)
    at = np.where(inside, at, 0)
    hit = inside & (number[at] == wanted_number) & (source[at] == wanted_source)
    found = np.where(hit, at, -1)
    if not _dense(source, number):
        missed = np.flatnonzero(found < 0)
        found[missed] = _bisect(source, number, wanted_source[missed], wanted_number[missed])
    return found


def _dense(source: I64, number: I64) -> bool:
    return bool(np.all((source[1:] != source[:-1]) | (number[1:] == number[:-1] + 1)))


def _bisect(source: I64, number: I64, wanted_source: I64, wanted_number: I64) -> I64:
    numbers, ranks = np.unique(np.concatenate([number, wanted_number]), return_inverse=True)
    codes = np.concatenate([source, wanted_source]) * len(numbers) + ranks
    known, wanted = codes[: len(source)], codes[len(source) :]
    at = np.minimum(np.searchsorted(known, wanted), len(known) - 1)
    found: I64 = np.where(known[at] == wanted, at, -1)
    return found


def first_of(send: I64, process: I64, members: int) -> Bools:
    """Mark the first occurrence of each (send, process) pair, ignoring sends of −1."""
    key = send * members + process
    known = send >= 0
    first = np.zeros(len(send), np.bool_)
    where = np.flatnonzero(known)
    if len(where) == 0:
        return first
    lowest = int(key[where].min())
    if (span := int(key[where].max()) - lowest + 1) <= _SPARSE * len(where):
        seen = np.zeros(span, np.bool_)
        seen[key[where] - lowest] = True
        if np.count_nonzero(seen) == len(where):
            first[where] = True
            return first
    _, at = np.unique(key[where], return_index=True)
    first[where[at]] = True
    return first
