"""All readings of a view as CSV, in the order of their times."""

import codecs
from base64 import b64encode
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from decimal import Decimal

import pyarrow as pa

from orderwire.base import LocalProtocolError
from orderwire.base.text import csv_field
from orderwire.base.zones import zone_named
from orderwire.server.console.tables.scans import Scanner
from orderwire.server.console.tables.selection import any_of, selection_of
from orderwire.server.console.tables.view import View

_PIECE_ROWS = 8_192
_PLAIN_DIGITS_MAX = 21
"""A number with more digits before the point, or as many zeros after it, keeps its exponent."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def csv_pieces(table: Scanner, view: View) -> Iterator[bytes]:
    """Yield the file in pieces that are not empty. Raises LocalProtocolError before the first.

    `_time` is exact and has its offset. `_local_time` has a form that spreadsheets can read.
    """
    zone = _zone(view.zone)
    selection = selection_of(table, view)
    if not selection.numbers:
        raise LocalProtocolError("there is nothing to download; choose a column or a tag")
    selected = [f"{sql} AS c{at}" for at, (_, sql) in enumerate(selection.stored)]
    is_reading = any_of(f"{number} IS NOT NULL" for number in selection.numbers)
    parts = table.in_order(*view.range_us, selected, [selection.condition, is_reading])
    pieces = (_piece(rows, zone) for part in parts for rows in part.to_batches(_PIECE_ROWS) if rows)
    names = ["_time", "_local_time", *(name for name, _ in selection.stored)]
    # Without the mark, Excel assumes a legacy encoding.
    yield codecs.BOM_UTF8 + _lines([map(csv_field, names)]) + next(pieces, b"")
    yield from pieces


def _zone(name: str | None) -> tzinfo:
    try:
        return UTC if name is None else zone_named(name)
    except ValueError:
        raise LocalProtocolError(
            f"unknown time zone {name!r}; give a name such as Europe/Berlin"
        ) from None


def _piece(rows: pa.RecordBatch, zone: tzinfo) -> bytes:
    times = [_time(micros, zone) for micros in rows["micros"].to_pylist()]
    local_times = [f"{each[:10]} {each[11:19]}" for each in times]
    stored = rows.drop_columns(["micros", "position"]).columns
    return _lines(zip(times, local_times, *map(_fields, stored), strict=True))


def _time(micros: int, zone: tzinfo) -> str:
    time = _EPOCH + timedelta(microseconds=micros)
    try:
        return time.astimezone(zone).isoformat(timespec="microseconds")
    except OverflowError:  # the local year would be 10000
        return time.isoformat(timespec="microseconds")


def _fields(column: pa.Array) -> list[str]:
    if pa.types.is_binary(column.type) or pa.types.is_large_binary(column.type):
        texts = [None if each is None else b64encode(each).decode() for each in column.to_pylist()]
    else:
        texts = column.cast(pa.large_string()).to_pylist()
    is_fraction = pa.types.is_floating(column.type) or pa.types.is_decimal(column.type)
    spell = _plain_number if is_fraction else csv_field
    fields = {text: "" if text is None else spell(text) for text in set(texts)}
    return [fields[text] for text in texts]


def _plain_number(text: str) -> str:
    """Write `1.2e+11` as `120000000000`."""
    if "e" not in text.lower() or abs(Decimal(text).adjusted()) >= _PLAIN_DIGITS_MAX:
        return text
    return f"{Decimal(text):f}"


def _lines(rows: Iterable[Iterable[str]]) -> bytes:
    return "".join(f"{','.join(fields)}\r\n" for fields in rows).encode()
