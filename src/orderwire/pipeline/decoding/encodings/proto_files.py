"""Descriptor sets from `.proto` text, compiled by protoc, and from a registry's descriptors."""

import importlib
import re
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from google.protobuf import descriptor_pb2

from orderwire.base.extras import optional_imports
from orderwire.records.schemas import SchemaError
from orderwire.records.schemas.protobuf import descriptor_set

COMPILE_SECONDS = 120
_BUILT_IN = re.compile(r"(google/(?:protobuf|type|rpc|api)|confluent(?:/type)?)/\w+\.proto")
"""Files that schemas import without a reference, because registries know them."""
_EXPLICIT = re.compile(r"^(.+?):\d+:\d+: map_entry should not be set explicitly", re.MULTILINE)
_MAP_ENTRY = re.compile(rb"\boption\s+map_entry(?=\s*=\s*true\b)")
_ENTRY = ["key", "value"]
_MARKER = "no_standard_descriptor_accessor"
"""Confluent's registry has returned maps as messages with the option `map_entry`, which protoc
refuses. They are compiled with another option in its place."""
_COMMON = (
    *("confluent/meta.proto", "confluent/type/decimal.proto", "confluent/type/variant.proto"),
    *(f"google/type/{name}.proto" for name in (
        "calendar_period", "color", "date", "datetime", "dayofweek", "decimal", "expr", "fraction",
        "interval", "latlng", "money", "month", "phone_number", "postal_address", "quaternion",
        "timeofday",
    )),
)  # fmt: skip


def from_path(path: Path) -> bytes:
    """Compile a file. Its imports are relative to its folder, or to one above it."""
    path = path.absolute()
    return _compiled(path.name, path.parents)


def from_texts(texts: Mapping[str, str]) -> bytes:
    """Compile the last of these files, which are named as they are imported."""
    with TemporaryDirectory() as folder:
        for name, text in texts.items():
            if not (path := Path(folder, name).resolve()).is_relative_to(Path(folder).resolve()):
                raise SchemaError(f"the reference {name!r} is not a relative path")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, "utf-8")
        return _compiled(list(texts)[-1], [Path(folder)])


def from_descriptors(descriptors: Mapping[str, bytes]) -> bytes:
    """Join serialized file descriptors, of which the last imports the others by these names."""
    files = [descriptor_pb2.FileDescriptorProto.FromString(each) for each in descriptors.values()]
    for name, file in zip(descriptors, files, strict=True):
        file.name = name
    wanted = {path for file in files for path in file.dependency} - set(descriptors)
    known = [file for file in _built_in(sorted(wanted)) if file.name not in descriptors]
    return bytes(descriptor_pb2.FileDescriptorSet(file=[*known, *files]).SerializeToString())


def _built_in(paths: Iterable[str]) -> list[Any]:
    files: dict[str, Any] = {}
    for path in filter(_BUILT_IN.fullmatch, paths):
        name = path.removesuffix(".proto").replace("/", ".") + "_pb2"
        names = [name]
        if path.startswith("confluent"):  # older clients have only the package `types`
            names = [
                f"confluent_kafka.schema_registry.{n}"
                for n in (name, name.replace(".type.", ".types."))
            ]
        for each in names:
            try:
                module = importlib.import_module(each)
            except ImportError:
                continue
            *imported, file = descriptor_pb2.FileDescriptorSet.FromString(
                descriptor_set(module.DESCRIPTOR)
            ).file
            file.name = path
            files |= {one.name: one for one in (*imported, file)}
            break
    return list(files.values())


def _compiled(name: str, folders: Sequence[Path]) -> bytes:
    with optional_imports():  # otherwise the schema would be blamed
        importlib.import_module("grpc_tools")
    with TemporaryDirectory() as scratch:
        known, output, changed = (Path(scratch, each) for each in ("known", "output", "changed"))
        known.write_bytes(
            descriptor_pb2.FileDescriptorSet(file=_built_in(_COMMON)).SerializeToString()
        )
        changed.mkdir()
        command = [sys.executable, "-P", "-m", "grpc_tools.protoc", "--include_imports"]
        command += [f"--descriptor_set_in={known}", f"--descriptor_set_out={output}"]
        command += [f"--proto_path={changed}"]
        # Relative, because protoc splits a path at colons and equal signs.
        command += [f"--proto_path=.{'/..' * up}" for up in range(len(folders))]
        while True:
            done = subprocess.run(
                [*command, str(changed / name) if (changed / name).exists() else f"./{name}"],
                cwd=folders[0], capture_output=True, timeout=COMPILE_SECONDS, check=False,
            )  # fmt: skip
            if not done.returncode:
                return _with_map_entries(output.read_bytes())
            errors = done.stderr.decode(errors="replace").replace(f"{changed}/", "")
            if not [each for each in _EXPLICIT.findall(errors) if _mark(each, folders, changed)]:
                problems = [line for line in errors.splitlines() if "warning" not in line.lower()]
                raise SchemaError(f"protoc cannot compile {name}: {' '.join(problems[:3])}")


def _mark(name: str, folders: Sequence[Path], changed: Path) -> bool:
    """Copy a file with `_MARKER` for the option `map_entry`, unless that was done before."""
    name = re.sub(r"^(\.\.?/)+", "", name)  # protoc may report it with its search path
    paths = [folder / name for folder in folders if (folder / name).is_file()]
    if not paths or Path(name).is_absolute() or (copy := changed / name).exists():
        return False
    copy.parent.mkdir(parents=True, exist_ok=True)
    copy.write_bytes(_MAP_ENTRY.sub(b"option " + _MARKER.encode(), paths[0].read_bytes()))
    return True


def _with_map_entries(compiled: bytes) -> bytes:
    files = descriptor_pb2.FileDescriptorSet.FromString(compiled)
    messages = [message for file in files.file for message in file.message_type]
    for message in messages:
        messages += message.nested_type
        if getattr(message.options, _MARKER) and [f.name for f in message.field] == _ENTRY:
            message.options.ClearField(_MARKER)
            message.options.map_entry = True
    return bytes(files.SerializeToString())
