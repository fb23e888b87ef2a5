"""Read from a Delta log what deltalake does not report."""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any
from urllib.parse import unquote

import pyarrow.parquet as pq

from orderwire.kernel.paths import local_path
from orderwire.trace.locations import Location, locate, open_input

COMMIT_KEY = "orderwire"
"""The key of our metadata in a Delta commit's `commitInfo`."""
RESTORE = "RESTORE"


def log_file(root: Location, version: int, suffix: str = "json") -> Location:
    """Return the commit or the checkpoint of a version."""
    return root / "_delta_log" / f"{version:020}.{suffix}"


def data_file(root: Location, path: str) -> str:
    """Return the absolute location of a file that the log names by a relative or absolute URI."""
    if path.startswith("file:"):
        return str(local_path(path))
    if path.startswith(("s3://", "s3a://")):
        return str(locate(unquote(path)))
    return str(root / unquote(path))


def log_json(value: Any) -> str:
    """Encode JSON for the log. deltalake misreads some escaped characters beyond U+1FFFF."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def commit_content(root: Location, version: int) -> bytes | None:
    """Return the bytes of a commit; None if it has expired or does not exist."""
    try:
        return log_file(root, version).read_bytes()
    except FileNotFoundError:
        return None


def read_commit(root: Location, version: int) -> list[dict[str, Any]] | None:
    """Return the actions of a commit; None if it has expired or does not exist."""
    if (content := commit_content(root, version)) is None:
        return None
    return [json.loads(line) for line in content.splitlines() if line.strip()]


def commit_info(actions: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the `commitInfo` among a commit's actions. It is optional."""
    return next((action["commitInfo"] for action in actions if "commitInfo" in action), None) or {}


def removal(actions: Sequence[Mapping[str, Any]]) -> str | None:
    """Return the operation of another program's commit if it removed rows, or is a restore.

    Only a `remove` action with `dataChange` takes rows out of a table. That includes a deletion
    vector, for which the writer removes the file and adds it again. A restore counts even without
    one, because it also undoes batches that added no file.
    """
    info = commit_info(actions)
    if COMMIT_KEY in info:
        return None
    operation: str = info.get("operation") or "UNKNOWN"
    removed = (action["remove"] for action in actions if action.get("remove"))
    changes_data = any(file.get("dataChange", True) for file in removed)
    return operation if changes_data or operation == RESTORE else None


def logged_statistics(root: Location, version: int, paths: Iterable[str]) -> dict[str, str | None]:
    """Return the statistics of a version's files as JSON, where the log has them.

    deltalake omits those of every column that follows a struct.
    """
    wanted, found = set(paths), {}
    for number in range(version, -1, -1):
        if not wanted:
            break
        try:
            with open_input(log_file(root, number, "checkpoint.parquet")) as opened:
                actions = pq.ParquetFile(opened).read(["add.path", "add.stats"]).to_pylist()
            complete = True
        except FileNotFoundError:
            actions, complete = read_commit(root, number), False
        for action in actions or ():
            if (add := action.get("add")) and add["path"] in wanted:
                wanted.remove(add["path"])
                found[add["path"]] = add.get("stats")
        if complete or actions is None:
            break
    return found
