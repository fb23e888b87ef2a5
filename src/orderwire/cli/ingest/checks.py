"""Which flags of `orderwire ingest` can be combined."""

import math
from collections.abc import Callable, Mapping
from dataclasses import fields
from typing import Any

import click
from click.core import ParameterSource

from orderwire.cli.shell.errors import reported_as
from orderwire.pipeline.decoding.formats import DEFAULT, FORMATS
from orderwire.pipeline.decoding.options import PayloadOptions, fields_among
from orderwire.pipeline.errors import OptionError

_TYPED_OPTIONS = (
    *(each.name for each in fields(PayloadOptions) if each.name != "types"),
    "dead_letters_max",
    "retry_dead_letters",
    "partition_by",
    "upsert",
    "freeze_types",
    "trim_headers",
    "shifts",
)
"""The options that need a typed table. --types has its own check, because --file takes it too."""
_FILE_OPTIONS = ("files", "lake_path", "master", "memory_mib", "as_json", "config", "log_level")
_BAG_OPTIONS = ("types", "robot", "retry_dead_letters")
_ONLY_IMPORT_OPTIONS = (
    *("date_order", "tag", "quality_field", "good_quality"),
    *("ahead_of_ingest", "fill_covered"),
)
IMPORT_OPTIONS = (
    *_ONLY_IMPORT_OPTIONS,
    *("time_field", "time_zone", "epoch_unit", "shifts"),
    *("csv_delimiter", "decimal_comma", "charset", "tag_list"),
)
"""The options that `import_history` takes under the same names."""
_HISTORY_OPTIONS = ("table", "source_format", "topics", *IMPORT_OPTIONS)
_FLEET_OPTIONS = ("charset", "time_field", "time_zone", "retry_dead_letters", "trim_headers")
"""The typed options that --table-per takes too."""
_ONE_TABLE_OPTIONS = (
    *(name for name in _TYPED_OPTIONS if name not in _FLEET_OPTIONS),
    *("table", "source_format", "registry_config", "trace_topics", "skip_bad_records"),
)
_MAINTENANCE_OPTIONS = ("retain_hours", "override_retention", "target_mib")


def _refuse(context: click.Context, reason: str, is_refused: Callable[[str], bool]) -> None:
    for option in context.command.params:
        name = option.name or ""
        source = context.get_parameter_source(name)
        is_general = name == "bootstrap" and source is ParameterSource.ENVIRONMENT
        if source is ParameterSource.DEFAULT or is_general or context.params.get(name) is False:
            continue
        if is_refused(name):
            raise click.UsageError(f"{option.opts[0]} {reason}")


def _has_schemas(given: Mapping[str, Any]) -> bool:
    return any(given[name] for name in ("schema_registry", "registry_config", "schema_file"))


def table_name(given: Mapping[str, Any]) -> str | None:
    """Return --table, or the name that a single decoded topic implies."""
    table: str | None = given["table"]
    is_decoded = given["source_format"] in FORMATS or _has_schemas(given)
    if table is None and is_decoded and len(given["topics"]) == 1:
        table = given["topics"][0].removeprefix("/").replace("/", ".")
    return table


def payload_arguments(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the command's arguments, with the format and registry that `PayloadOptions` takes."""
    arguments = dict(given)
    if given["source_format"] in FORMATS:
        arguments["payload_format"] = given["source_format"]
    if given["registry_config"]:
        url = given["schema_registry"]
        arguments["schema_registry"] = given["registry_config"] | ({"url": url} if url else {})
    return arguments


def _check_file_options(context: click.Context) -> None:
    given = context.params
    allowed = (*_FILE_OPTIONS, *_BAG_OPTIONS, *_HISTORY_OPTIONS)
    _refuse(context, "does not apply to --file", lambda name: name not in allowed)
    if given["table"] is None:
        reason = "does not apply to --file with bags; for text files, add --table NAME"
        _refuse(context, reason, _HISTORY_OPTIONS.__contains__)
        return
    _refuse(context, "applies to bags, which take no --table", _BAG_OPTIONS.__contains__)
    if given["source_format"] not in ("orderwire", "tags"):
        raise click.UsageError(
            f"omit --format {given['source_format']}: --file recognises a file's format, and "
            "--table is a tag table"
        )
    for flag, name in (("--topic", "topics"), ("--epoch-unit", "epoch_unit")):
        if len(given[name]) > 1:
            raise click.UsageError(f"--file takes one {flag}; run an import for each")


def check_options(context: click.Context) -> None:
    """Raise click.UsageError if the options contradict each other. Needs no Spark."""
    given = context.params
    if given["files"]:
        _check_file_options(context)
        return
    _refuse(context, "needs --file", _ONLY_IMPORT_OPTIONS.__contains__)
    if given["robot"] is not None:
        raise click.UsageError("--robot needs --file; a topic's robot is its bridge's --prefix")
    table = table_name(given)
    source_format = given["source_format"]
    if given["table_per"]:
        _refuse(context, "does not apply to --table-per", _ONE_TABLE_OPTIONS.__contains__)
    elif given["types"] and table is None:
        raise click.UsageError("--types needs --table, --table-per or --file")
    if not given["topics"] and not given["trace_topics"] and given["topic_pattern"] is None:
        raise click.UsageError("name at least one topic, with --topic or --trace-topic")
    if given["excluded"] and not given["topics"] and given["topic_pattern"] is None:
        raise click.UsageError("--exclude needs --topic or --topic-pattern")
    if given["starting_offsets"] is not None and given["starting_ms"] is not None:
        raise click.UsageError("give --starting-offsets or --starting-time, not both")
    if table is None and (source_format in FORMATS or given["schema"] is not None):
        named = source_format if source_format in FORMATS else DEFAULT
        raise click.UsageError(f"--format {named} and --schema need --table NAME")
    if table is None and not given["table_per"]:
        _refuse(context, "needs --table NAME", (*_TYPED_OPTIONS, "registry_config").__contains__)
    if table is not None and source_format not in (*FORMATS, "orderwire"):
        raise click.UsageError(f"--table needs --format {DEFAULT}, not {source_format!r}")
    if source_format != "tags":
        _refuse(context, "needs --format tags", "shifts".__eq__)
    if table is not None and given["trace_topics"]:
        raise click.UsageError("--table does not apply to --trace-topic; run a separate ingest")
    if not given["follow"]:
        _refuse(context, "needs --follow", ("trigger", "alarm_topics").__contains__)
        if given["keep_days"] is None:
            _refuse(context, "needs --follow or --keep-days", _MAINTENANCE_OPTIONS.__contains__)
    if given["trigger"] == "auto" and table is None and not given["table_per"]:
        raise click.UsageError("--trigger auto needs --table or --table-per; give an interval")
    if given["no_maintenance"]:
        refused = ("keep_days", *_MAINTENANCE_OPTIONS)
        _refuse(context, "does not apply to --no-maintenance", refused.__contains__)
    if given["keep_days"] is not None and math.isnan(given["keep_days"]):
        raise click.BadParameter("nan is not a number", param_hint="--keep-days")
    if given["keep_days"] and not given["topics"] and given["topic_pattern"] is None:
        raise click.UsageError("--keep-days does not apply to --trace-topic")
    with reported_as(click.UsageError, OptionError):
        PayloadOptions(**fields_among(PayloadOptions, payload_arguments(given))).check()
