"""Payloads without fields, which share a table with objects: numbers, words and arrays."""

import re
from typing import Any

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.advice import INVALID_JSON
from orderwire.pipeline.decoding.inference.rules import Inference, is_placeholder, suits
from orderwire.pipeline.decoding.json_text import to_json
from orderwire.pipeline.decoding.kinds import NUMBERS, VALUE, VALUE_TEXT, Kind
from orderwire.pipeline.decoding.spellings import is_non_finite, is_number
from orderwire.pipeline.decoding.values import UndecodableError

_PLAIN_TEXT = re.compile(rb"\s*[^{\0-\x20][^\0-\x08\x0e-\x1f]*\0*")
_DELIMITER = re.compile(rb"[,;\t|]\S")
_BARE_COMMA = re.compile(rb'"\s*:\s*-?\d+,\d+\s*[,}]|^\s*-?\d+,\d+\s*$')
_AS_TEXT = f"to keep such text, add '{VALUE_TEXT} string' to --schema"


def is_word(payload: bytes, record: Kind) -> bool:
    """Return whether a payload that is not JSON becomes a row as text.

    Numbers such as `021`, lines of CSV and broken JSON stay dead letters, which other options can
    decode again, unless the user has declared a column for them.
    """
    if not _PLAIN_TEXT.fullmatch(payload):
        return False
    if kinds.field_kind(record, VALUE_TEXT).declared or (
        kinds.of_value(record).declared and _is_number(payload)
    ):
        return True
    is_structured = payload.lstrip().startswith((b"[", b'"')) or _DELIMITER.search(payload)
    return not (is_structured or _is_number(payload))


def _is_number(payload: bytes) -> bool:
    text = payload.rstrip(b"\0").decode(errors="replace")
    return is_number(text) or is_number(text, comma=True)


def advice_for(payload: bytes) -> str:
    """Name the options for a payload that is neither JSON nor a word.

    None of them changes how the table's other records are read.
    """
    advice = ""
    if _BARE_COMMA.search(payload):
        advice += "; for a decimal comma, declare the number and pass --decimal-comma"
    if not _PLAIN_TEXT.fullmatch(payload):
        return advice
    if _is_number(payload):
        advice += f"; to read it as a number, add '{VALUE} double' to --schema"
    if _DELIMITER.search(payload):
        advice += "; CSV needs a table of its own, with --format csv and --schema"
    return f"{advice}; {_AS_TEXT}"


def as_record(value: Any, payload: bytes, record: Kind, inference: Inference) -> dict[str, Any]:
    """Give a payload that is no object its field. Raises UndecodableError.

    Words and booleans decide no type for `VALUE`, because devices send them before any reading.
    A string in JSON's quotes does.
    """
    column = kinds.of_value(record)
    if column.declared:
        is_text = isinstance(value, str | bool) and not suits(value, column)
        is_text |= isinstance(value, list) and column.name in NUMBERS
    elif not kinds.takes_strays(column):
        is_text = False
    elif isinstance(value, str | bool):
        own = ("boolean",) if isinstance(value, bool) else ("string",)
        fits = column.name in own or (is_non_finite(value) and column.name in NUMBERS)
        decides = payload.lstrip().startswith(b'"') and not is_placeholder(value)
        is_text = not decides if inference.is_undecided(column) else not fits
    else:
        is_number_column = column.name in NUMBERS and not inference.is_undecided(column)
        is_text = isinstance(value, list) and is_number_column
    if inference.ignores_new:
        is_text = (is_text or column.name == "unknown") and VALUE_TEXT in record.fields
        if not is_text and column.name == "unknown":
            raise UndecodableError(f"not a JSON object, and the field {VALUE} is not declared")
    if not is_text:
        return {VALUE: value}
    return {VALUE_TEXT: value if isinstance(value, str) else _json_text(value)}


def _json_text(value: Any) -> str:
    try:
        return to_json(value).decode()
    except (UnicodeEncodeError, RecursionError) as error:
        raise UndecodableError(f"{INVALID_JSON}{error}") from None
