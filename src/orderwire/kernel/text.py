"""Text files as editors save them and as spreadsheets read them."""

import codecs
import re
from collections.abc import Callable

_NEEDS_QUOTES = re.compile(r'[",\r\n]|^$|[;\t]\s*[=+\-@]')
_FORMULA = re.compile(r"\s*[=+\-@\uff1d\uff0b\uff0d\uff20]|[\t\r\n]")
_NUMBER = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)([eE][-+]?\d+)?|-Infinity")


def decode_text(data: bytes, source: str, error: Callable[[str], Exception]) -> str:
    """Decode UTF-8, or UTF-16 with a byte order mark. Other encodings raise `error`."""
    if data.startswith((b"\x1f\x8b", b"PK\x03\x04")):
        raise error(f"{source} is compressed or an office document; save it as UTF-8 text")
    utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        text = data.decode("utf-16" if utf16 else "utf-8-sig")
    except UnicodeDecodeError as invalid:
        line = invalid.object.count(b"\n", 0, invalid.start) + 1
        raise error(
            f"{source}, line {line}: byte {invalid.object[invalid.start]:#04x} is not valid "
            f"{invalid.encoding}; save the file as UTF-8"
        ) from None
    if "\0" in text:
        raise error(f"{source} contains NUL bytes; save the file as UTF-8")
    return text if "\n" in text else text.replace("\r", "\n")  # classic Mac line endings


def csv_field(text: str) -> str:
    """Quote text for CSV. An apostrophe keeps a spreadsheet from evaluating it."""
    if _FORMULA.match(text) and not _NUMBER.fullmatch(text):
        text = f"'{text}"
    return '"' + text.replace('"', '""') + '"' if _NEEDS_QUOTES.search(text) else text
