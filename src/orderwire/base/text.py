"""How bytes become text, and how text becomes the fields of CSV and back.

A file's byte order mark decides its character set. Without one it is the set that the user has
stated, or else UTF-8. Nothing is guessed, and no second character set is tried.
"""

import codecs
import csv
import re
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from _csv import Reader

PACKED = (
    b"\x1f\x8b",  # gzip
    b"BZh9",
    b"\xfd7zXZ",
    b"7z\xbc",
    b"\x28\xb5\x2f",  # Zstandard
    b"PK\x03\x04",  # ZIP, such as .xlsx
    b"\xd0\xcf\x11\xe0",  # .xls
)
"""The first bytes of archives and office documents, which users mistake for text."""
_ENCODINGS = {
    codecs.BOM_UTF32_LE: "utf-32",  # it starts with UTF-16's
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8-sig",
}
_MARKS = tuple(_ENCODINGS)
_FIELD_CHARACTERS_MAX = 2**31 - 1
_NEEDS_QUOTES = re.compile(r'[",\r\n]|^$|[;\t]\s*[=+\-@]')
_FORMULA = re.compile(r"\s*[=+\-@\uff1d\uff0b\uff0d\uff20]|[\t\r\n]")
_NUMBER = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)([eE][-+]?\d+)?|-Infinity")


def encoding_of(head: bytes, charset: str = "") -> str:
    """Return the codec for bytes that start with `head`. It removes the byte order mark."""
    if head.startswith(_MARKS):
        return next(name for mark, name in _ENCODINGS.items() if head.startswith(mark))
    return charset or "utf-8"


def is_utf8(head: bytes) -> bool:
    """Return whether no byte order mark names UTF-16 or UTF-32, whose lines end in other bytes."""
    return encoding_of(head).startswith("utf-8")


def decode_text(data: bytes, source: str, error: Callable[[str], Exception]) -> str:
    """Return the text of a whole file. Raises `error`, with `source` as the file's name."""
    if data.startswith(PACKED):
        raise error(f"{source} is compressed or an office document; save it as UTF-8 text")
    encoding = encoding_of(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as invalid:
        line = _last_line(invalid.object[: invalid.start].decode(encoding))
        raise error(
            f"{source}, line {line}: byte {invalid.object[invalid.start]:#04x} is not valid "
            f"{invalid.encoding}; save the file as UTF-8"
        ) from None
    if (at := text.find("\0")) >= 0:
        line = _last_line(text[:at])
        raise error(f"{source}, line {line} contains NUL bytes; save the file as UTF-8")
    return text if "\n" in text else text.replace("\r", "\n")  # classic Mac line endings


def _last_line(text: str) -> int:
    return 1 + (text.count("\n") or text.count("\r"))


def csv_rows(lines: Iterable[str], delimiter: str) -> "Reader":
    """Split lines into fields of any length. Iteration raises csv.Error for unmatched quotes."""
    csv.field_size_limit(_FIELD_CHARACTERS_MAX)
    return csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=True)


def csv_field(text: str) -> str:
    """Quote text for CSV. An apostrophe keeps a spreadsheet from evaluating it."""
    if _FORMULA.match(text) and not _NUMBER.fullmatch(text):
        text = f"'{text}"
    return '"' + text.replace('"', '""') + '"' if _NEEDS_QUOTES.search(text) else text
