"""Chooses the Parquet encoding of each column of a data file.

An ingest chooses by type, which costs no time. A merge whose file stays tries each encoding on
some of its rows. BYTE_STREAM_SPLIT is no candidate, because Spark's vectorised reader lacks it.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from inspect import signature
from typing import NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from orderwire.pipeline.log.arrow import sliced

COMPRESSION = "zstd"
DICTIONARY = "RLE_DICTIONARY"
DELTA = "DELTA_BINARY_PACKED"
PLAIN = "PLAIN"
DICTIONARY_BYTES = 64 << 10
"""A column with more distinct values than fit here is stored without a dictionary."""
SMALL_ROWS = 2_048
SMALL_BYTES = 4 << 20
"""Below both limits, a file is smaller without dictionaries, and faster to write."""
SAMPLE_BYTES = 4 << 20
_DICTIONARY_WEIGHT = 0.9
"""Favours a dictionary: it is faster to read, and is a smaller part of a file than of a sample."""
_RANDOM_ID = "_stream"
_BATCH_VALUES = 16_384
"""Arrow looks up the bounds of a dictionary column once per batch, by default of 1,024 values."""

Encodings = Mapping[str, str]
"""By the dotted path of a Parquet column."""


class _Leaf(NamedTuple):
    path: str
    is_integer: bool
    """Times and dates are integers too."""
    is_repeated: bool


def by_type(rows: pa.Table) -> Encodings:
    """Return deltas for times and counters, and dictionaries for the rest of a larger file."""
    leaves = list(_leaves(rows.schema))
    # A name with a dot can give two columns one path, so the encoding must suit both.
    others = {leaf.path for leaf in leaves if leaf.is_repeated or not leaf.is_integer}
    others.add(_RANDOM_ID)
    is_small = len(rows) < SMALL_ROWS and rows.nbytes < SMALL_BYTES
    other_encoding = PLAIN if is_small else DICTIONARY
    return {leaf.path: other_encoding if leaf.path in others else DELTA for leaf in leaves}


def smallest(rows: pa.Table) -> Encodings:
    """Return the encodings with which the first of these rows take the fewest bytes."""
    sample = next(iter(sliced(rows, SAMPLE_BYTES)))
    leaves = list(_leaves(rows.schema))
    paths = {leaf.path for leaf in leaves}
    integers = paths - {leaf.path for leaf in leaves if not leaf.is_integer}
    with_dictionary = _sizes(sample, dict.fromkeys(paths, DICTIONARY))
    with_deltas = _sizes(sample, dict.fromkeys(integers, DELTA))
    plain = _sizes(sample, {})
    chosen = {}
    for path in paths:
        sizes = {DICTIONARY: with_dictionary[path] * _DICTIONARY_WEIGHT, PLAIN: plain[path]}
        if path in integers:
            sizes[DELTA] = with_deltas[path]
        chosen[path] = min(sizes, key=sizes.__getitem__)
    return chosen


def parquet_writer(output: pa.NativeFile, schema: pa.Schema, chosen: Encodings) -> pq.ParquetWriter:
    """Start a file. Columns without a chosen encoding are plain."""
    has_dictionaries = any(map(pa.types.is_dictionary, schema.types))
    return pq.ParquetWriter(
        output,
        schema,
        compression=COMPRESSION,
        use_dictionary=[path for path in chosen if chosen[path] == DICTIONARY],
        column_encoding={path: DELTA for path in chosen if chosen[path] == DELTA},
        dictionary_pagesize_limit=DICTIONARY_BYTES,
        store_schema=False,
        write_page_index=False,
        write_batch_size=_BATCH_VALUES if has_dictionaries else None,
        **_large_pages(),
    )


@cache
def _large_pages() -> dict[str, int]:
    """Each page is compressed alone, and newer versions of Arrow end one after 20,000 rows."""
    option = "max_rows_per_page"
    return {option: 1 << 20} if option in signature(pq.ParquetWriter).parameters else {}


def _sizes(rows: pa.Table, chosen: Encodings) -> Counter[str]:
    """Return the compressed bytes of each column."""
    output = pa.BufferOutputStream()
    with parquet_writer(output, rows.schema, chosen) as writer:
        writer.write_table(rows)
    group = pq.read_metadata(pa.BufferReader(output.getvalue())).row_group(0)
    sizes = Counter[str]()
    for column in map(group.column, range(group.num_columns)):
        sizes[column.path_in_schema] += column.total_compressed_size
    return sizes


def _leaves(
    fields: Iterable[pa.Field], prefix: str = "", *, is_repeated: bool = False
) -> Iterator[_Leaf]:
    """Yield the columns that Parquet stores for these fields."""
    for field in fields:
        path = prefix + field.name
        kind = field.type
        if not kind.num_fields:
            yield _Leaf(path, pa.types.is_integer(kind) or pa.types.is_temporal(kind), is_repeated)
        elif pa.types.is_struct(kind):
            yield from _leaves(kind, f"{path}.", is_repeated=is_repeated)
        elif pa.types.is_map(kind):
            entry = kind.key_field.with_name("key"), kind.item_field.with_name("value")
            yield from _leaves(entry, f"{path}.key_value.", is_repeated=True)
        else:
            element = kind.field(0).with_name("element")
            yield from _leaves([element], f"{path}.list.", is_repeated=True)
