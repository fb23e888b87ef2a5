"""The commit of a batch's finished files, and which commits of other writers it may follow."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from deltalake.transaction import AddAction

from orderwire.base.tabular.locations import Location, locate
from orderwire.pipeline.errors import InterferenceError
from orderwire.pipeline.storage import delta_log, statistics
from orderwire.pipeline.storage.commits import Action
from orderwire.pipeline.storage.snapshot import Snapshot

Describe = Callable[[Mapping[str, Mapping[str, Any]]], Mapping[str, Any]]
"""Called before a commit with the statistics of each new file; returns metadata for the commit."""


@dataclass(frozen=True)
class Guarded:
    """A `Describe` whose metadata depends on the state of the table."""

    describe: Describe
    recheck: Callable[[], None]
    """Runs whenever another commit has come first, and raises if this one must not follow."""

    def __call__(self, files: Mapping[str, Mapping[str, Any]]) -> Mapping[str, Any]:
        """See `Describe`."""
        return self.describe(files)


def file_actions(
    table: Snapshot, files: Sequence[Location], removed: Sequence[str]
) -> tuple[list[Action], dict[str, dict[str, Any]]]:
    """Return the actions that replace `removed` by `files`, and the statistics of each new file."""
    root = table.root
    stored = table.files
    actions: list[Action] = [
        statistics.removal_action(root, path, stored[path]["size_bytes"], table.partition(path))
        for path in removed
    ]
    added: dict[str, dict[str, Any]] = {}
    columns = statistics.listed_columns(table) or []
    partition_by = table.metadata().partition_columns
    for file in files:
        action = statistics.add_action(root, file, columns, partition_by)
        actions.append(action)
        found = json.loads(action.stats)
        added[str(file)] = {"num_records": found["numRecords"]} | {
            f"{bound}.{column}": value
            for bound in ("min", "max")
            for column, value in found.get(f"{bound}Values", {}).items()
        }
    return actions, added


def restated(table: Snapshot, file: str, columns: Sequence[str]) -> AddAction:
    """Return the action that gives one of a table's files new statistics, and changes no row."""
    action = statistics.add_action(table.root, locate(file), columns, data_change=False)
    action.partition_values = statistics.partition_strings(table.partition(file))
    action.modification_time = table.files[file]["modification_time"]
    return action


def takes_files_of(newer: Snapshot, table: Snapshot) -> bool:
    """Return whether files and statistics that were written for `table` suit a later version.

    They do after comments, other properties and added columns.
    """
    now = newer.metadata()
    before = table.metadata()
    types = dict(zip(newer.columns.names, newer.columns.types, strict=True))
    return (
        (now.id, now.partition_columns) == (before.id, before.partition_columns)
        and statistics.listed_columns(newer) == statistics.listed_columns(table)
        and all(types.get(column.name) == column.type for column in table.columns)
    )


def only_metadata_changed(table: Snapshot, newer: Snapshot) -> bool:
    """Return whether no commit between two versions changed a file or a transaction version."""
    for version in range(table.version() + 1, newer.version() + 1):
        actions = delta_log.read_commit(table.root, version)
        if actions is None or any(action.keys() & {"add", "remove", "txn"} for action in actions):
            return False
    return newer.version() > table.version()


def check_present(files: Sequence[Location]) -> None:
    """Raise InterferenceError if a VACUUM with a short retention has deleted uncommitted files."""
    for file in files:
        if not file.exists():
            raise InterferenceError(f"{file} was deleted before it was committed; run again")
