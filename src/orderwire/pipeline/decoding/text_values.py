"""Payloads that are text: their character set, a single value such as `ON`, and a line of CSV."""

import codecs
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from typing import Any

from orderwire.base.text import encoding_of
from orderwire.pipeline.decoding import csv_lines, spellings
from orderwire.pipeline.decoding.json_text import to_json
from orderwire.pipeline.decoding.kinds import NUMBERS, Kind, Notation
from orderwire.pipeline.decoding.values import CHARSET_ADVICE, UndecodableError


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


def _text_of(payload: bytes, charset: str = "") -> str:
    # Devices that are programmed in C send the terminator.
    text = _decoded(payload, charset).rstrip("\0")
    if "\0" in text:
        raise UndecodableError("not text: the payload contains a NUL byte")
    return text


def _encoding(payload: bytes, charset: str) -> str:
    """Return a payload's codec. Unlike a file, a table has many senders, and `charset` is for some.

    Text with one byte per character is hardly ever valid UTF-8, so that tells them apart.
    """
    if charset and _is_single_byte(charset):
        with suppress(UnicodeDecodeError):
            payload.decode()
            return encoding_of(payload)
    return encoding_of(payload, charset)


@cache
def _is_single_byte(charset: str) -> bool:
    new_decoder = codecs.getincrementaldecoder(charset)
    return all(new_decoder("replace").decode(bytes([byte])) for byte in range(256))


def _decoded(payload: bytes, charset: str) -> str:
    encoding = _encoding(payload, charset)
    try:
        return payload.decode(encoding)
    except UnicodeError as error:
        if encoding == "utf-8":
            raise UndecodableError(f"not UTF-8 text: {error}; {CHARSET_ADVICE}") from None
        remedy = "correct --charset" if encoding == charset else "send it as UTF-8"
        raise UndecodableError(f"not {encoding} text: {error}; {remedy}") from None


def normalized(payload: bytes, notation: Notation) -> bytes:
    """Convert a payload to UTF-8, and a line of CSV to JSON. Raises UndecodableError."""
    if notation.csv_fields:
        return to_json(csv_lines.record_of(_text_of(payload, notation.charset), notation))
    if notation.charset:
        # Some codecs yield lone surrogates, which the JSON parser then rejects.
        return _decoded(payload, notation.charset).encode(errors="surrogatepass")
    return payload


def csv_payloads(payload: bytes | None, notation: Notation) -> Sequence[bytes | None]:
    """Return a payload for each line of CSV. An invalid one stays whole, for its dead letter."""
    if payload is None or (b"\n" not in payload.rstrip() and b"\r" not in payload.rstrip()):
        return [payload]
    try:
        lines = csv_lines.separated(_text_of(payload, notation.charset), notation)
    except UndecodableError:
        return [payload]
    if len(lines) < 2:
        return [payload]
    encoding = _encoding(payload, notation.charset)
    return [line.encode(encoding) for line in lines]


def with_first_line(payload: bytes | None, first_line: bytes, notation: Notation) -> bytes | None:
    """Put the header of a line's CSV file before it, if that has the fields in another order."""
    if payload is None:
        return None
    with suppress(UndecodableError):
        names, text = (_text_of(each, notation.charset) for each in (first_line, payload))
        if csv_lines.reorders(names, text, notation):
            return first_line + b"\n" + payload
    return payload
