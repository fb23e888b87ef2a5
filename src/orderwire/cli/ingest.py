"""`orderwire ingest`: land topics in the lake, exactly once."""

import re
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from threading import Event
from typing import Any, Literal

import click
import msgspec
from click.core import ParameterSource
from rich.table import Table

from orderwire.cli.options.address import address_option, require_address
from orderwire.cli.options.client_config import CLIENT_CONFIG, read_properties
from orderwire.cli.options.paths import StoragePath
from orderwire.cli.options.protection import FILE
from orderwire.cli.options.spark import JSON, MASTER, session
from orderwire.cli.output import (
    EXIT_FAILED,
    emit,
    emit_json,
    escape_controls,
    plain_console,
    progress,
)

FOLLOW_SECONDS = 1
_SKIP = "Pass --skip-bad-records to save such records in LAKE/_rejected and continue"
_ADVICE = {"TraceError": _SKIP, "TraceVersionError": _SKIP}
_TYPED_OPTIONS = (
    *("declared_only", "epoch_unit", "base64_decimals", "dead_letters_max"),
    *("retry_dead_letters", "partition_by", "upsert"),
    *(
        "schema_registry",
        "schema_file",
        "key_schema_file",
        "message_type",
        "unframed",
        "decode_keys",
    ),
)
_DECODED = ("json", "avro", "protobuf", "text", "sparkplug", "debezium")
_UNITS_MS = {
    "ms|milliseconds?": 1,
    "|s|seconds?": 1_000,
    "m|min|minutes?": 60_000,
    "h|hours?": 3_600_000,
}
_FILE_OPTIONS = "files", "types", "lake_path", "master", "memory_mib", "as_json"
_ONE_TABLE_OPTIONS = (
    *_TYPED_OPTIONS,
    *("table", "schema", "source_format", "registry_config", "trace_topics", "skip_bad_records"),
)


def _interval_ms(_context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    if text is None:
        return None
    for unit, scale in _UNITS_MS.items():
        found = re.fullmatch(rf"(\d{{1,6}}(?:\.\d+)?) *(?:{unit})", text.strip().lower())
        if found and (interval := round(float(found[1]) * scale)):
            return interval
    raise click.BadParameter(f"{text!r} is not a positive interval, such as 500ms, 30s, 5m or 1h")


def _time_ms(_context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    if text is None:
        return None
    try:
        if re.fullmatch(r"\d{12,15}|0", text):
            return int(text)
        if re.fullmatch(r"\d{4}-\d\d-\d\d([T ].+)?", text):
            moment = datetime.fromisoformat(text)
            return max(0, round(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1_000))
    except ValueError:
        pass
    raise click.BadParameter(
        f"{text!r} is neither a time such as 2024-03-09T10:00:00Z nor milliseconds since 1970"
    )


def _units(
    _context: click.Context, _option: click.Parameter, given: tuple[str, ...]
) -> dict[str, str]:
    return {field: unit for field, _, unit in (each.rpartition("=") for each in given)}


def _schema_files(
    _context: click.Context, _option: click.Parameter, given: tuple[str, ...]
) -> dict[int | None, str]:
    files: dict[int | None, str] = {}
    for each in given:
        found = re.fullmatch(r"(\d{1,10})=(.+)", each)
        if (key := int(found[1]) if found else None) in files:
            raise click.BadParameter("give each schema id one file, as ID=FILE")
        files[key] = found[2] if found else each
    return files


def _required_without_files(
    context: click.Context, option: click.Parameter, address: str | None
) -> str | None:
    return address if context.params.get("files") else require_address(context, option, address)


def _refuse_options(mode: str, is_refused: Callable[[str], bool]) -> None:
    context = click.get_current_context()
    for option in context.command.params:
        given = context.get_parameter_source(option.name or "") is ParameterSource.COMMANDLINE
        if given and is_refused(option.name or ""):
            raise click.UsageError(f"{option.opts[0]} does not apply to {mode}")


def _ingest_files(
    files: tuple[str, ...], types: tuple[str, ...], lake_path: str, master: str, as_json: bool
) -> None:
    from orderwire.pipeline.bags.ingest import find_files, find_types, ingest_files
    from orderwire.pipeline.errors import OptionError
    from orderwire.pipeline.lake import Lake

    _refuse_options("--file", lambda name: name not in _FILE_OPTIONS)
    try:
        find_files(files)  # before Spark starts
        find_types(types)
    except OptionError as error:
        raise click.UsageError(str(error)) from None
    with session("ingest", master) as spark:
        done = ingest_files(spark, lake := Lake(lake_path), files, types)
        versions = {name: lake.delta(name).version() for name in lake.tables()}
    if as_json:
        counts = {"added": done.rows, "raw": done.raw, "versions": versions}
        emit_json({"lake": str(lake.root), **counts, "damage": done.damage})
    elif done.rows:
        printed = Table("table", "rows added", "of which raw", "version")
        for name, rows in done.rows.items():
            printed.add_row(name, f"{rows:,}", f"{done.raw.get(name, 0):,}", str(versions[name]))
        plain_console().print(printed)
    else:
        emit("no new messages")
    for problem in done.damage:
        progress(f"error: {escape_controls(problem)}")
    if done.damage:
        click.get_current_context().exit(EXIT_FAILED)


@click.command()
@click.option(
    "--file",
    "files",
    metavar="PATH",
    multiple=True,
    is_eager=True,
    help="Read MCAP files, ROS 2 bags or ROS 1 bags instead of topics, into one table per topic: a "
    "file, a folder or an s3:// URL. Repeatable.",
)
@click.option(
    "--types",
    metavar="PATH",
    multiple=True,
    help="With --file: a .msg or .idl file, or a folder of them, for the ROS 2 types that a bag "
    "does not define. Repeatable.",
)
@address_option("--bootstrap", callback=_required_without_files)
@click.option(
    "--lake",
    "lake_path",
    default="lake",
    show_default=True,
    type=StoragePath(file_okay=False),
    help="Folder or s3:// URL of the lake, created if missing. On a cluster, a folder must be "
    "mounted at the same path on the driver and all executors.",
)
@click.option(
    "--topic",
    "topics",
    multiple=True,
    help="Copy this topic into table raw_messages, or decode it into --table. Takes MQTT and "
    "ROS 2 names and wildcards too. Repeatable.",
)
@click.option(
    "--topic-pattern",
    metavar="PATTERN",
    help="Also every topic whose whole name matches: a regular expression, or a pattern such as "
    "'shop/*' or 'shop/#'. With --follow and --table or --table-per, new ones too.",
)
@click.option(
    "--starting-offsets",
    metavar="WHERE",
    help="Where a topic that was never ingested begins: earliest (the default), latest, or JSON "
    'such as {"orders": {"0": 5}}.',
)
@click.option(
    "--starting-time",
    "starting_ms",
    metavar="TIME",
    callback=_time_ms,
    help="Begin such a topic at this time: ISO 8601 (UTC by default) or milliseconds since 1970.",
)
@click.option(
    "--table",
    metavar="NAME",
    help="Decode the records into this table. Undecodable ones go to NAME_dead_letters.",
)
@click.option(
    "--table-per",
    type=click.Choice(["topic", "type"]),
    help="Decode a fleet's records into a table for each topic or message type, with the bridge's "
    "--prefix in the column _robot.",
)
@click.option(
    "--schema",
    metavar="DDL",
    help="Field types for --table, such as 'id long, price decimal(9,2)'. Others are inferred.",
)
@click.option(
    "--schema-registry",
    metavar="URL",
    help="Decode Avro, Protobuf and JSON records with the schemas of this registry.",
)
@click.option(
    "--schema-registry-config",
    "registry_config",
    type=FILE,
    callback=read_properties,
    help="File of KEY=VALUE properties of the registry's client, such as credentials and TLS.",
)
@click.option(
    "--schema-file",
    metavar="[ID=]FILE",
    multiple=True,
    callback=_schema_files,
    help="The writers' schema, for one schema id or all: .avsc, .proto, a descriptor set or a JSON "
    "Schema. Repeatable.",
)
@click.option(
    "--key-schema-file",
    metavar="[ID=]FILE",
    multiple=True,
    callback=_schema_files,
    help="Like --schema-file, for keys. Implies --decode-keys.",
)
@click.option("--message-type", metavar="NAME", help="The message in a Protobuf --schema-file.")
@click.option(
    "--unframed", is_flag=True, help="Records are bare payloads, without Confluent's schema id."
)
@click.option("--decode-keys", is_flag=True, help="Decode keys into the column _key_json.")
@click.option("--declared-only", is_flag=True, help="Ignore the fields that are not declared.")
@click.option(
    "--epoch-unit",
    metavar="[FIELD=]UNIT",
    multiple=True,
    callback=_units,
    help="Read numbers in declared timestamps and dates as d, s, ms, us or ns since 1970. "
    "Repeatable.",
)
@click.option(
    "--base64-decimals", is_flag=True, help="Read declared decimals as Kafka Connect encodes them."
)
@click.option(
    "--dead-letters-max",
    type=click.IntRange(0),
    help="Fail, without committing the batch, beyond this many dead letters in this run.",
)
@click.option(
    "--retry-dead-letters", is_flag=True, help="First decode the topics' dead letters again."
)
@click.option(
    "--partition-by",
    metavar="COLUMN",
    multiple=True,
    help="Partition a new --table by a top-level field, or _date, the record's day. Repeatable.",
)
@click.option(
    "--upsert", is_flag=True, help="Keep one row per record key in --table; tombstones delete it."
)
@click.option(
    "--trace-topic",
    "trace_topics",
    multiple=True,
    help="Decode this trace topic into tables events and dests. Repeatable.",
)
@click.option("--follow", is_flag=True, help="Keep ingesting new records until Ctrl-C.")
@click.option(
    "--trigger",
    "trigger_ms",
    metavar="INTERVAL",
    callback=_interval_ms,
    help="Time between batches with --follow, such as 500ms, 30s or '5 minutes'. Default: 1s.",
)
@click.option(
    "--rows-max", type=click.IntRange(1), help="Maximum records per topic and micro-batch."
)
@click.option(
    "--format",
    "source_format",
    default="orderwire",
    show_default=True,
    help="json, avro, protobuf, text or sparkplug decodes records into --table, and debezium with "
    "--upsert mirrors a source table there. Otherwise the "
    "Spark data source: orderwire, or kafka if Spark's Kafka connector is installed.",
)
@click.option(
    "--skip-gaps",
    is_flag=True,
    help="Continue after records that the broker has already deleted, and report the gap.",
)
@click.option(
    "--skip-bad-records",
    is_flag=True,
    help="Save invalid records of a trace topic in LAKE/_rejected and continue.",
)
@click.option(
    "--accept-changed-topic",
    is_flag=True,
    help="Continue with a recreated or truncated topic. Earlier rows stay, so offsets may repeat.",
)
@click.option(
    "--accept-deleted-rows",
    is_flag=True,
    help="Continue after rows were deleted from the table. They are not ingested again.",
)
@CLIENT_CONFIG
@MASTER
@JSON
def command(
    bootstrap: str,
    lake_path: str,
    topics: tuple[str, ...],
    trace_topics: tuple[str, ...],
    follow: bool,
    rows_max: int | None,
    source_format: str,
    client_config: dict[str, str],
    master: str,
    as_json: bool,
    table: str | None = None,
    schema: str | None = None,
    trigger_ms: int | None = None,
    topic_pattern: str | None = None,
    starting_offsets: str | None = None,
    starting_ms: int | None = None,
    registry_config: dict[str, str] | None = None,
    files: tuple[str, ...] = (),
    types: tuple[str, ...] = (),
    table_per: Literal["topic", "type"] | None = None,
    **allowed: Any,
) -> None:
    """Copy topics or MCAP files into a lake of Delta tables, every record exactly once.

    Continues from what the tables hold, also after a crash or a restore. If a record would be lost
    or duplicated, it stops and names the option that overrides the check.

    Exit status: 0 on success, 1 on failure, 2 on a usage error.

    \b
    Example: orderwire ingest --bootstrap localhost:9092 --topic orders --table orders --format json
             orderwire ingest --bootstrap localhost:9092 --lake lake --trace-topic conference.trace
             orderwire ingest --bootstrap localhost:9092 --topic '**' --table-per topic --follow
             orderwire ingest --file run.mcap --lake lake
    """
    if files:
        _ingest_files(files, types, lake_path, master, as_json)
        return
    if types:
        raise click.UsageError("--types needs --file")
    if table_per:
        _refuse_options("--table-per", _ONE_TABLE_OPTIONS.__contains__)
    typed_options = {name: allowed.pop(name) for name in _TYPED_OPTIONS if name in allowed}
    if not topics and not trace_topics and topic_pattern is None:
        raise click.UsageError("name at least one topic, with --topic or --trace-topic")
    if starting_offsets is not None and starting_ms is not None:
        raise click.UsageError("give --starting-offsets or --starting-time, not both")
    if registry_config:
        url = typed_options["schema_registry"]
        typed_options["schema_registry"] = registry_config | ({"url": url} if url else {})
    described = typed_options.get("schema_registry") or typed_options.get("schema_file")
    if source_format == "avro" and not described:
        raise click.UsageError("--format avro needs --schema-registry or --schema-file")
    if (source_format in _DECODED or described) and table is None and len(topics) == 1:
        table = topics[0].removeprefix("/").replace("/", ".")
    if table is None and (source_format in _DECODED or schema is not None):
        named = source_format if source_format in _DECODED else "json"
        raise click.UsageError(f"--format {named} and --schema need --table NAME")
    for name, value in typed_options.items():
        if table is None and (value or type(value) is int):
            raise click.UsageError(f"--{name.replace('_', '-')} needs --table NAME")
    if table is not None and source_format not in (*_DECODED, "orderwire"):
        raise click.UsageError(f"--table needs --format json, not {source_format!r}")
    if table is not None and trace_topics:
        raise click.UsageError("--table does not apply to --trace-topic; run a separate ingest")
    if source_format in ("text", "sparkplug", "debezium"):
        typed_options["payload_format"] = source_format
    if trigger_ms is not None and not follow:
        raise click.UsageError("--trigger needs --follow")
    trigger_ms = trigger_ms or FOLLOW_SECONDS * 1_000
    with session("ingest", master, _ADVICE) as spark:
        from orderwire.pipeline.ingest import Recovery, TopicSource, follow_ingest, ingest
        from orderwire.pipeline.lake import Lake
        from orderwire.pipeline.typed.dead_letters import SUFFIX
        from orderwire.pipeline.typed.ingest import ingest_table

        source = TopicSource(
            bootstrap=bootstrap,
            rows_max=rows_max,
            client=client_config,
            starting=starting_offsets or "earliest",
            starting_ms=starting_ms,
        )
        lake, recovery = Lake(lake_path), Recovery(**allowed)
        if follow:
            followed = filter(None, (*topics, topic_pattern, *trace_topics))
            progress(f"following {', '.join(followed)}; press Ctrl-C to stop")
        interval_s = trigger_ms / 1_000 if follow else None
        if table_per:
            from orderwire.pipeline.fleet.ingest import ingest_fleet

            fleet = ingest_fleet(
                *(spark, source, lake),
                topics=topics,
                table_per=table_per,
                topic_pattern=topic_pattern,
                interval_s=interval_s,
                recovery=recovery,
            )
            added, skipped = fleet.rows, fleet.skipped
        elif table is None:
            source = msgspec.structs.replace(source, format=source_format)
            following = partial(follow_ingest, every=f"{trigger_ms} milliseconds", stop=Event())
            raw = (following if follow else ingest)(
                *(spark, source, lake),
                topics=topics,
                trace_topics=trace_topics,
                topic_pattern=topic_pattern,
                recovery=recovery,
            )
            added, skipped = msgspec.structs.asdict(raw), raw.skipped
            del added["skipped"]
        else:
            typed = ingest_table(
                spark,
                source,
                lake,
                topics=topics,
                table=table,
                schema=schema,
                interval_s=interval_s,
                recovery=recovery,
                topic_pattern=topic_pattern,
                **typed_options,
            )
            added, skipped = {table: typed.rows, table + SUFFIX: typed.dead_letters}, typed.skipped
        versions = {name: lake.delta(name).version() for name in lake.tables()}
    if as_json:
        emit_json(
            {"lake": str(lake.root), "added": added, "versions": versions, "skipped": skipped}
        )
        return
    printed = Table("table", "rows added", "version")
    for name, rows in added.items():
        printed.add_row(name, f"{rows:,}", str(versions.get(name, "–")))
    plain_console().print(printed)
    for each in skipped:
        emit(f"skipped {each}")
