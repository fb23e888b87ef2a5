"""Control information of the causal algorithms on the wire: entries, pairs and matrices.

After the header (timestamp, number, destinations) comes one of these, then the payload. Ages are
exact, in ticks: a rounded age would break the order, because a timestamp is also the identity of
its message. [S000:dec.6] All integers are varints.

    entries   senders, then per sender
                sender << 1 | several
                count of entries             only when `several`
                per entry, newest first:     age against the entry before (the first: against the
                                             message's own stamp), destination set
    pairs     count, then per pair:          sender, age
    matrix    rows, then per row
                sender, age of its newest cell, set of the unexpired columns
                per column, ascending:       newest cell - this cell

Entries also carry sets of (sender, stamp) pairs per destination, transposed: a pair that occurs at
several destinations is written once. What has expired is left out of all three.
"""

import sys
from collections.abc import Iterable, Mapping
from typing import TypeAlias

from orderwire.base import (
    Destinations,
    ProcessId,
    RemoteProtocolError,
    members_of,
    read_varint,
)
from orderwire.base.wire import encode_varint
from orderwire.messaging.causal.core.causal_node import Wait
from orderwire.messaging.causal.core.jang_delta_codec import Entries, encode_groups, read_entries
from orderwire.messaging.causal.core.pdu import CausalPdu
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire.messaging.causal.core.wire import (
    HeadedCodec,
    decode_head,
    decode_set,
    encode_set,
    payload_of,
    read_waits,
)

Row: TypeAlias = Mapping[int, int]
"""The unexpired cells of a matrix row: column → timestamp."""
ParsedRows: TypeAlias = dict[int, tuple[int, bytes, Row]]
"""Sender → (newest timestamp, encoded cells, cells) of its most recently parsed row."""


class EntriesPdu(CausalPdu, frozen=True, gc=False):
    """One copy of a message, with entries."""

    entries: Mapping[int, Entries]
    """Sender → its entries."""


class PairsPdu(CausalPdu, frozen=True, gc=False):
    """One copy of a message, with pairs."""

    pairs: tuple[Wait, ...]


class MatrixPdu(CausalPdu, frozen=True, gc=False):
    """One copy of a message, with a matrix."""

    rows: Mapping[int, Row]
    """Sender → its row; rows without a live cell are left out."""


def encode_entries(stamp: int, entries: Mapping[int, Entries]) -> bytes:
    """Return entries on the wire, for a message with this timestamp."""
    return encode_varint(len(entries)) + encode_groups(stamp, entries)


def encode_pairs(stamp: int, pairs: Iterable[Wait]) -> bytes:
    """Return pairs on the wire, for a message with this timestamp."""
    return join_parts([encode_varint(k) + encode_varint(stamp - wait) for k, wait in pairs])


def encode_cells(row: Row) -> bytes:
    """Return the columns of a row and its cells on the wire, without its sender and newest age."""
    newest = max(row.values())
    columns = 0
    for column in row:
        columns |= 1 << column
    cells = [encode_varint(newest - row[column]) for column in members_of(Destinations(columns))]
    return encode_set(columns) + b"".join(cells)


def join_parts(parts: list[bytes]) -> bytes:
    """Return how many parts there are, and the parts."""
    return encode_varint(len(parts)) + b"".join(parts)


def turned_round(barriers: Mapping[int, Iterable[Wait]]) -> dict[int, Entries]:
    """Transpose (sender, timestamp) pairs per destination into entries per sender."""
    masks: dict[int, dict[int, int]] = {}
    for process, barrier in barriers.items():
        bit = 1 << process
        for sender, stamp in barrier:
            group = masks.get(sender)
            if group is None:
                masks[sender] = {stamp: bit}
            else:
                group[stamp] = group.get(stamp, 0) | bit
    return {
        sender: tuple(group.items() if len(group) == 1 else sorted(group.items(), reverse=True))
        for sender, group in masks.items()
    }


def waits_for(entries: Mapping[int, Entries], bit: int) -> list[Wait]:
    """Return per sender the newest message that names this destination."""
    waits: list[Wait] = []
    for sender, group in entries.items():
        for stamp, mask in group:
            if mask & bit:
                waits.append((sender, stamp))
                break
    return waits


def parse_entries(
    data: bytes, at: int, stamp: int, members: int
) -> tuple[Mapping[int, Entries], int]:
    """Parse entries. Only the length of the data limits how many a sender has."""
    count, at = read_varint(data, at)
    return read_entries(data, at, stamp, count, members, sys.maxsize)


def read_rows(
    data: bytes, at: int, stamp: int, members: int, parsed: ParsedRows
) -> tuple[Mapping[int, Row], int]:
    """Parse a matrix. Raises RemoteProtocolError; returns its rows and the offset after them.

    Most rows are the same as in the message before: what is in `parsed` is not parsed again.
    """
    count, at = read_varint(data, at)
    rows: dict[int, Row] = {}
    for _ in range(count):
        ((sender, newest),), at = read_waits(data, at, stamp, 1, members)
        if sender in rows:
            raise RemoteProtocolError(f"a row of sender {sender}, repeated")
        known = parsed.get(sender)
        if known is not None and known[0] == newest and data.startswith(known[1], at):
            at += len(known[1])
            rows[sender] = known[2]
            continue
        begin = at
        columns, at = decode_set(data, at, members)
        if not columns:
            raise RemoteProtocolError(f"a row of sender {sender} without cells")
        row, at = _read_cells(data, at, newest, columns)
        rows[sender] = row
        parsed[sender] = (newest, data[begin:at], row)
    return rows, at


def _read_cells(
    data: bytes, at: int, newest: int, columns: Destinations
) -> tuple[dict[int, int], int]:
    row: dict[int, int] = {}
    # Varints of up to two bytes are written out for speed: a matrix has many.
    for column in members_of(columns):
        older = data[at]
        at += 1
        if older > 0x7F:
            byte = data[at]
            if byte < 0x80:
                older = older & 0x7F | byte << 7
                at += 1
            else:
                older, at = read_varint(data, at - 1)
        if older > newest:
            raise RemoteProtocolError(f"a cell {older} ticks older than {newest}")
        row[column] = newest - older
    return row, at


class EntriesCodec(HeadedCodec[EntriesPdu]):
    """The wire form of a message with entries."""

    def _parse(self, front: bytes, data: bytes | memoryview) -> EntriesPdu:
        stamp, number, destinations, at = decode_head(front, self._members)
        entries, at = parse_entries(front, at, stamp, self._members)
        return EntriesPdu(
            number, stamp, destinations, front[:at], payload_of(front, data, at), entries
        )


class PairsCodec(HeadedCodec[PairsPdu]):
    """The wire form of a message with pairs."""

    def _parse(self, front: bytes, data: bytes | memoryview) -> PairsPdu:
        stamp, number, destinations, at = decode_head(front, self._members)
        count, at = read_varint(front, at)
        pairs, at = read_waits(front, at, stamp, count, self._members)
        return PairsPdu(number, stamp, destinations, front[:at], payload_of(front, data, at), pairs)


class MatrixCodec(HeadedCodec[MatrixPdu]):
    """The wire form of a message with a matrix."""

    def __init__(self, me: ProcessId, settings: OrderingSettings) -> None:
        super().__init__(me, settings)
        self._parsed: ParsedRows = {}

    def _parse(self, front: bytes, data: bytes | memoryview) -> MatrixPdu:
        stamp, number, destinations, at = decode_head(front, self._members)
        rows, at = read_rows(front, at, stamp, self._members, self._parsed)
        return MatrixPdu(number, stamp, destinations, front[:at], payload_of(front, data, at), rows)
