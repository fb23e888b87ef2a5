"""Search every file of a lake for text, as `grep` would if it could decompress Parquet."""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from urllib.parse import quote

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from orderwire.kernel import names as bridged
from orderwire.persistence.names import kafka_name
from orderwire.pipeline.account import packing
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.ingestion.records import APPLICATION, RECORDS, decode_record
from orderwire.pipeline.storage.parts import file_batches
from orderwire.trace.locations import INT96_UNIT, Location, files_under, open_input

_WORD = "A-Za-z0-9"


def files_with(root: Location, texts: Sequence[str]) -> list[str]:
    """Return the files whose name or content has one of the texts as a whole word.

    Raises LakeError if a Parquet file is unreadable.
    """
    spellings = "|".join(re.escape(each) for text in texts for each in _spellings(text))
    pattern = f"(^|[^{_WORD}])({spellings})([^{_WORD}]|$)".encode()
    found = []
    for file in files_under(root) if texts else ():
        name = str(file).removeprefix(f"{root}/")
        with suppress(FileNotFoundError):  # such as a lease
            if re.search(pattern, name.encode(errors="replace")) or _contains(file, pattern):
                found.append(name)
    return found


def _spellings(text: str) -> set[str]:
    """Return a text as it appears in JSON, paths and topic names."""
    topic = bridged.topic_name(text)
    return {text, json.dumps(text)[1:-1], quote(text), topic, kafka_name(topic)}


def _contains(file: Location, pattern: bytes) -> bool:
    if file.suffix != ".parquet":
        content = file.read_bytes()
        if (file.parent.parent.name, file.parent.name, file.suffix) == (
            RECORDS,
            APPLICATION,
            ".json",
        ):
            record = decode_record(content, str(file))  # it may be compressed
            content = msgspec.json.encode(record)
            if record.account and record.account.recent:
                content += _unpacked(record.account.recent, file)
        elif f"/{packing.FOLDER}/" in str(file):
            with suppress(packing.CorruptAccountError):
                content = _unpacked(content, file)
        return re.search(pattern, content) is not None
    try:
        with open_input(file) as opened:
            schema = pq.ParquetFile(opened, coerce_int96_timestamp_unit=INT96_UNIT).schema_arrow
        batches = (batch.to_struct_array() for batch in file_batches(str(file), schema))
        texts = (values for batch in batches for values in _texts(batch))
        return any(pc.any(pc.match_substring_regex(values, pattern)).as_py() for values in texts)
    except pa.ArrowException as error:
        raise LakeError(f"cannot search {file} ({error}); restore or delete it") from None


def _unpacked(content: bytes, file: Location) -> bytes:
    """Return a part of an account as JSON."""
    return msgspec.json.encode(packing.unpack(content, str(file), object))


def _texts(values: pa.Array) -> Iterator[pa.Array]:
    """Yield the names of fields, and the strings, bytes and integers at any depth, as bytes."""
    if pa.types.is_struct(values.type):
        yield pa.array([field.name for field in values.type], pa.binary())
        for inner in values.flatten():
            yield from _texts(inner)
    elif pa.types.is_nested(values.type):
        yield from _texts(values.values)
    elif pa.types.is_integer(values.type):
        yield values.cast(pa.string()).cast(pa.binary())
    else:
        with suppress(pa.ArrowNotImplementedError):
            yield values.cast(pa.large_binary())
