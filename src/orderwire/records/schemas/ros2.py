"""Finds the definitions of ROS 2 types in the user's files and in rosbags' standard types."""

import io
import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache, lru_cache
from itertools import islice
from pathlib import Path

from orderwire.base.text import encoding_of
from orderwire.records.schemas.choice import Choice
from orderwire.records.schemas.definitions import (
    full_name,
    interface_of,
    parse_idl,
    parse_msg,
    references,
)
from orderwire.records.schemas.fields import SchemaError
from orderwire.records.schemas.ros2_hash import hash_of
from orderwire.records.schemas.ros2_standard import (
    DEFAULT_RELEASE,
    LAST_UNDESCRIBED_RELEASE,
    RELEASES,
    implied_fields,
    release_from_environment,
    standard_text,
)
from orderwire.records.schemas.ros2_text import Closure, Definition, schema_of
from orderwire.records.schemas.schema import Schema

PAYLOADS_MAX = 1_000
"""How many of a recording's payloads are read to choose their definition."""
COMBINATIONS_MAX = 256
"""How many combinations of the versions of a type's parts are compared with a hash."""
_SUFFIXES = (".msg", ".srv", ".action", ".idl")
_STRUCT = re.compile(r"\bstruct\s+(\w+)")


class _UnknownTypeError(SchemaError):
    """Neither the files nor the release that was tried define a type."""


class Ros2Types:
    """Looks up types by name. Raises `SchemaError`.

    A few standard types differ between releases. The default is that of $ROS_DISTRO, or of Jazzy.

    Args:
        paths: `.msg`, `.srv`, `.action` and `.idl` files, or folders that are searched recursively.
            Except in IDL, a file's package is the name of its folder, or of the folder above `msg`,
            `srv` or `action`.
    """

    def __init__(self, paths: Iterable[str | os.PathLike[str]] = ()) -> None:
        self._release = release_from_environment()
        self._paths = [*map(Path, [paths] if isinstance(paths, str | os.PathLike) else paths)]
        self._interfaces: dict[str, list[Path]] = {}
        """The files of each name. The first is the default."""
        self._idl: dict[str, list[Path]] = {}
        """By struct name. Files are parsed on demand, because a ROS installation has thousands."""
        self._given: dict[str, Definition | None] = {}
        self._candidates: dict[tuple[str, str], list[Schema]] = {}
        for path in self._paths:
            if not self._search(path):
                raise SchemaError(
                    f"{path} is not a .msg or .idl file, a .srv or .action file, or a folder that "
                    "has one"
                )

    def _search(self, path: Path) -> bool:
        """Add the files at or below a path, and return whether there are any."""
        if path.is_dir():
            found = sorted(path.rglob("*"))
        else:
            found = [path] if path.exists() else []
        files = [each for each in found if each.suffix.lower() in _SUFFIXES]
        for file in files:
            kind = file.suffix.lower().removeprefix(".")
            folder = file.absolute().parent
            if kind == "idl":
                with suppress(OSError):  # its types are then reported as unknown
                    for struct in set(_STRUCT.findall(_text(file))):
                        self._idl.setdefault(struct, []).append(file)
            else:
                package = (folder.parent if folder.name == kind else folder).name
                self.add(f"{package}/{kind}/{file.stem}", file)
        return bool(files)

    def searched_again(self) -> "Ros2Types":
        """Internal: return the types at the same paths now. An update may have removed a path."""
        types = Ros2Types()
        types._paths = self._paths
        for path in self._paths:
            with suppress(OSError):
                types._search(path)
        return types

    def add(self, name: str, file: Path) -> None:
        """Internal: take a type from a `.msg`, `.srv` or `.action` file in any folder."""
        interface = interface_of(name)
        others = [each for each in self._interfaces.get(interface, ()) if each != file]
        self._interfaces[interface] = [file, *others]
        self.reread()

    def reread(self) -> None:
        """Internal: read each file again when it is next needed."""
        self._given.clear()
        self._candidates.clear()

    def is_supplied(self, name: str) -> bool:
        """Internal: return whether a file defines this type or one that it uses."""
        return any(self._given[each] for each in self._default(name))

    def schema(self, name: str) -> Schema:
        """Return a type with its dependencies: as `ros2msg` if all have a `.msg` file."""
        return schema_of(self._default(name))

    def type_hash(self, name: str) -> str:
        """Return the `RIHS01_` hash that ROS 2 advertises for a type."""
        return _hash(self._default(name))

    def with_hash(self, name: str, type_hash: str) -> Schema | None:
        """Return the version of a type that has this hash, if it is known.

        This reads the files again, and considers every file and release that defines a part.
        """
        versions_of = cache(self._every_version)
        exact = name.replace("::", "/")
        root = exact if versions_of(exact) else full_name(name)
        for types in islice(_combinations({}, [root], versions_of), COMBINATIONS_MAX):
            with suppress(SchemaError):
                if types and _hash(types) == type_hash:
                    return schema_of(types)
        return None

    def _every_version(self, name: str) -> list[Definition]:
        """Return the different definitions of one type, without those of unusable files."""
        found = []
        for file in self._interfaces.get(interface_of(name)) or self._idl_files(name):
            with suppress(OSError, SchemaError):
                found.append(_read(file, name))
        found += [_built_in(name, release) for release in (DEFAULT_RELEASE, *RELEASES)]
        versions: list[Definition] = []
        for each in filter(None, found):
            if all(each.fields != other.fields for other in versions):
                versions.append(each)
        return versions

    def _idl_files(self, name: str) -> list[Path]:
        return self._idl.get(name.rpartition("/")[2], [])

    def candidates(self, name: str, release: str | None = None) -> list[Schema]:
        """Return the versions that a writer without a type hash may have, most likely first."""
        release = release or self._release or LAST_UNDESCRIBED_RELEASE
        if (name, release) not in self._candidates:
            (_, first), *others = self._versions(name, release)
            # Lyrical changed a type without changing its size, so no payload could rule it out.
            likely = [first, *(types for each, types in others if each <= DEFAULT_RELEASE)]
            self._candidates[name, release] = list(dict.fromkeys(map(schema_of, likely)))
        return self._candidates[name, release]

    def fitting(self, name: str, payloads: Iterable[bytes]) -> Schema:
        """Return the version that decodes recorded payloads, reading only as many as it takes."""
        candidates = self.candidates(name, LAST_UNDESCRIBED_RELEASE)
        if len(candidates) == 1:
            return candidates[0]
        choice = Choice(candidates)
        for payload in islice(payloads, PAYLOADS_MAX):
            with suppress(SchemaError):  # reported where the payloads are decoded
                choice.check(payload)
            if choice.is_settled:
                break
        return choice.schema

    def _default(self, name: str) -> Closure:
        _, types = next(self._versions(name, self._release or DEFAULT_RELEASE))
        return types

    def _versions(self, name: str, first: str) -> Iterator[tuple[str, Closure]]:
        """Yield at least one release that has a type, with its definition there."""
        releases = dict.fromkeys([first, *RELEASES])
        reasons = []
        for release in releases:
            try:
                yield release, self._closure(name, release)
            except _UnknownTypeError as error:
                reasons.append(str(error))
        if len(reasons) == len(releases):
            raise SchemaError(reasons[0])

    def _closure(self, name: str, release: str) -> Closure:
        exact = name.replace("::", "/")  # plain IDL has no `msg` module
        names = [exact if self._find(exact, release) else full_name(name)]
        types = {}
        for each in names:
            if (definition := self._find(each, release)) is None:
                used = "" if each == names[0] else f", which {names[0]} uses"
                kind = next((kind for kind in ("srv", "action") if f"/{kind}/" in each), "msg")
                raise _UnknownTypeError(
                    f"unknown ROS 2 type {each}{used}; provide its .{kind} or .idl file"
                )
            types[each] = definition
            names += [n for n in dict.fromkeys(references(definition.fields)) if n not in names]
        return types

    def _find(self, name: str, release: str) -> Definition | None:
        if name not in self._given:
            self._given[name] = self._load(name)
        return self._given[name] or _built_in(name, release)

    def _load(self, name: str) -> Definition | None:
        own = self._interfaces.get(interface_of(name))
        for file in own[:1] if own else self._idl_files(name):
            try:
                if definition := _read(file, name):
                    return definition
            except (OSError, SchemaError) as error:
                raise SchemaError(f"cannot use {file}: {error}") from None
        return None


def _combinations(
    chosen: Closure, needed: list[str], versions_of: Callable[[str], list[Definition]]
) -> Iterator[Closure | None]:
    """Yield each way to add the needed types and their parts, or None where a part is unknown."""
    needed = [each for each in needed if each not in chosen]
    if not needed:
        yield chosen
        return
    name, *others = needed
    if not versions_of(name):
        yield None
    for version in versions_of(name):
        parts = references(version.fields)
        yield from _combinations(chosen | {name: version}, others + parts, versions_of)


def _text(file: Path) -> str:
    """Read a definition. Only a comment may be in another character set, so none is refused."""
    data = file.read_bytes()
    return io.TextIOWrapper(io.BytesIO(data), encoding_of(data), "replace").read()


def _read(file: Path, name: str) -> Definition | None:
    """Return a type if this file defines it."""
    return _parse(name, file.suffix.lower(), _text(file))


@lru_cache(1_024)
def _parse(name: str, suffix: str, text: str) -> Definition | None:
    match suffix:
        case ".msg":
            return Definition(parse_msg(name, text)[name], text.rstrip("\n") + "\n")
        case ".idl":
            types = parse_idl(text)
        case _:
            types = parse_msg(interface_of(name), text)
            if len(types) == 1:
                raise SchemaError("it has no line --- between its parts")
    return Definition(types[name], None) if name in types else None


def _built_in(name: str, release: str) -> Definition | None:
    if (text := standard_text(name, release)) is not None:
        return _standard(name, text)
    implied = implied_fields(name)
    return None if implied is None else Definition(implied, None)


@cache
def _standard(name: str, text: str) -> Definition:
    return Definition(parse_msg(name, text)[name], text)


def _hash(types: Closure) -> str:
    return hash_of({name: each.fields for name, each in types.items()})
