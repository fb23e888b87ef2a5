"""The user's options for decoding records. This module imports neither Spark nor Arrow."""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, fields
from os import PathLike
from typing import TYPE_CHECKING, Any, NamedTuple

from orderwire.pipeline.decoding.formats import DEFAULT, FORMATS
from orderwire.pipeline.errors import OptionError

if TYPE_CHECKING:
    from pyspark.sql.types import StructType

File = str | PathLike[str]
SchemaFiles = File | Mapping[int | None, File]
"""A file for every schema id, or a file per id, with None for the other ids."""
TypeFiles = Iterable[File] | File


class Spelling(NamedTuple):
    """How an error names what the user has given."""

    format: str
    """A template for the choice of a format."""
    option: Callable[[str], str]
    """Translates the name of a field."""


FLAGS = Spelling("--format {}", lambda name: "--" + name.replace("_", "-"))


@dataclass(frozen=True, kw_only=True)
class PayloadOptions:
    """How payloads become fields. `ingest_table` documents each option."""

    payload_format: str = DEFAULT
    schema: "StructType | str | None" = None
    declared_only: bool = False
    epoch_unit: Mapping[str, str] | str | None = None
    base64_decimals: bool = False
    decimal_comma: bool = False
    charset: str | None = None
    time_field: tuple[str, ...] = ()
    time_zone: tuple[str, ...] = ()
    bad_fields: str | None = None
    csv_delimiter: str | None = None
    tag_list: tuple[str, ...] = ()
    schema_registry: Mapping[str, Any] | str | None = field(default=None, repr=False)
    schema_file: SchemaFiles | None = None
    key_schema_file: SchemaFiles | None = None
    message_type: str | None = None
    unframed: bool = False
    decode_keys: bool = False
    types: TypeFiles = ()

    def check(self, spelling: Spelling = FLAGS) -> None:
        """Raise OptionError unless the format exists and takes these options."""
        entry = FORMATS.get(self.payload_format)
        if entry is None:
            raise OptionError(
                f"unknown format {self.payload_format!r}; expected {', '.join(FORMATS)}. Records "
                f"that name their type, such as those of ROS 2, are decoded with {DEFAULT} too"
            )
        chosen = spelling.format.format(self.payload_format)
        if entry.needs_one_of and not self._given(entry.needs_one_of):
            needed = " or ".join(map(spelling.option, entry.needs_one_of))
            raise OptionError(f"{chosen} needs the option {needed}")
        for restriction in entry.restrictions:
            if given := self._given(restriction.options):
                refused = " and ".join(map(spelling.option, given))
                raise OptionError(f"{chosen} {restriction.reason}; omit {refused}")
        for name, other in FORMATS.items():
            for option in other.own_options:
                is_given = getattr(self, option, None) not in (None, ())
                if is_given and option not in entry.own_options:
                    needed = spelling.format.format(name)
                    raise OptionError(f"option {spelling.option(option)} needs {needed}")

    def _given(self, options: Iterable[str]) -> list[str]:
        return [name for name in options if getattr(self, name)]


def units_by_field(given: Iterable[str]) -> dict[str, str]:
    """Read each `[FIELD=]UNIT` of `epoch_unit`."""
    return {name: unit for name, _, unit in (each.rpartition("=") for each in given)}


def files_by_id(given: Iterable[str]) -> dict[int | None, str]:
    """Read each `[ID=]FILE` of `schema_file`. Raises OptionError."""
    files: dict[int | None, str] = {}
    for each in given:
        found = re.fullmatch(r"(\d{1,10})=(.+)", each)
        key = int(found[1]) if found else None
        if key in files:
            raise OptionError("give each schema id one file, as ID=FILE")
        files[key] = found[2] if found else each
    return files


def fields_among(options: type[Any], arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments that set a field of this dataclass."""
    found = {}
    for each in fields(options):
        value = arguments.get(each.name)
        if value is None:
            continue
        if each.type == tuple[str, ...]:
            value = (value,) if isinstance(value, str) else tuple(value)
        found[each.name] = value
    return found
