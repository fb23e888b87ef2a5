"""ROS 2 definitions for records that were logged without one, or with a wrong one."""

import logging
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING

from orderwire.base.extras import optional_imports
from orderwire.pipeline.decoding.options import TypeFiles
from orderwire.pipeline.errors import OptionError
from orderwire.records.schemas import Schema, SchemaError
from orderwire.records.schemas.verification import definition_hash

if TYPE_CHECKING:
    from orderwire.records.schemas.ros2 import Ros2Types

_LOG = logging.getLogger(__name__)
SUFFIXES = (".msg", ".srv", ".action", ".idl")
_SHOWN_MAX = 300


def paths_of(files: TypeFiles) -> list[Path]:
    """Return one path or several as a list."""
    return [Path(files)] if isinstance(files, str | PathLike) else [Path(each) for each in files]


class SuppliedTypes:
    """The user's files, and the standard types. Raises OptionError for a path without any."""

    def __init__(self, paths: Iterable[Path]) -> None:
        self._paths = list(paths)
        self._types = _indexed(self._paths) if self._paths else None
        self._searched: set[str] = set()
        """The types for which `_add_loose_files` has run."""

    def candidates(self, logged: Schema) -> list[Schema]:
        """Return the usable definitions of a logged type, the preferred one first.

        One logged schema can cover different payloads, such as those of robots with two releases.
        """
        found = []
        problem = None
        try:
            found += self._supplied(logged.name)
        except SchemaError as error:
            problem = error
        with suppress(SchemaError):
            logged.decoder()
            found.append(logged)
        with suppress(SchemaError):
            standard = self._standard.candidates(logged.name)
            fields = logged.field_type() if logged in found else None
            others = [each for each in standard if each.field_type() != fields]
            if fields is None or others != standard:  # the bridge may have guessed the release
                found += others
        if problem and (not found or self._has_file_for(logged.name)):
            _LOG.warning("the supplied files do not define %r: %s", logged.name, problem)
        return list(dict.fromkeys(found))

    def with_hash(self, logged: Schema, type_hash: str) -> Schema:
        """Return the version of a logged type that its writer has. Raises SchemaError."""
        if definition_hash(logged) == type_hash:
            return logged
        if logged.name not in self._searched:  # a missing hash is looked up in every batch
            self._searched.add(logged.name)
            self._add_loose_files(logged.name)
        types = self._types or self._standard
        if found := types.with_hash(logged.name, type_hash):
            return found
        problem = ""
        try:
            types.schema(logged.name)
        except SchemaError as error:  # which names a missing part or an unusable file
            problem = f" ({str(error)[:_SHOWN_MAX]})"
        raise SchemaError(
            f"no definition of {logged.name[:_SHOWN_MAX]!r} has its writer's hash {type_hash}"
            f"{problem}; unless its bridge logs one later, supply that version's .msg or .idl "
            "files, and those of the types that it uses, with --types"
        )

    @cached_property
    def _standard(self) -> "Ros2Types":
        return _indexed([])

    def of_file(self, file: Path, name: str) -> Schema:
        """Return the type in one of the files, for records that do not name theirs."""
        folder = file.absolute().parent
        package = folder.parent.name if folder.name == "msg" else "unknown"
        name = name or f"{package}/msg/{file.stem}"
        try:
            if supplied := self._supplied(name):
                return supplied[0]
            problem = f"it does not define {name}"
        except SchemaError as error:
            problem = str(error)
        raise OptionError(f"schema file {file}: {problem}. See --message-type and --types")

    def _supplied(self, name: str) -> list[Schema]:
        """Return the type if the files define a part of it. Raises SchemaError."""
        if self._types is None:
            return []
        self._add_loose_files(name)
        if not self._types.is_supplied(name):
            return []
        versions = self._types.candidates(name)  # several if it uses a type that releases changed
        for version in versions:
            version.decoder()
        return versions

    def _add_loose_files(self, name: str) -> None:
        """A file outside a package is matched by its name. It may use the types beside it."""
        if self._types is None:
            return
        package, _, short_name = name.rpartition("/")
        for file in self._msg_files(short_name):
            folder = file.absolute().parent
            if folder.name != "msg" or f"{folder.parent.name}/msg" == package:
                for each in folder.glob("*.msg"):
                    is_named = any(each == path.absolute() for path in self._paths)
                    if is_named or not self._is_standard(f"{package}/{each.stem}"):
                        self._types.add(f"{package}/{each.stem}", each)

    def _is_standard(self, name: str) -> bool:
        try:
            self._standard.schema(name)
        except SchemaError:
            return False
        return True

    def _msg_files(self, short_name: str) -> list[Path]:
        """Return a type's files among the paths, and directly inside them."""
        files = (f for p in self._paths for f in (p.iterdir() if p.is_dir() else [p]))
        return [file for file in files if file.name == f"{short_name}.msg"]

    def _has_file_for(self, name: str) -> bool:
        files = (f for p in self._paths for f in (p.rglob("*") if p.is_dir() else [p]))
        return any(f.stem == name.rpartition("/")[2] and f.suffix in SUFFIXES for f in files)


def _indexed(paths: list[Path]) -> "Ros2Types":
    with optional_imports():
        from orderwire.records.schemas.ros2 import Ros2Types

    try:
        return Ros2Types(paths)
    except SchemaError as error:
        raise OptionError(str(error)) from None
