"""Compaction in limited memory.

deltalake's own reads a fixed number of rows at a time, which for images is gigabytes. It also
names folders after partition values, and misreads far dates in the files that Spark writes.
"""

import math
import os
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pyarrow.parquet as pq
from deltalake import DeltaTable
from deltalake.exceptions import CommitFailedError

from orderwire.pipeline.lake import Lake
from orderwire.pipeline.lake_files import reported_files
from orderwire.pipeline.storage.commits import ALONE, Action, commit
from orderwire.pipeline.storage.parts import (
    ROW_GROUP_BYTES,
    UPSERT_FILE_ROWS,
    PartWriter,
    file_batches,
)
from orderwire.pipeline.storage.statistics import add_action, listed_columns, removal_action
from orderwire.pipeline.typed.target import UPSERT
from orderwire.trace.locations import locate, open_input

TARGET_BYTES = 128 << 20
THREADS_MAX = 4
COMMITS_MAX = 100
"""Most attempts to commit between the appends of other writers."""
LARGE_ROW_BYTES = ROW_GROUP_BYTES // 4_096
"""Spark's batch of 4,096 larger rows exceeds the limit of a row group."""


def plan(lake: Lake, name: str, table: DeltaTable, target_bytes: int | None) -> list[list[str]]:
    """Return the groups of files to merge.

    A file with oversized row groups, as earlier releases wrote them, is rewritten even alone.
    """
    stored, limit = lake.statistics(name, table.version()), target_bytes or TARGET_BYTES
    rows_max = file_rows(table) or math.inf
    partitions = defaultdict(list)
    for file, values in lake.partitions(name, table.version()).items():
        partitions[tuple(values.values())].append(file)
    groups: list[list[str]] = []
    for files in partitions.values():
        group: list[str] = []
        room, rows_left = -1, rows_max
        for file in sorted(files, key=lambda each: (stored[each]["modification_time"], each)):
            size, rows = stored[file]["size_bytes"], stored[file]["num_records"] or 0
            if size >= limit or rows > rows_max / 2:
                groups.append([file])
                continue
            if size > room or rows > rows_left:
                groups.append(group := [])
                room, rows_left = limit, rows_max
            group.append(file)
            room -= size
            rows_left -= rows
    return [g for g in groups if len(g) > 1 or _large_rows_bytes(g[0]) > 2 * ROW_GROUP_BYTES]


def file_rows(table: DeltaTable) -> int | None:
    """Return the most rows that a file of this table should have, if there is a limit."""
    return UPSERT_FILE_ROWS if UPSERT in table.metadata().configuration else None


def _large_rows_bytes(file: str) -> int:
    """Return the most bytes that splitting could take out of a row group of large rows."""
    with open_input(locate(file)) as opened:
        about = pq.read_metadata(opened)
    sizes = [
        max(1, group.total_byte_size - group.total_byte_size // group.num_rows)
        for group in map(about.row_group, range(about.num_row_groups))
        if group.total_byte_size > group.num_rows * LARGE_ROW_BYTES > 0
    ]
    return max(sizes, default=0)


def merge(lake: Lake, name: str, table: DeltaTable, groups: Sequence[Sequence[str]]) -> None:
    """Replace each group of one partition's files by one file. Raises CommitFailedError."""
    root, before = lake.path(name), table.version()
    schema, partition_by = pa.schema(table.schema().to_arrow()), table.metadata().partition_columns
    stored, partitions = lake.statistics(name, before), lake.partitions(name, before)
    columns = listed_columns(table) or []

    def replace(files: Sequence[str]) -> list[Action]:
        writer, actions = PartWriter(root), list[Action]()
        for file in files:
            for batch in file_batches(file, schema, partitions[file]):
                writer.write(pa.table(batch))
            size = stored[file]["size_bytes"]
            actions.append(removal_action(root, file, size, partitions[file], data_change=False))
        for new in reported_files(root, writer.close()):
            actions.append(add_action(root, new, columns, partition_by, data_change=False))
        return actions

    with ThreadPoolExecutor(min(THREADS_MAX, os.cpu_count() or 1)) as pool:
        actions = [action for each in pool.map(replace, groups) for action in each]
    if actions:
        _commit(lake, name, table, actions, {file for files in groups for file in files})
        lake.sync_log(name, range(before, lake.delta(name).version() + 1))


def _commit(
    lake: Lake, name: str, table: DeltaTable, actions: Sequence[Action], replaced: set[str]
) -> None:
    """Commit after any appends. deltalake's retry would overlook another program's compaction."""
    settings = table.schema(), table.metadata().configuration
    for attempt in range(1, COMMITS_MAX + 1):
        try:
            commit(lake.path(name), table, actions, ALONE)
            break
        except CommitFailedError:
            table = lake.delta(name)
            if (
                attempt == COMMITS_MAX
                or (table.schema(), table.metadata().configuration) != settings
                or not replaced.issubset(lake.files(name, table.version()))
            ):
                raise
