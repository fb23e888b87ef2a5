"""Rewrite the files in which a map's values lack newer fields: deltalake cannot compact them."""

import time
from collections.abc import Iterator

import pyarrow as pa
import pyarrow.parquet as pq
from deltalake.transaction import AddAction, RemoveAction

from orderwire.pipeline.lake import Lake
from orderwire.pipeline.lake_files import reported_files
from orderwire.pipeline.storage.parts import READ_ROWS, PartWriter
from orderwire.pipeline.storage.statistics import add_action, listed_columns
from orderwire.trace.locations import locate, open_input, parquet_dataset

_Path = tuple[str, ...]


def rewrite_outdated(lake: Lake, name: str) -> None:
    """Replace such files in one commit that changes no row. Raises CommitFailedError."""
    table, root = lake.delta(name), lake.path(name)
    before = table.version()
    schema = lake.schema(name, before)
    if not any((wanted := _map_fields(schema)).values()):
        return
    actions: list[AddAction | RemoveAction] = []
    for file in lake.files(name, before):
        with open_input(locate(file)) as opened:
            stored, size = _map_fields(pq.read_schema(opened)), opened.size()
        if all(wanted.get(path) == fields for path, fields in stored.items()):
            continue
        writer = PartWriter(root)
        for batch in parquet_dataset([file], schema).to_batches(batch_size=READ_ROWS):
            writer.write(pa.table(batch))
        rows, now = writer.close(), time.time_ns() // 1_000_000
        actions.append(RemoveAction(file.removeprefix(f"{root}/"), False, now, size, {}))
        for new in reported_files(root, rows):
            actions.append(add_action(root, new, listed_columns(table) or [], data_change=False))
    if actions:
        table.create_write_transaction(actions, mode="append", schema=table.schema())
        lake.sync_log(name, range(before, lake.delta(name).version() + 1))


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
