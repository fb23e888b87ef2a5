"""Read from a Delta log what deltalake does not report."""

import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.parquet as pq

from orderwire.base.parsing import UNREADABLE
from orderwire.base.paths import local_path
from orderwire.base.tabular.locations import Location, locate, walk_files
from orderwire.pipeline.errors import InterferenceError
from orderwire.pipeline.storage.objects import read_file

COMMIT_KEY = "orderwire"
"""The key of our metadata in a Delta commit's `commitInfo`."""
RESTORE = "RESTORE"
LOG = "_delta_log"
HINT = "_last_checkpoint"
CHECKPOINT = "checkpoint.parquet"
_PLAIN_PATH = re.compile(r"\w[-\w.]*(/\w[-\w.]*)*")
_UNWRITTEN_BLOCK = bytes(4_096)
"""A power cut can leave these anywhere in a file, and Parquet may decode them without an error."""


class CorruptCheckpointError(Exception):
    """A file of a checkpoint cannot be decoded."""


def log_file(root: Location, version: int, suffix: str = "json") -> Location:
    """Return the commit or the checkpoint of a version."""
    return root / f"{LOG}/{version:020}.{suffix}"


def log_names(root: Location) -> Iterator[str]:
    """Yield the names in a log. Unlike `Path.glob`, this does not hold them all in memory."""
    if isinstance(root, Path):
        with suppress(FileNotFoundError, NotADirectoryError), os.scandir(root / LOG) as entries:
            yield from (entry.name for entry in entries)
    else:
        yield from (file.name for file in (root / LOG).glob("*"))


def data_file(root: Location, path: str) -> str:
    """Return the absolute location of a file that the log names by a relative or absolute URI."""
    if path.startswith("file:"):
        return str(local_path(path))
    if path.startswith(("s3://", "s3a://")):
        return str(locate(unquote(path)))
    if _PLAIN_PATH.fullmatch(path):  # ten times faster
        return f"{root}/{path}"
    return str(root / unquote(path))


def data_file_sizes(root: Location, paths: Iterable[str]) -> dict[str, int]:
    """Return the sizes of those of a table's files that exist, and possibly of others.

    A listing also has a week of replaced files, but it saves requests to an object store.
    """
    if not isinstance(root, Path):
        return {path: info.size for path, info in walk_files(root, skip=LOG)}
    sizes = {}
    for path in paths:
        with suppress(FileNotFoundError, NotADirectoryError):
            sizes[path] = os.path.getsize(path)
    return sizes


def log_json(value: Any) -> str:
    """Encode JSON for the log. deltalake misreads some escaped characters beyond U+1FFFF."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def commit_content(root: Location, version: int) -> bytes | None:
    """Return the bytes of a commit; None if it has expired or does not exist."""
    try:
        if isinstance(root, Path):  # a vacuum reads a week of commits, and a Path doubles the time
            with open(f"{root}/{LOG}/{version:020}.json", "rb", buffering=0) as file:
                return file.read()
        return read_file(log_file(root, version))
    except FileNotFoundError:
        return None


def read_commit(root: Location, version: int) -> list[dict[str, Any]] | None:
    """Return the actions of a commit; None if it has expired or does not exist."""
    if (content := commit_content(root, version)) is None:
        return None
    return parse_commit(content)


def parse_commit(content: bytes) -> list[dict[str, Any]]:
    """Return the actions in a JSON file of the log."""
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
    wanted = set(paths)
    found = dict[str, Any]()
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
        yield from _in_checkpoint(root, log_file(root, number, CHECKPOINT), field)
        if (actions := read_commit(root, number)) is None:
            break
        yield from (action["add"] for action in actions if action.get("add"))
        number -= 1
    # Other writers' checkpoints may have several parts, or a UUID in their names.
    for file in (root / LOG).glob("[0-9]*.checkpoint.*"):
        is_in_range = number <= int(file.name.partition(".")[0]) <= version
        if is_in_range and file.suffix in (".json", ".parquet"):
            yield from _in_checkpoint(root, file, field)


def _in_checkpoint(root: Location, file: Location, field: str) -> Iterator[Mapping[str, Any]]:
    columns = ["add.path", f"add.{field}", "sidecar.path"]
    try:
        actions = checkpoint_actions(file.name, file.read_bytes(), columns)
    except (FileNotFoundError, CorruptCheckpointError):  # the commits before it have the same
        return
    yield from actions["add"]
    for sidecar in actions["sidecar"]:
        yield from _in_checkpoint(root, root / LOG / sidecar_name(sidecar), field)


def sidecar_name(action: Mapping[str, Any]) -> str:
    """Return the path below the log's folder of a further file of a checkpoint."""
    return f"_sidecars/{unquote(action['path']).rpartition('/')[2]}"


def checkpoint_actions(
    name: str, content: bytes, columns: Sequence[str], *, thorough: bool = False
) -> dict[str, list[Any]]:
    """Return some actions of a checkpoint's file, by kind. Raises CorruptCheckpointError.

    `columns` are names such as `add.path`. With `thorough`, the others must be intact too.
    """
    if not content or _UNWRITTEN_BLOCK in content:
        raise CorruptCheckpointError(name)
    kinds = {column.partition(".")[0] for column in columns}
    try:
        if name.endswith(".json"):
            lines = parse_commit(content)
            return {kind: [line[kind] for line in lines if line.get(kind)] for kind in kinds}
        file = pq.ParquetFile(pa.BufferReader(content))
        rows = file.read(None if thorough else columns, use_threads=False)
        rows.validate(full=thorough)
        stored = rows.column_names
        return {
            kind: rows[kind].drop_null().to_pylist() if kind in stored else [] for kind in kinds
        }
    except (pa.ArrowException, OSError, *UNREADABLE):
        raise CorruptCheckpointError(name) from None
