"""The commits that deltalake composes: a new table, a table feature, and a deletion by predicate.

deltalake syncs nothing, so a power cut could leave an empty commit, or one whose data files are
empty. For a local table it therefore commits to a temporary copy, whose new files are then stored
durably. An object store needs no such step, but a new table takes fewer requests with it.
"""

import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from deltalake import DeltaTable
from deltalake.exceptions import CommitFailedError

from orderwire.base.files import make_directories
from orderwire.base.tabular.locations import Location, put, walk_files
from orderwire.pipeline.errors import InterferenceError
from orderwire.pipeline.storage import commits
from orderwire.pipeline.storage.catalog import TableCatalog
from orderwire.pipeline.storage.conditional_put import put_if_absent
from orderwire.pipeline.storage.delta_log import LOG, commit_content, log_file, log_names
from orderwire.pipeline.storage.lake_files import sync_files
from orderwire.pipeline.storage.log_segment import temporary_table
from orderwire.pipeline.storage.snapshot import Snapshot, delta_arguments

ATTEMPTS_MAX = 15
Change = Callable[[DeltaTable], object]


def create(root: Location, **definition: Any) -> None:
    """Create a table with the arguments of `DeltaTable.create`, unless it exists."""
    with temporary_table() as folder:
        DeltaTable.create(folder, **definition)
        content = log_file(folder, 0).read_bytes()
    uri = root.as_uri() if isinstance(root, Path) else delta_arguments(root)["table_uri"]
    content = content.replace(folder.as_uri().encode(), uri.encode())
    if not any(name[0].isdigit() for name in log_names(root)):
        put_if_absent(log_file(root, 0), content)


def commit(catalog: TableCatalog, name: str, change: Change) -> None:
    """Let `change` make at most one commit to the newest version. Raises PipelineError."""
    root = catalog.path(name)
    if not isinstance(root, Path):
        change(catalog.delta(name))
        catalog.unpin(name)
        return
    for _ in range(ATTEMPTS_MAX):
        table = catalog.existing(name)
        catalog.unpin(name)
        with suppress(CommitFailedError):
            _commit_through_copy(table, root, change)
            return
    raise InterferenceError(f"other programs keep committing to table {name}; run again")


def _commit_through_copy(table: Snapshot, root: Path, change: Change) -> None:
    with table.copied() as folder:
        # deltalake finds the newest version only by its commit, even if that has a checkpoint.
        if not (newest := log_file(folder, table.version())).exists():
            put(newest, b'{"commitInfo":{}}\n', sync=False)
        change(DeltaTable(folder))
        content = commit_content(folder, table.version() + 1)
        files = [Path(path) for path, _ in walk_files(folder, skip=LOG)]
        for file in files:
            if not file.is_symlink():
                stored = root / file.relative_to(folder)
                make_directories(stored.parent)
                shutil.copyfile(file, stored)
                sync_files([stored])
    if content is not None:
        commits.publish(table, content)
