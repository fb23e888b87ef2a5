"""Rewrite the files in which a map's values lack newer fields: deltalake cannot compact them."""

from collections.abc import Iterator

import pyarrow as pa
import pyarrow.parquet as pq
from deltalake.transaction import AddAction, RemoveAction

from orderwire.pipeline.lake import Lake
from orderwire.pipeline.lake_files import reported_files
from orderwire.pipeline.storage.parts import READ_ROWS, PartWriter, dataset
from orderwire.pipeline.storage.statistics import add_action, listed_columns, removal_action
from orderwire.trace.locations import locate, open_input

_Path = tuple[str, ...]


def rewrite_outdated(lake: Lake, name: str) -> None:
    """Replace such files in one commit that changes no row. Raises CommitFailedError."""
    table, root = lake.delta(name), lake.path(name)
    before = table.version()
    schema = lake.schema(name, before)
    if not any((wanted := _map_fields(schema)).values()):
        return
    actions: list[AddAction | RemoveAction] = []
    partition_by, partitions = table.metadata().partition_columns, lake.partitions(name, before)
    for file in partitions:
        with open_input(locate(file)) as opened:
            stored, size = _map_fields(pq.read_schema(opened)), opened.size()
        if all(wanted.get(path) == fields for path, fields in stored.items()):
            continue
        writer = PartWriter(root)
        for batch in dataset([file], schema, {file: partitions[file]}).to_batches(
            batch_size=READ_ROWS
        ):
            writer.write(pa.table(batch))
        rows = writer.close()
        actions.append(removal_action(root, file, size, partitions[file], data_change=False))
        for new in reported_files(root, rows):
            actions.append(
                add_action(root, new, listed_columns(table) or [], partition_by, data_change=False)
            )
    if actions:
        table.create_write_transaction(actions, "append", table.schema(), partition_by)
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
