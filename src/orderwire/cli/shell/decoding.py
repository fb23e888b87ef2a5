"""Schemas in shell commands: showing decoded payloads, and the options that name a schema."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from orderwire.base.text import decode_text
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.output import escape_controls, progress
from orderwire.records.schemas import Schema, SchemaError, jsonable

_WARNINGS_MAX = 100


class DisplayDecoder:
    """Decodes payloads for display, and explains once per schema why it cannot."""

    def __init__(self) -> None:
        self._warned: set[str] = set()

    def fields(self, schema: Schema, payload: bytes) -> dict[str, Any]:
        """Return `{"value": JSON value}`, or an empty dictionary."""
        if schema.encoding in ("protobuf", "cdr", "ros1", "json"):
            try:
                return {"value": jsonable(schema.decode(payload))}
            except (SchemaError, ModuleNotFoundError, RecursionError) as error:
                if schema.id not in self._warned and len(self._warned) < _WARNINGS_MAX:
                    self._warned.add(schema.id)
                    progress(f"warning: showing payloads undecoded: {escape_controls(str(error))}")
        return {}


def schema_from_options(name: str | None, paths: Sequence[Path]) -> Schema | None:
    """Interpret `--type` and `--schema`. Raises click.UsageError."""
    if name is None and not paths:
        return None
    with reported_as(click.UsageError, SchemaError):
        suffixes = ".msg", ".srv", ".action", ".idl"
        if all(each.is_dir() or each.suffix.lower() in suffixes for each in paths):
            if name is None:
                raise click.UsageError("ROS 2 definitions need --type, such as my_msgs/msg/Status")
            schema = Schema.from_ros2(name, paths)
        elif len(paths) > 1:
            raise click.UsageError("only ROS 2 definitions can be in several --schema files")
        elif (path := paths[0]).suffix.lower() == ".json":
            text = decode_text(path.read_bytes(), str(path), SchemaError)
            schema = Schema(name or path.stem, "json", "jsonschema", text.encode())
        elif name is None or path.suffix.lower() == ".proto":
            raise click.UsageError(
                "Protobuf needs --type PACKAGE.MESSAGE, and as --schema the output of "
                "protoc --include_imports --descriptor_set_out=FILE"
            )
        else:
            schema = Schema.from_descriptor_set(path.read_bytes(), name)
        schema.field_type()
    return schema
