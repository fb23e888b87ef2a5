"""Finds the files in which a map's values lack newer fields. deltalake needs them rewritten."""

from collections.abc import Iterator

import pyarrow as pa
import pyarrow.parquet as pq

from orderwire.base.tabular.locations import locate, open_input
from orderwire.pipeline.storage.snapshot import DELETED, Snapshot

_Path = tuple[str, ...]


def outdated_files(table: Snapshot) -> list[str]:
    """Return the files of a version whose footers show maps with outdated values."""
    if not any((wanted := _map_fields(table.columns)).values()):
        return []
    outdated = []
    for file in sorted(path for path, entry in table.files.items() if DELETED not in entry):
        with open_input(locate(file)) as opened:
            stored = _map_fields(pq.read_schema(opened))
        if any(wanted.get(path) != fields for path, fields in stored.items()):
            outdated.append(file)
    return outdated


def _map_fields(schema: pa.Schema) -> dict[_Path, list[_Path]]:
    """Return the fields inside the values of each map, in order."""
    return {
        path: [inner for inner, _ in _nested(kind.item_type) if inner]
        for path, kind in _nested(pa.struct(schema))
        if pa.types.is_map(kind)
    }


def _nested(kind: pa.DataType, path: _Path = ()) -> Iterator[tuple[_Path, pa.DataType]]:
    yield path, kind
    if pa.types.is_struct(kind):
        for field in kind:
            yield from _nested(field.type, (*path, field.name))
    elif pa.types.is_nested(kind):
        yield from _nested(kind.item_type if pa.types.is_map(kind) else kind.value_type, path)
