"""Payloads that are text: their character set, a single value such as `ON`, and a line of CSV."""

import codecs
import csv
import io
from contextlib import suppress
from functools import cache
from typing import Any

from orderwire.pipeline.typed import spellings
from orderwire.pipeline.typed.kinds import NUMBERS, Kind, Notation
from orderwire.pipeline.typed.values import CHARSET_ADVICE, UndecodableError, to_json


def parse_text(payload: bytes, kind: Kind) -> tuple[Any, bool]:
    """Return the value, and whether that is the whole payload. Raises UndecodableError.

    Text that does not spell a value of the type stays text, which the column then rejects.
    """
    text = _text_of(payload)
    if kind.name in ("string", "json"):
        return text, not payload.endswith(b"\0")
    with suppress(ValueError):
        if kind.name == "boolean":
            return spellings.parse_boolean(text), True
        if kind.name in NUMBERS:
            return spellings.parse_number(text, comma=kind.comma), True
    return text.strip(), True


def _text_of(payload: bytes) -> str:
    bare = payload.rstrip(b"\0")  # devices that are programmed in C send the terminator
    try:
        text = bare.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise UndecodableError(f"not UTF-8 text: {error}; {CHARSET_ADVICE}") from None
    if "\0" in text:
        raise UndecodableError("not text: the payload contains a NUL byte")
    return text


def normalized(payload: bytes, notation: Notation) -> bytes:
    """Convert a payload to UTF-8, and a line of CSV to JSON. Raises UndecodableError."""
    if notation.charset:
        payload = _as_utf8(payload, notation.charset)
    if notation.csv_fields:
        payload = to_json(_csv_record(_text_of(payload), notation))
    return payload


def _as_utf8(payload: bytes, charset: str) -> bytes:
    """Devices of one plant differ, and text with one byte per character is hardly ever UTF-8."""
    if _is_single_byte(charset):
        with suppress(UnicodeDecodeError):
            payload.decode()
            return payload
    try:
        return payload.decode(charset).encode()
    except UnicodeError as error:
        raise UndecodableError(f"not {charset} text: {error}; correct --charset") from None


@cache
def _is_single_byte(charset: str) -> bool:
    new_decoder = codecs.getincrementaldecoder(charset)
    return all(new_decoder("replace").decode(bytes([byte])) for byte in range(256))


def _csv_record(text: str, notation: Notation) -> dict[str, str]:
    """Read one line, which a header with the declared names in any order may precede."""
    names, delimiter = list(notation.csv_fields), notation.csv_delimiter
    reader = csv.reader(
        io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True, strict=True
    )
    try:
        lines = [[cell.strip() for cell in line] for line in reader]
    except csv.Error as error:
        raise UndecodableError(f"invalid CSV: {error}") from None
    lines = [line for line in lines if any(line)]
    by_lower_case = {name.lower(): name for name in names}
    header = [cell.lower() for cell in lines[0]] if lines else []
    if sorted(header[: len(names)]) == sorted(by_lower_case):
        names = [by_lower_case[cell] for cell in header[: len(names)]]
        del lines[0]
    if len(lines) != 1:
        raise UndecodableError(
            f"the payload has {len(lines)} lines of CSV other than a header with the declared "
            "names; expected one. To keep it whole, pass --format text"
        )
    (cells,) = lines
    if len(cells) < len(names) or any(cells[len(names) :]):
        raise UndecodableError(
            f"the line has {len(cells)} fields with the delimiter {delimiter!r}, but --schema "
            f"declares {len(names)}; correct it or --csv-delimiter"
        )
    return {name: cell for name, cell in zip(names, cells, strict=False) if cell}
