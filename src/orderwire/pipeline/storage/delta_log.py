"""Read from a Delta log what deltalake does not report."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

import pyarrow.parquet as pq

from orderwire.kernel.paths import local_path
from orderwire.pipeline.errors import InterferenceError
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


def logged_transaction(root: Location, version: int, application: str) -> int | None:
    """Return an application's last batch in the commits up to a version that have not expired."""
    while version >= 0 and (actions := read_commit(root, version)) is not None:
        for action in actions:
            if (transaction := action.get("txn")) and transaction["appId"] == application:
                return int(transaction["version"])
        version -= 1
    return None


def logged_field(root: Location, version: int, paths: Iterable[str], field: str) -> dict[str, Any]:
    """Return one field of the `add` action of each of these files, which a version must hold.

    deltalake omits `deletionVector`, and the `stats` of every column that follows a struct.
    Raises InterferenceError if the version expires meanwhile.
    """
    wanted, found = set(paths), dict[str, Any]()
    additions = _additions(root, version, field)
    while wanted:
        if (add := next(additions, None)) is None:
            raise InterferenceError(f"version {version} of {root} expired while it was read")
        if add["path"] in wanted:
            wanted.remove(add["path"])
            found[add["path"]] = add.get(field)
    return found


def _additions(root: Location, version: int, field: str) -> Iterator[Mapping[str, Any]]:
    """Yield `add` actions, so that the first of each of a version's files is the one in effect."""
    number = version
    while number >= 0:
        with suppress(FileNotFoundError):
            yield from _in_checkpoint(root, log_file(root, number, "checkpoint.parquet"), field)
        if (actions := read_commit(root, number)) is None:
            break
        yield from (action["add"] for action in actions if action.get("add"))
        number -= 1
    # Other writers' checkpoints may have several parts, or a UUID in their names.
    for file in (root / "_delta_log").glob("[0-9]*.checkpoint.*"):
        is_in_range = number <= int(file.name.partition(".")[0]) <= version
        if is_in_range and file.suffix in (".json", ".parquet"):
            yield from _in_checkpoint(root, file, field)


def _in_checkpoint(root: Location, file: Location, field: str) -> Iterator[Mapping[str, Any]]:
    if file.suffix == ".json":
        actions = [json.loads(line) for line in file.read_bytes().splitlines() if line.strip()]
    else:
        with open_input(file) as opened:
            columns = ["add.path", f"add.{field}", "sidecar.path"]
            actions = pq.ParquetFile(opened).read(columns).to_pylist()
    for action in actions:
        if add := action.get("add"):
            yield add
        elif sidecar := action.get("sidecar"):
            name = unquote(sidecar["path"].rpartition("/")[2])
            yield from _in_checkpoint(root, root / "_delta_log" / "_sidecars" / name, field)
