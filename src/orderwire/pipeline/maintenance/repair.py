"""Corrects the statistics that releases up to 0.6.0 wrote.

Their bounds of times have six decimals, which Spark's legacy parser misreads. A file with a long
text has no bounds at all.

A correction adds a file again without `dataChange`, so streams and the ingest's journal ignore it.
A property then marks the table, and its files are not checked again.
"""

import json
import logging
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any

import pyarrow as pa
from deltalake.exceptions import CommitFailedError
from deltalake.transaction import AddAction

from orderwire.pipeline.storage import batches, statistics
from orderwire.pipeline.storage.delta_log import logged_field
from orderwire.pipeline.storage.lake import REPAIR_ATTEMPTS_MAX, Lake
from orderwire.pipeline.storage.snapshot import DELETED, Snapshot

_LOG = logging.getLogger(__name__)
STEP_FILES = 250
_OTHER_THAN_MILLISECONDS = re.compile(r"\.(?!\d{3}(?!\d))")


def is_due(table: Snapshot) -> bool:
    """Return whether the table's files have yet to be checked. This reads nothing."""
    if statistics.listed_columns(table) is None:  # `Lake.repair` must choose the columns first
        return False
    return not statistics.CHECKED.items() <= table.metadata().configuration.items()


def step(lake: Lake, name: str, table: Snapshot) -> Snapshot:
    """Correct some files, and mark the table after the last one. Raises CommitFailedError."""
    corrected = dict(islice(_corrections(table), STEP_FILES))

    def is_unaffected(newer: Snapshot) -> bool:
        """Return whether all corrected files are still in a version, without deletion vectors.

        Adding a file again would undo its removal, or its deletion vector.
        """
        return all(file in newer.files and DELETED not in newer.files[file] for file in corrected)

    if corrected:
        actions = list(corrected.values())
        table = lake.commit_actions(name, table, actions, is_unaffected=is_unaffected)
    if len(corrected) == STEP_FILES:
        return table
    return lake.set_properties(name, table, statistics.CHECKED)


def correct_all(lake: Lake, name: str) -> None:
    """Take all steps that are due. Raises CommitFailedError."""
    conflicts = 0
    while is_due(table := lake.existing(name)):
        try:
            step(lake, name, table)
        except CommitFailedError:
            conflicts += 1
            if conflicts == REPAIR_ATTEMPTS_MAX:
                raise


def _corrections(table: Snapshot) -> Iterator[tuple[str, AddAction]]:
    """Yield the files whose statistics change. Only those that look outdated are opened."""
    columns = statistics.listed_columns(table) or []
    # Only Delta itself can add a file with a deletion vector.
    files = {entry["path"]: file for file, entry in table.files.items() if DELETED not in entry}
    for path, text in logged_field(table.root, table.version(), files, "stats").items():
        logged = json.loads(text or "{}")
        bounds = logged.get("minValues"), logged.get("maxValues")
        if not any(each is None or _has_misread_time(each, table.columns) for each in bounds):
            continue
        try:
            action = batches.restated(table, files[path], columns)
        except (FileNotFoundError, pa.ArrowInvalid) as error:
            _LOG.warning(
                "cannot correct the statistics of %s (%s); "
                "restore the file, and run `orderwire lake repair`",
                files[path],
                error,
            )
            continue
        if json.loads(action.stats) != logged:
            yield files[path], action


def _has_misread_time(bounds: Mapping[str, Any], fields: Iterable[pa.Field]) -> bool:
    for field in fields:
        bound = bounds.get(field.name)
        if bound is None:
            continue
        if pa.types.is_struct(field.type) and _has_misread_time(bound, field.type):
            return True
        if pa.types.is_timestamp(field.type) and _OTHER_THAN_MILLISECONDS.search(str(bound)):
            return True
    return False
