"""Which files to merge, and the commit that replaces them. Tasks do the merging.

deltalake's compaction reads a fixed number of rows at a time, which for images is gigabytes. It
also names folders after partition values, and misreads far dates in the files that Spark writes.
"""

import math
import time
from bisect import bisect
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

import pyarrow.parquet as pq

from orderwire.base.tabular.locations import locate, open_input
from orderwire.pipeline.maintenance import jobs, sorting
from orderwire.pipeline.maintenance.tasks import Written, merge_files
from orderwire.pipeline.storage import features
from orderwire.pipeline.storage.commits import Action
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.lake_files import reported_files
from orderwire.pipeline.storage.parts import ROW_GROUP_BYTES, UPSERT_FILE_ROWS
from orderwire.pipeline.storage.snapshot import DELETED, Snapshot
from orderwire.pipeline.storage.statistics import add_action, listed_columns, removal_action
from orderwire.pipeline.storage.tables import UPSERT

TARGET_BYTES = 128 << 20
TIER_BYTES = (128 << 10, 1 << 20, 8 << 20)
"""The boundaries between files of similar size."""
TIER_FILES_MIN = 4
TIER_FILES_MAX = 20
"""Files of similar size that a partition collects before they are merged."""
TABLE_TIER_FILES = 50
"""The same for all partitions together."""
QUIET_S = 86_400
"""After this time without a new file, all small files of a partition are merged."""
EXPIRY = "expiry"
"""The application id of the commits that remove old rows."""
LARGE_ROW_BYTES = ROW_GROUP_BYTES // 4_096
"""Spark's batch of 4,096 larger rows exceeds the limit of a row group."""


def plan(table: Snapshot, target_bytes: int | None) -> list[list[str]]:
    """Return the groups of files to merge.

    A file with oversized row groups, as earlier releases wrote them, is rewritten even alone. So
    is an unsorted file of a tag table.
    """
    limit = target_bytes or TARGET_BYTES
    rows_max = file_rows(table) or math.inf
    partitions = _by_partition(table, table.files)
    groups = [group for files in partitions for group in _packed(table, files, limit, rows_max)]
    unsorted = _unsorted(table)
    return [
        group
        for group in groups
        if len(group) > 1
        or group[0] in unsorted
        or _large_rows_bytes(group[0]) > 2 * ROW_GROUP_BYTES
    ]


def plan_step(
    table: Snapshot, target_bytes: int | None, *, by_day: bool = False, budget: float = 1.0
) -> list[list[str]]:
    """Return groups to merge between two batches, until their cost reaches the budget.

    Only files of similar size are merged, so that a row is rewritten a few times in all. With
    `by_day`, only files of one UTC day are merged, so that old rows can expire as whole files.
    Without `target_bytes`, a group is small enough for a batch to wait for it.
    """
    limit = target_bytes or jobs.STEP_BYTES
    rows_max = file_rows(table) or (math.inf if target_bytes else jobs.STEP_ROWS)
    groups: list[list[str]] = []
    unsorted = _unsorted(table)
    for similar in _due(table, limit, rows_max, by_day, unsorted):
        for group in _packed(table, similar[: jobs.STEP_FILES], limit, rows_max):
            if budget <= 0:
                return groups
            if len(group) > 1 or group[0] in unsorted:
                groups.append(group)
                budget -= jobs.cost_of(table, group)
    return groups


def _unsorted(table: Snapshot) -> set[str]:
    """Return the files of a tag table that have yet to be sorted."""
    if not sorting.is_sortable(table.columns):
        return set()
    files = (file for file in table.files if not sorting.is_sorted(file))
    return {file for file in files if DELETED not in table.files[file]}


def _due(
    table: Snapshot, target_bytes: int, rows_max: float, by_day: bool, unsorted: set[str]
) -> Iterator[list[str]]:
    """Yield lists of files of one partition that are worth merging or sorting now."""
    stored = table.files
    quiet_ms = (time.time() - QUIET_S) * 1_000
    sizes, rows, times = map(stored.column, ("size_bytes", "num_records", "modification_time"))
    small = [path for path, size in sizes.items() if size <= target_bytes / 2]
    small = [path for path in small if (rows[path] or 0) <= rows_max / 2]
    yield from ([path] for path in sorted(unsorted.difference(small)))
    if by_day or sorting.is_sortable(table.columns):
        # Most files of an old table are the only small one of their day.
        days = {path: sorting.day_of(path, times[path]) for path in small}
        counts = Counter(days.values())
        small = [p for p in small if times[p] >= quiet_ms or counts[days[p]] > 1 or p in unsorted]
    partitions = _by_partition(table, small, by_day)
    active = []
    for files in partitions:
        if stored[files[-1]]["modification_time"] < quiet_ms:
            yield files
        else:
            active.append(files)
    for files in active:
        enough = max(TIER_FILES_MIN, min(TIER_FILES_MAX, TABLE_TIER_FILES // len(active)))
        tiers = defaultdict(list)
        for file in files:
            tiers[bisect(TIER_BYTES, stored[file]["size_bytes"])].append(file)
        yield from (tier for tier in tiers.values() if len(tier) >= enough)


def _by_partition(table: Snapshot, files: Iterable[str], by_day: bool = False) -> list[list[str]]:
    """Return each partition's files, oldest first.

    In a tag table, and if rows expire, each day is a partition.
    """
    by_day = by_day or table.transaction_version(EXPIRY) is not None
    by_day = by_day or sorting.is_sortable(table.columns)
    stored = table.files
    columns = table.metadata().partition_columns
    partitions = defaultdict(list)
    for file in sorted(files, key=lambda each: (stored[each]["modification_time"], each)):
        if DELETED in stored[file]:  # only Delta itself can apply a deletion vector
            continue
        day = sorting.day_of(file, stored[file]["modification_time"]) if by_day else None
        partitions[day, *(stored[file][f"partition.{name}"] for name in columns)].append(file)
    return list(partitions.values())


def _packed(table: Snapshot, files: Iterable[str], limit: int, rows_max: float) -> list[list[str]]:
    """Divide files into groups that each fit into one file."""
    groups: list[list[str]] = []
    group: list[str] = []
    bytes_left = -1
    rows_left = rows_max
    for file in files:
        size = table.files[file]["size_bytes"]
        rows = table.files[file]["num_records"] or 0
        if size >= limit or rows > rows_max / 2 or sorting.is_full(file):
            groups.append([file])
            continue
        if size > bytes_left or rows > rows_left:
            group = []
            groups.append(group)
            bytes_left = limit
            rows_left = rows_max
        group.append(file)
        bytes_left -= size
        rows_left -= rows
    return groups


def file_rows(table: Snapshot) -> int | None:
    """Return the most rows that a file of this table should have, if there is a limit."""
    if UPSERT in table.metadata().configuration:
        return UPSERT_FILE_ROWS
    return sorting.FILE_ROWS if sorting.is_sortable(table.columns) else None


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


def merging(
    lake: Lake,
    name: str,
    table: Snapshot,
    groups: Sequence[Sequence[str]],
    *,
    is_step: bool = False,
) -> jobs.MaintenanceWork[None]:
    """Plan to replace each group of one partition's files by one file, or one per day of tags.

    With `is_step`, no time is spent on the encodings of a file that later steps will merge again.
    The commit raises CommitFailedError if another writer has changed one of them.
    """
    replaced = frozenset(file for files in groups for file in files)
    features.check_readable(table, replaced)

    def commit(results: list[Written]) -> None:
        actions: list[Action] = []
        for files, written in zip(groups, results, strict=True):
            actions += replacement(table, files, written)
        if actions:
            lake.commit_actions(name, table, actions, is_unaffected=partial(are_intact, replaced))

    merge = merge_task(table)
    tasks = []
    for files in groups:
        inputs = [jobs.stored_file(table, file) for file in files]
        compact = not is_step or _may_stay(table, files)
        tasks.append(partial(merge, table.root, table.columns, inputs, compact=compact))
    return jobs.MaintenanceWork(tasks, commit, replaced, jobs.cost_of(table, replaced))


def merge_task(table: Snapshot) -> Callable[..., Written]:
    """Return the function that merges this table's files."""
    return sorting.sort_files if sorting.is_sortable(table.columns) else merge_files


def _may_stay(table: Snapshot, files: Sequence[str]) -> bool:
    """Return whether merging these files gives a large one, or the last of a quiet partition."""
    entries = [table.files[file] for file in files]
    size: int = sum(entry["size_bytes"] for entry in entries)
    rows: int = sum(entry["num_records"] or 0 for entry in entries)
    newest_ms: int = max(entry["modification_time"] for entry in entries)
    is_large = size > jobs.STEP_BYTES / 2 or rows > (file_rows(table) or jobs.STEP_ROWS) / 2
    return is_large or newest_ms < (time.time() - QUIET_S) * 1_000


def are_intact(files: Iterable[str], table: Snapshot) -> bool:
    """Return whether a version has these files with all of their rows."""
    return all(file in table.files and DELETED not in table.files[file] for file in files)


def replacement(table: Snapshot, files: Sequence[str], written: Written) -> list[Action]:
    """Sync a task's files, and return the actions that put them in place of those it has read."""
    columns = listed_columns(table) or []
    partition_by = table.metadata().partition_columns
    actions = [removal(table, file, data_change=False) for file in files]
    for new in reported_files(table.root, written):
        added = add_action(table.root, new, columns, partition_by, data_change=False)
        # Rows with a wrong clock expire by this time, so a rewrite must not renew it.
        added.modification_time = max(table.files[file]["modification_time"] for file in files)
        actions.append(added)
    return actions


def removal(table: Snapshot, file: str, *, data_change: bool) -> Action:
    """Return the action that removes one of a table's files."""
    size = table.files[file]["size_bytes"]
    return removal_action(table.root, file, size, table.partition(file), data_change=data_change)
