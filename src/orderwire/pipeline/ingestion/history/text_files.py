"""The lines of a text file, whatever its compression, character set and line ends are."""

import gzip
import io
import re
import zlib
from collections.abc import Generator, Iterator
from typing import Any

from orderwire.base.tabular.locations import Location, open_input
from orderwire.base.text import PACKED, encoding_of
from orderwire.pipeline.ingestion.history.findings import FileError, LineError
from orderwire.records.bags.files import is_bag_content

LINE_CHARACTERS_MAX = 16 << 20
_BUFFER_BYTES = 1 << 20
_HEAD_BYTES = 64
_GZIP = b"\x1f\x8b"
_UNDECODED = re.compile("[\udc80-\udcff]")


def read_lines(path: Location, charset: str) -> Generator[str]:
    """Yield each line with its end; see `check_text`. Raises FileError."""
    try:
        with io.BufferedReader(open_input(path), _BUFFER_BYTES) as stored:
            is_compressed = stored.peek(len(_GZIP)).startswith(_GZIP)
            content: Any = gzip.GzipFile(fileobj=stored) if is_compressed else stored
            encoding = _encoding(content.peek(_HEAD_BYTES)[:_HEAD_BYTES], charset)
            with io.TextIOWrapper(content, encoding, "surrogateescape", newline="") as text:
                yield from _lines(text)
    except (EOFError, zlib.error, gzip.BadGzipFile, UnicodeError) as error:
        raise FileError(f"it is truncated or corrupt ({error}); copy it again") from None
    except OSError as error:
        raise FileError(f"it cannot be read ({error})") from None


def check_text(line: str) -> None:
    """Raise LineError if a line is too long, or has bytes that are not text."""
    if len(line) > LINE_CHARACTERS_MAX:
        raise LineError(f"it has more than {LINE_CHARACTERS_MAX:,} characters; divide it")
    if not line.isascii() and (found := _UNDECODED.search(line)):
        raise LineError(
            "the byte {} is not text in this character set; name the file's own, such as "
            "--charset cp1252 for Western European Windows",
            hex(ord(found[0]) & 0xFF),
        )
    if "\0" in line:
        raise LineError("it has NUL bytes, as a power failure leaves them; remove them")


def _encoding(head: bytes, charset: str) -> str:
    if head.startswith(PACKED):
        raise FileError("it is a workbook or an archive; save it as CSV, or unpack it")
    if is_bag_content(head):
        raise FileError("it is a bag or a database; omit --table for a bag, or else export CSV")
    encoding = encoding_of(head, charset)
    if b"\0" in head[:2] and not encoding.startswith(("utf-16", "utf-32")):
        raise FileError("it is not UTF-8 text; name its encoding, such as --charset utf-16-le")
    return encoding


def _lines(text: io.TextIOWrapper) -> Iterator[str]:
    """Yield the lines of a text, and cut off those that are too long."""
    while line := text.readline(LINE_CHARACTERS_MAX + 1):
        rest = line
        while len(rest) > LINE_CHARACTERS_MAX and not rest.endswith(("\n", "\r")):
            rest = text.readline(LINE_CHARACTERS_MAX + 1)
        is_cut = len(line) > LINE_CHARACTERS_MAX
        yield line if is_cut else line.removeprefix("\ufeff")  # joined files have one each
