"""Search every file of a lake for text, as `grep` would if it could decode them all."""

import base64
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq

from orderwire.base.tabular.locations import INT96_UNIT, Location, files_under, open_input
from orderwire.pipeline.erasure.contents import SearchTexts
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.journal.records import APPLICATION, RECORDS, decode_record
from orderwire.pipeline.sequences import packing
from orderwire.pipeline.storage.parts import file_batches

_PARQUET, _ARROW_FILE, _ARROW_STREAM = b"PAR1", b"ARROW1", b"\xff\xff\xff\xff"
_OPAQUE = {
    b"PK\x03\x04": "a ZIP archive",
    b"\xfd7zXZ": "an XZ archive",
    b"\x89MCAP": "an MCAP file",
    b"#ROSBAG": "a ROS bag",
    b"Obj\x01": "an Avro file",
    b"ORC": "an ORC file",
    b"PARE": "an encrypted Parquet file",
}
"""Formats that can hide a text from this search, by their first bytes. No ingest writes them."""
_LOGGED_ACCOUNT = re.compile(rb'"recent": ?"(T1dBQ[A-Za-z0-9+/]{3}(?:[A-Za-z0-9+/=]{4})*)"')
"""A Delta commit has a copy of a small commit record, whose account is in base64."""


def files_with(root: Location, texts: Sequence[str]) -> list[str]:
    """Return the files whose name or content has one of the texts.

    Raises LakeError if a file or a folder cannot be searched.
    """
    if not texts:
        return []
    wanted, found = SearchTexts(texts), []
    for file in _all_files(root):
        name = str(file).removeprefix(f"{root}/")
        try:
            with suppress(FileNotFoundError):  # such as a lease
                if wanted.are_in_bytes(os.fsencode(name)) or _contains(file, wanted):
                    found.append(name)
        except (LakeError, pa.ArrowException, OSError) as error:
            raise _unsearched(file, error) from None
    return found


def _unsearched(path: object, error: Exception) -> LakeError:
    return LakeError(
        f"cannot search {path} ({error}), so the erasure is not verified; restore or delete it"
    )


def _all_files(root: Location) -> Iterator[Location]:
    """Unlike `files_under`, follow links to folders, and fail at one that cannot be listed."""
    if not isinstance(root, Path):
        yield from files_under(root)
        return

    def fail(error: OSError) -> None:
        if not isinstance(error, FileNotFoundError):
            raise _unsearched(error.filename, error)

    visited = set()
    for folder, inner, names in os.walk(root, onerror=fail, followlinks=True):
        if (real := os.path.realpath(folder)) in visited:
            inner.clear()
            continue
        visited.add(real)
        inner.sort()
        yield from filter(Path.is_file, (Path(folder, name) for name in sorted(names)))


def _contains(file: Location, wanted: SearchTexts) -> bool:
    with open_input(file) as opened:
        start = opened.read(8)
        opened.seek(0)
        if not start:
            return False
        if start.startswith(_PARQUET) or file.suffix == ".parquet":
            return any(map(wanted.are_in, _parquet_values(file, opened)))
        if start.startswith(_ARROW_FILE):
            opened.seek(len(start))  # a stream follows the padded magic
        if start.startswith((_ARROW_FILE, _ARROW_STREAM)):
            return any(wanted.are_in(rows.to_struct_array()) for rows in pa.ipc.open_stream(opened))
        for magic, description in _OPAQUE.items():
            if start.startswith(magic):
                raise LakeError(f"it is {description}")
        return any(map(wanted.are_in_bytes, _decoded(file, opened.read())))


def _parquet_values(file: Location, opened: pa.NativeFile) -> Iterator[pa.Array]:
    stored = pq.ParquetFile(opened, coerce_int96_timestamp_unit=INT96_UNIT)
    yield pa.array((stored.metadata.metadata or {}).values(), pa.binary())
    for batch in file_batches(str(file), stored.schema_arrow):
        yield batch.to_struct_array()


def _decoded(file: Location, content: bytes) -> Iterator[bytes]:
    """Yield a file's content, with what an ingest has compressed as JSON."""
    if (file.parent.parent.name, file.parent.name, file.suffix) == (RECORDS, APPLICATION, ".json"):
        record = decode_record(content, str(file))
        yield msgspec.json.encode(record)
        accounts = [record.account.recent] if record.account and record.account.recent else []
    elif content.startswith(packing.MAGIC):
        accounts = [content]
    else:
        yield content
        accounts = [base64.b64decode(each) for each in _LOGGED_ACCOUNT.findall(content)]
    for account in accounts:
        yield msgspec.json.encode(packing.unpack(account, str(file), object))
