"""The payload formats: `ingest --format`, `payload_format`, and the Spark source's `decode`.

A format is a subclass of `base.PayloadFormat` and an entry of `FORMATS`. The entry has what is
needed to describe the format and to check its options. The class is imported on first use, so the
command line starts without Arrow, and an executor imports only the format that it decodes.
"""

from dataclasses import dataclass
from typing import NamedTuple


class Restriction(NamedTuple):
    """Fields of `PayloadOptions` that a format refuses."""

    options: tuple[str, ...]
    reason: str
    """Follows the format's name in the error."""


NO_WRITER_SCHEMAS = Restriction(
    ("schema_registry", "schema_file", "key_schema_file"), "takes no schema registry or schema file"
)
NO_DECLARED_FIELDS = Restriction(("schema", "declared_only"), "has fixed columns")
NO_NOTATION = Restriction(
    ("decimal_comma", "charset", "time_zone", "time_field"),
    "defines how values and times are written, so it takes no options for that",
)


@dataclass(frozen=True)
class FormatEntry:
    """What is known about a format without importing it."""

    implementation: str
    """Its class, as `module:name`."""
    summary: str = ""
    """For `--help`, if the name does not explain the rows."""
    restrictions: tuple[Restriction, ...] = ()
    own_options: tuple[str, ...] = ()
    """Options that only the formats which list them take. Their default is None or ()."""
    needs_one_of: tuple[str, ...] = ()
    is_schemaless: bool = False
    """Whether the options for numbers and times apply to all values, and not to declared fields."""


DEFAULT = "json"
FORMATS = {
    "json": FormatEntry(f"{__name__}.by_schema:BySchema"),
    "avro": FormatEntry(
        f"{__name__}.by_schema:BySchema", needs_one_of=("schema_registry", "schema_file")
    ),
    "protobuf": FormatEntry(f"{__name__}.by_schema:BySchema"),
    "text": FormatEntry(
        f"{__name__}.text:Text",
        summary="in the field value",
        restrictions=(NO_WRITER_SCHEMAS,),
    ),
    "csv": FormatEntry(
        f"{__name__}.csv:Csv",
        summary="a row per line, by --schema",
        restrictions=(NO_WRITER_SCHEMAS,),
        own_options=("csv_delimiter",),
    ),
    "sparkplug": FormatEntry(
        f"{__name__}.sparkplug.format:Sparkplug",
        summary="a row per metric",
        restrictions=(NO_WRITER_SCHEMAS, NO_DECLARED_FIELDS, NO_NOTATION),
        own_options=("births_location",),
    ),
    "tags": FormatEntry(
        f"{__name__}.tags.format:Tags",
        summary="a row per reading",
        restrictions=(
            NO_WRITER_SCHEMAS,
            NO_DECLARED_FIELDS,
            Restriction(("base64_decimals", "decode_keys"), "has fixed columns"),
        ),
        own_options=("tag_list", "births_location"),
        is_schemaless=True,
    ),
    "debezium": FormatEntry(
        f"{__name__}.debezium.format:Debezium",
        summary="with --upsert, a mirror",
        restrictions=(NO_NOTATION,),
    ),
}
