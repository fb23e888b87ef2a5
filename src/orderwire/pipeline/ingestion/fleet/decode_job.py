"""One Spark task of the job that decodes a fleet's batch. It has the calls of many tables."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from orderwire.pipeline.ingestion.fleet.tasks import StagedRecords
from orderwire.pipeline.spark.steps import Call, call_each
from orderwire.pipeline.storage.staged_files import download_small

_Run = Callable[[Sequence[Call]], list[Any]]


def run_task(bundles: Sequence[tuple[_Run, Sequence[Call]]]) -> list[list[Any]]:
    """Return the results of each bundle. A table that may not be written gets its error instead."""
    parts = [item for _, calls in bundles for _, item in calls if isinstance(item, StagedRecords)]
    loaded = download_small([extent for part in parts for extent in part.extents])

    def with_content(item: Any) -> Any:
        return replace(item, loaded=loaded) if isinstance(item, StagedRecords) else item

    return [
        _outcomes(run, [(function, with_content(item)) for function, item in calls])
        for run, calls in bundles
    ]


def _outcomes(run: _Run, calls: Sequence[Call]) -> list[Any]:
    try:
        return run(calls)
    except OSError as error:
        if not is_denied(error):
            raise
        if len(calls) == 1:
            return [error]
    return [outcome for call in calls for outcome in _outcomes(call_each, [call])]


def is_denied(error: Exception) -> bool:
    """Return whether the file system or the object store has refused access."""
    return isinstance(error, PermissionError) or "AWS Error ACCESS_DENIED" in str(error)
