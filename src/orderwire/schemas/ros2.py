"""Finds the definitions of ROS 2 types in the user's files and in rosbags' standard types."""

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from rosbags.interfaces import Nodetype

from orderwire.schemas.choice import Choice
from orderwire.schemas.definitions import (
    EMPTY,
    SEPARATOR,
    Fields,
    element,
    full_name,
    interface_of,
    parse_idl,
    parse_msg,
    references,
)
from orderwire.schemas.fields import SchemaError
from orderwire.schemas.ros2_hash import hash_of
from orderwire.schemas.ros2_standard import (
    DEFAULT_RELEASE,
    LAST_UNDESCRIBED_RELEASE,
    RELEASES,
    implied_fields,
    release_from_environment,
    standard_text,
)
from orderwire.schemas.schema import Schema

PAYLOADS_MAX = 1_000
"""How many of a recording's payloads are read to choose their definition."""
_SUFFIXES = (".msg", ".srv", ".action", ".idl")
_IDL_NAMES = {"bool": "boolean", "byte": "octet", "float32": "float", "float64": "double"}


class _Definition(NamedTuple):
    fields: Fields
    msg: str | None
    """The text of its `.msg` file, if it has one."""


_Closure = dict[str, _Definition]
"""A type, followed by all that it uses."""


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
        self._interfaces: dict[str, Path] = {}
        self._idl: list[Path] = []
        """Files are parsed on demand, because a ROS installation has thousands."""
        self._given: dict[str, _Definition | None] = {}
        self._candidates: dict[tuple[str, str], list[Schema]] = {}
        for path in map(Path, [paths] if isinstance(paths, str | os.PathLike) else paths):
            found = sorted(path.rglob("*")) if path.is_dir() else [path] * path.exists()
            if not (files := [each for each in found if each.suffix.lower() in _SUFFIXES]):
                raise SchemaError(
                    f"{path} is not a .msg or .idl file, a .srv or .action file, or a folder that "
                    "has one"
                )
            for file in files:
                kind, folder = file.suffix.lower().removeprefix("."), file.absolute().parent
                if kind == "idl":
                    self._idl.append(file)
                else:
                    package = (folder.parent if folder.name == kind else folder).name
                    self._interfaces[f"{package}/{kind}/{file.stem}"] = file

    def add(self, name: str, file: Path) -> None:
        """Internal: take a type from a `.msg`, `.srv` or `.action` file in any folder."""
        self._interfaces[interface_of(name)] = file
        self._given.clear()
        self._candidates.clear()

    def is_supplied(self, name: str) -> bool:
        """Internal: return whether a file defines this type or one that it uses."""
        return any(self._given[each] for each in self._default(name))

    def schema(self, name: str) -> Schema:
        """Return a type with its dependencies: as `ros2msg` if all have a `.msg` file."""
        return _schema(self._default(name))

    def type_hash(self, name: str) -> str:
        """Return the `RIHS01_` hash that ROS 2 advertises for a type."""
        return _hash(self._default(name))

    def with_hash(self, name: str, type_hash: str) -> Schema | None:
        """Return the version of a type that has this hash, if it is known."""
        for _, types in self._versions(name, DEFAULT_RELEASE):
            if _hash(types) == type_hash:
                return _schema(types)
        return None

    def candidates(self, name: str, release: str | None = None) -> list[Schema]:
        """Return the versions that a writer without a type hash may have, most likely first."""
        release = release or self._release or LAST_UNDESCRIBED_RELEASE
        if (name, release) not in self._candidates:
            (_, first), *others = self._versions(name, release)
            # Lyrical changed a type without changing its size, so no payload could rule it out.
            likely = [first, *(types for each, types in others if each <= DEFAULT_RELEASE)]
            self._candidates[name, release] = list(dict.fromkeys(map(_schema, likely)))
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

    def _default(self, name: str) -> _Closure:
        _, types = next(self._versions(name, self._release or DEFAULT_RELEASE))
        return types

    def _versions(self, name: str, first: str) -> Iterator[tuple[str, _Closure]]:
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

    def _closure(self, name: str, release: str) -> _Closure:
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

    def _find(self, name: str, release: str) -> _Definition | None:
        if name not in self._given:
            self._given[name] = self._load(name)
        if given := self._given[name]:
            return given
        if (text := standard_text(name, release)) is not None:
            return _standard(name, text)
        implied = implied_fields(name)
        return None if implied is None else _Definition(implied, None)

    def _load(self, name: str) -> _Definition | None:
        own = self._interfaces.get(interface_of(name))
        for file in [own] if own else self._idl:
            try:
                if definition := _read(file, name):
                    return definition
            except (OSError, SchemaError) as error:
                raise SchemaError(f"cannot use {file}: {error}") from None
        return None


def _read(file: Path, name: str) -> _Definition | None:
    """Return a type if this file defines it."""
    text = file.read_text("utf-8-sig", errors="replace")
    match file.suffix.lower():
        case ".msg":
            return _Definition(parse_msg(name, text)[name], text.rstrip("\n") + "\n")
        case ".idl":
            is_declared = re.search(rf"\bstruct\s+{re.escape(name.rpartition('/')[2])}\b", text)
            types = parse_idl(text) if is_declared else {}
        case _:
            types = parse_msg(interface_of(name), text)
            if len(types) == 1:
                raise SchemaError("it has no line --- between its parts")
    return _Definition(types[name], None) if name in types else None


@cache
def _standard(name: str, text: str) -> _Definition:
    return _Definition(parse_msg(name, text)[name], text)


def _hash(types: _Closure) -> str:
    return hash_of({name: each.fields for name, each in types.items()})


def _schema(types: _Closure) -> Schema:
    root, *others = types
    if all(each.msg is not None for each in types.values()):
        encoding, text = "ros2msg", f"{types[root].msg}"
        for other in others:
            text += f"{SEPARATOR}MSG: {other.replace('/msg/', '/')}\n{types[other].msg}"
    else:
        encoding = "ros2idl"
        text = "".join(f"{SEPARATOR}IDL: {n}\n{_idl(n, d.fields)}" for n, d in types.items())
    return Schema(root, "cdr", encoding, text.encode())


def _idl(name: str, fields: Fields) -> str:
    """Write one type as IDL that needs no include files, typedefs or constants."""
    *modules, struct = name.split("/")
    used = dict.fromkeys(references(fields))
    lines = [f'#include "{each}.idl"' for each in used]
    lines += [*(f"module {each} {{" for each in modules), f"struct {struct} {{"]
    for field, description in fields or EMPTY:
        node, argument = element(description)
        if node == Nodetype.NAME:
            kind = argument.replace("/", "::")
        else:
            kind = _IDL_NAMES.get(argument[0], argument[0])
            kind += f"<{argument[1]}> " if argument[1] else ""
        if description[0] == Nodetype.ARRAY:
            field += f"[{description[1][1]}]"
        elif description[0] == Nodetype.SEQUENCE:
            kind = f"sequence<{kind}{f', {description[1][1]}' if description[1][1] else ''}>"
        lines.append(f"  {kind.rstrip()} {field};")
    return "\n".join([*lines, *["};"] * (len(modules) + 1), ""])
