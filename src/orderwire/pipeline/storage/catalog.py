"""The tables in a lake's folder, and what their Delta logs record. Needs no Spark."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
from deltalake import DeltaTable
from deltalake.exceptions import DeltaError, TableNotFoundError

from orderwire.base.paths import UnsupportedLocationError
from orderwire.base.tabular.locations import Location, locate, open_input
from orderwire.pipeline.errors import LakeError, LakeLocationError, OptionError
from orderwire.pipeline.storage import checkpoints, delta_log, features, parts
from orderwire.pipeline.storage.concurrency import concurrently
from orderwire.pipeline.storage.snapshot import Snapshot, delta_arguments
from orderwire.pipeline.storage.tables import TABLES

_MISREAD = re.compile(r"%[0-9A-Fa-f]{2}|[\\\x00-\x1f\x7f\udc80-\udcff]")
"""deltalake decodes a path twice and turns backslashes into slashes: it opens another table."""
_TABLE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,199}")
EXPIRY = "expiry"
"""The application whose transaction version counts the rows that retention has removed."""
_pinned: ContextVar[Mapping["TableCatalog", set[str]]] = ContextVar("pinned")


class TableCatalog:
    """The part of `Lake` that finds and opens tables. It keeps each one's newest version open."""

    def __init__(self, root: Location | str) -> None:
        """Take a path, or a file:// or s3:// URL. Raises LakeLocationError for any other."""
        try:
            self.root = locate(root).absolute()
        except UnsupportedLocationError as error:
            raise LakeLocationError(str(error)) from None
        self._names = set(TABLES)
        """The tables that are built in, declared or discovered. They need not exist."""
        self._newest: dict[str, Snapshot | None] = {}
        """What the last lookup or commit of each table has found."""
        resolved = self.root.resolve() if isinstance(self.root, Path) else self.root
        if found := _MISREAD.search(str(resolved)):
            raise LakeLocationError(
                f"{str(self.root)!r}: the Delta library cannot use a path that contains "
                f"{found[0]!r}; choose another folder"
            )

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the open tables, which cannot be pickled."""
        return vars(self) | {"_newest": {}}

    def declare(self, name: str) -> None:
        """Accept the name of a user table that may not exist yet. Raises OptionError."""
        if not _TABLE.fullmatch(name):
            raise OptionError(
                f"invalid table name {name!r}; expected up to 200 letters, digits, '.', '_' or "
                "'-', starting with a letter or digit"
            )
        self._names.add(name)

    def adopt(self, name: str) -> None:
        """Internal: accept an existing folder, whatever name another program has given it."""
        self._names.add(name)

    def path(self, name: str) -> Location:
        """The table's folder. Raises LakeError unless it is built in, declared or exists."""
        if name not in self._names and name not in (known := self.discover()):
            raise LakeError(f"the lake has no table {name!r}; its tables: {', '.join(known)}")
        return self.root / name

    def tables(self) -> list[str]:
        """The tables that exist."""
        names = self.discover()
        found = concurrently(self.root, self._load, names)
        return [name for name, table in zip(names, found, strict=True) if table is not None]

    def discover(self) -> list[str]:
        """Internal: return the names that are built in, declared or have a log. It opens none."""

        def examine(name: str) -> None:
            if _TABLE.fullmatch(name) and (self.root / name / "_delta_log").is_dir():
                self._names.add(name)

        concurrently(self.root, examine, {each.name for each in self.root.glob("*")} - self._names)
        return [*TABLES, *sorted(self._names - set(TABLES))]

    @contextmanager
    def pinned(self, known: Iterable[str] = ()) -> Iterator[None]:
        """Internal: look for each table's newest version only once in this block.

        For the `known` tables, the last lookup or commit before the block counts. A commit to an
        outdated version fails and unpins its table, so that the usual retry follows. Only a
        deletion of files, or the diagnosis of a failure, must call `unpin` first.
        """
        outer = _pinned.get({})
        names = outer.get(self, set())
        names.update(name for name in known if name in self._newest)
        token = _pinned.set({**outer, self: names})
        try:
            yield
        finally:
            _pinned.reset(token)

    def unpin(self, name: str) -> None:
        """Internal: make the next use of a `pinned` table look for its newest version."""
        _pinned.get({}).get(self, set()).discard(name)

    def known_version(self, name: str) -> int | None:
        """Internal: return the version of the last lookup or commit, without any request."""
        table = self._newest.get(name)
        return None if table is None else table.version()

    def delta(self, name: str, version: int | None = None) -> DeltaTable:
        """Open a table with the `deltalake` package. Raises LakeError if it does not exist."""
        with suppress(DeltaError):
            return DeltaTable(**delta_arguments(self.path(name)), version=version)
        if (table := self._load(name, version)) and table.corrupt:
            self.repair_log(name, force=True)
        try:
            return DeltaTable(**delta_arguments(self.path(name)), version=version)
        except TableNotFoundError:
            raise self._missing(name) from None
        except DeltaError as error:
            raise self._unreadable(name, version, error) from None

    def repair_log(self, name: str, *, force: bool = False) -> None:
        """Internal: replace corrupt checkpoints. With `force`, also check the older ones."""
        if (table := self._load(name)) and (table.corrupt or force):
            checkpoints.repair_log(table.root)
            self.unpin(name)
            self._newest.pop(name, None)

    def version(self, name: str) -> int | None:
        """The table's newest version; None when there is no such table yet."""
        table = self.snapshot(name)
        return None if table is None else table.version()

    def recorded(self, name: str, application: str) -> int | None:
        """The last batch of this application that the table holds."""
        table = self.snapshot(name)
        return None if table is None else table.transaction_version(application)

    def files(self, name: str, version: int | None = None) -> list[str]:
        """The absolute paths of a version's data files, by default the newest version's.

        Raises LakeError if the files alone would give wrong rows, as with deletion vectors.
        """
        return sorted(self.partitions(name, version))

    def statistics(self, name: str, version: int | None = None) -> dict[str, dict[str, Any]]:
        """Return `size_bytes`, `num_records`, `min.COLUMN` and `max.COLUMN` per data file.

        A file with a deletion vector also has `deleted_records`, which `num_records` excludes.
        """
        if (table := self.snapshot(name, version)) is None:
            return {}
        return table.files.copies()

    def partitions(self, name: str, version: int | None = None) -> dict[str, parts.PartitionValues]:
        """Return the values of the partition columns per data file. See `files` for errors."""
        if (table := self.snapshot(name, version)) is None:
            return {}
        features.check_readable(table)
        return {path: table.partition(path) for path in table.files}

    def history(self, name: str) -> Iterator[dict[str, Any]]:
        """Yield the `commitInfo` and `version` of the commits that have not expired, newest first.

        Reads the log directly: `DeltaTable.history` finds nothing under a path that contains "#".
        """
        for version in range(self.version(name) or 0, -1, -1):
            if (commit := self.commit_info(name, version)) is None:
                return
            yield commit

    def commit_info(self, name: str, version: int) -> dict[str, Any] | None:
        """Return one entry of `history`; None if the commit has expired or does not exist."""
        if (actions := self.actions(name, version)) is None:
            return None
        return {**delta_log.commit_info(actions), "version": version}

    def actions(self, name: str, version: int) -> list[dict[str, Any]] | None:
        """Internal: return those of a commit; None if it has expired or does not exist."""
        table = self._newest.get(name) if name in _pinned.get({}).get(self, ()) else None
        if table and table.version() == version and (content := table.commit_content()):
            return delta_log.parse_commit(content)
        return delta_log.read_commit(self.path(name), version)

    def removals(self, name: str, after: int) -> tuple[list[str], bool]:
        """Return other programs' operations after a version that removed rows, and restores.

        They are listed newest first, with whether the history still reaches back that far.
        """
        operations = list[str]()
        newest = self.version(name) or 0
        for version in range(newest, after, -1):
            if (actions := self.actions(name, version)) is None:
                return operations, False
            if operation := delta_log.removal(actions):
                operations.append(operation)
        return operations, newest >= after

    def files_where(self, name: str, keep: Callable[[dict[str, Any]], bool]) -> list[str]:
        """The files whose statistics `keep` accepts.

        `keep` receives `num_records`, and `min.COLUMN` and `max.COLUMN` for each column that has
        statistics. See `files` for errors.
        """
        if (table := self.snapshot(name)) is None:
            return []
        files = sorted(path for path, file in table.files.copies().items() if keep(file))
        features.check_readable(table, files)
        return files

    def rows(self, name: str, version: int | None = None) -> int:
        """How many rows the table has, from its log. Files without statistics are opened."""
        if (table := self.snapshot(name, version)) is None:
            return 0
        if table.rows is not None:
            return table.rows
        total = 0
        for path, file in table.files.items():
            if file["num_records"] is None:
                with open_input(locate(path)) as opened:
                    total += pq.read_metadata(opened).num_rows
            else:
                total += file["num_records"]
        return total

    def expired_rows(self, name: str) -> int:
        """Internal: return how many rows the table's retention has removed."""
        return self.recorded(name, EXPIRY) or 0

    def rows_ever(self, name: str) -> int:
        """Internal: return the sum of `rows` and `expired_rows` in one version."""
        if (table := self.snapshot(name)) is None:
            return 0
        return self.rows(name, table.version()) + (table.transaction_version(EXPIRY) or 0)

    def existing(self, name: str, version: int | None = None) -> Snapshot:
        """Internal: like `snapshot`, but raises LakeError if there is no such table."""
        if (table := self.snapshot(name, version)) is None:
            raise self._missing(name)
        return table

    def snapshot(self, name: str, version: int | None = None) -> Snapshot | None:
        """Internal: return a version, by default the newest; None if there is no such table."""
        if (table := self._load(name, version)) is None:
            return None
        if name in TABLES and table.metadata().partition_columns:
            raise LakeError(
                f"{self.path(name)} uses partition columns, which this reader does not support in "
                "a built-in table; rewrite the table without them"
            )
        return table

    def _missing(self, name: str) -> LakeError:
        return LakeError(f"the lake {self.root} has no table {name!r} yet")

    def _unreadable(self, name: str, version: int | None, error: DeltaError) -> LakeError:
        wanted = "the newest version" if version is None else f"version {version}"
        return LakeError(f"{self.path(name)}: {wanted} cannot be opened: {error}")

    def _load(self, name: str, version: int | None = None) -> Snapshot | None:
        pinned = _pinned.get({}).get(self, set())
        table = self._newest.get(name)
        if version not in (None, table and table.version()):
            return self._open(name, version)
        if name in pinned:
            return table
        if table is None or not table.is_newest():
            if version is not None:
                return self._open(name, version)
            table = self._newest[name] = self._open(name, None)
        pinned.add(name)
        return table

    def _open(self, name: str, version: int | None) -> Snapshot | None:
        try:
            return Snapshot(self.path(name), version)
        except TableNotFoundError:
            return None
        except DeltaError as error:
            raise self._unreadable(name, version, error) from None
