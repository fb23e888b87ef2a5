"""`orderwire ingest`: land topics in the lake, exactly once."""

from typing import Any

import click

from orderwire.cli.ingest import files, history, values
from orderwire.cli.ingest.checks import check_options
from orderwire.cli.ingest.service import serving
from orderwire.cli.options.address import address_option, require_address
from orderwire.cli.options.client_config import CLIENT_CONFIG, read_properties
from orderwire.cli.options.paths import StoragePath
from orderwire.cli.options.protection import FILE
from orderwire.cli.options.server import server_command
from orderwire.cli.options.spark import JSON, MASTER, session
from orderwire.cli.shell.names import EXCLUDE
from orderwire.cli.shell.running import END_WITH_INPUT
from orderwire.pipeline.decoding.formats import FORMATS

_FORMATS = ", ".join(
    f"{name} ({entry.summary})" if entry.summary else name for name, entry in FORMATS.items()
)
_SKIP = "Pass --skip-bad-records to save such records in LAKE/_rejected and continue"
_ADVICE = {"TraceError": _SKIP, "TraceVersionError": _SKIP}


def _required_without_files(
    context: click.Context, option: click.Parameter, address: str | None
) -> str | None:
    return address if context.params.get("files") else require_address(context, option, address)


@server_command(
    "ingest",
    sections={
        "Files instead of topics": "--file --types --robot --date-order --tag --quality-field "
        "--good-quality --ahead-of-ingest --fill-covered",
        "Decoding": "--format --schema* --key-schema-file --message-type --unframed --decode-keys "
        "--declared-only --epoch-unit --base64-decimals --decimal-comma --charset --time-* "
        "--csv-delimiter --bad-fields --dead-letters-max --retry-dead-letters --freeze-types "
        "--trim-headers --tag-list --shifts",
        "Expert: batches and maintenance": "--rows-max --retain-hours --override-retention "
        "--target-mib "
        "--no-maintenance",
        "Expert: continuing after data loss": "--skip-* --accept-*",
    },
)
@click.option(
    "--file",
    "files",
    metavar="PATH",
    multiple=True,
    is_eager=True,
    callback=values.paths,
    help="Read a file, folder or s3:// URL: MCAP and ROS bags into a table per topic, or CSV, JSON "
    "Lines and line protocol into the tag table --table, under --topic if they name none. "
    "Repeatable.",
)
@click.option(
    "--types",
    metavar="PATH",
    multiple=True,
    callback=values.paths,
    help="A .msg or .idl file, or a folder of them, for ROS 2 types that were logged without a "
    "definition or with a wrong one. With --file, for those that a bag does not define. "
    "Repeatable.",
)
@click.option(
    "--robot",
    metavar="NAME",
    help="With --file: the column _robot of the new rows, like a bridge's --prefix.",
)
@click.option(
    "--date-order",
    type=click.Choice(["dmy", "mdy", "ymd"]),
    help="With --file and --table: the order of day, month and year in dates such as 03/04/2026.",
)
@click.option(
    "--tag",
    metavar="[FIELD=]TEMPLATE",
    multiple=True,
    help="With --file and --table: the tag of the readings, such as '{field}', or of some fields, "
    "as in 'ENERGY_*=ENERGY.*'. Repeatable.",
)
@click.option(
    "--quality-field",
    metavar="NAME",
    help="With --file and --table: the column or field with the quality of a line's readings. In "
    "'*_Quality', the * stands for each reading's name.",
)
@click.option(
    "--good-quality",
    metavar="VALUE",
    multiple=True,
    help="With --file and --table: a quality that is good, such as 0. Repeatable. Default: good, "
    "ok, true and 192.",
)
@click.option(
    "--ahead-of-ingest",
    is_flag=True,
    help="With --file and --table: also add readings that the table's ingest may still add.",
)
@click.option(
    "--fill-covered",
    is_flag=True,
    help="With --file and --table: also add missing readings at times that have no gap.",
)
@address_option("--bootstrap", callback=_required_without_files)
@click.option(
    "--lake",
    "lake_path",
    default="lake",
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
    "'shop/*' or 'shop/#'. With --follow, new ones too.",
)
@EXCLUDE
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
    callback=values.time_ms,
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
    callback=values.schema_files,
    help="The writers' schema, for one schema id or all: .avsc, .proto, .msg, .idl, a "
    "descriptor set or a JSON Schema. Repeatable.",
)
@click.option(
    "--key-schema-file",
    metavar="[ID=]FILE",
    multiple=True,
    callback=values.schema_files,
    help="Like --schema-file, for keys. Implies --decode-keys.",
)
@click.option(
    "--message-type", metavar="NAME", help="The message in a Protobuf or IDL --schema-file."
)
@click.option(
    "--unframed", is_flag=True, help="Records are bare payloads, without Confluent's schema id."
)
@click.option("--decode-keys", is_flag=True, help="Decode keys into the column _key_json.")
@click.option("--declared-only", is_flag=True, help="Ignore the fields that are not declared.")
@click.option(
    "--epoch-unit",
    metavar="[FIELD=]UNIT",
    multiple=True,
    callback=values.units,
    help="Read numbers in declared timestamps and dates, or the times of --format tags, as d, s, "
    "ms, us or ns since 1970. Repeatable.",
)
@click.option(
    "--base64-decimals", is_flag=True, help="Read declared decimals as Kafka Connect encodes them."
)
@click.option(
    "--decimal-comma",
    is_flag=True,
    help="Read text such as 23,5 and 1.234,5 in the numbers of --schema, or with --format tags.",
)
@click.option(
    "--charset",
    metavar="NAME",
    help="Character set of JSON, CSV and text payloads, such as cp1252. Default: UTF-8.",
)
@click.option(
    "--time-field",
    metavar="FIELD",
    multiple=True,
    help="Take _time from this field, such as params.ts: ISO 8601, or seconds to nanoseconds since "
    "1970. Repeatable; the first with a plausible time counts, and otherwise the record's time. "
    "With --format tags, usual fields such as timestamp count too, unless a FIELD is empty.",
)
@click.option(
    "--time-zone",
    metavar="[PATTERN=]ZONE",
    multiple=True,
    help="Zone of the times without an offset in --schema and --time-field, such as "
    "Europe/Berlin. Repeatable; a topic gets the zone of its first matching pattern. Default: UTC, "
    "but --file with --table refuses local times without a zone.",
)
@click.option(
    "--bad-fields",
    type=click.Choice(["reject", "null"]),
    help="A value that does not fit its declared type makes the record a dead letter (reject, the "
    "default), or becomes null, with the record in _raw.",
)
@click.option(
    "--freeze-types/--no-freeze-types",
    default=None,
    help="Never change a stored type, so that no record rewrites the table under its streaming "
    "readers. New numeric fields start as double. The table remembers it.",
)
@click.option(
    "--trim-headers",
    is_flag=True,
    help="Leave out of _headers what a row's other columns hold, so that tables are smaller.",
)
@click.option(
    "--csv-delimiter",
    metavar="CHARACTER",
    help="For --format csv. Default: a comma, or a semicolon with --decimal-comma. With --file, "
    "the header shows it.",
)
@click.option(
    "--tag-list",
    metavar="PATHS",
    multiple=True,
    help="For --format tags: a further list of named readings, such as "
    "path=data.points,name=id,value=val,time=ts,quality=q. Repeatable.",
)
@click.option(
    "--shifts",
    metavar="[NAME=]HH:MM",
    multiple=True,
    callback=values.shifts,
    help="For --format tags: when a shift starts in --time-zone, such as 06:00 or Early=06:00. "
    "Repeatable. The table remembers them for its views.",
)
@click.option(
    "--dead-letters-max",
    type=click.IntRange(0),
    help="Fail, without committing the batch, beyond this many dead letters in this run.",
)
@click.option("--retry-dead-letters", is_flag=True, help="First decode the dead letters again.")
@click.option(
    "--partition-by",
    metavar="COLUMN",
    multiple=True,
    help="Partition a new --table by a top-level field, or _date, the row's day. Repeatable.",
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
@click.option(
    "--follow",
    is_flag=True,
    help="Keep ingesting new records until Ctrl-C or SIGTERM, and maintain the tables.",
)
@click.option(
    "--trigger",
    metavar="INTERVAL",
    callback=values.trigger,
    help="Time between batches with --follow, such as 500ms, 30s or '5 minutes'. Default: 1s. "
    "For far fewer files, auto commits when there is enough data, after five minutes, or soon "
    "after an alarm or a window.",
)
@click.option(
    "--alarm-topic",
    "alarm_topics",
    metavar="TOPIC",
    multiple=True,
    help="With --trigger auto: the records of this topic or pattern, below any prefix, are alarms, "
    "like a bridge's triggers. Repeatable.",
)
@click.option(
    "--keep-days",
    type=click.FloatRange(0, 100_000, min_open=True),
    metavar="N",
    help="Remove the rows and dead letters that are older than this many days. They are no gap. "
    "Default: keep all.",
)
@click.option(
    "--retain-hours",
    type=click.FloatRange(0, 1_000_000),
    help="With --follow or --keep-days: how long a superseded version of a table stays readable, "
    "unless the table's properties require longer. Tables remember it. Default: the table's "
    "retention, or else 168.",
)
@click.option(
    "--override-retention",
    is_flag=True,
    help="With --retain-hours: make that the tables' retention for all programs, even if it is "
    "shorter than their own.",
)
@click.option(
    "--target-mib",
    type=click.IntRange(1, 1 << 20),
    help="With --follow or --keep-days: the largest size of a merged file. Tables remember it. "
    "Default: 32.",
)
@click.option(
    "--no-maintenance",
    is_flag=True,
    help="With --follow: leave merging files and deleting old versions to `orderwire lake`.",
)
@click.option(
    "--rows-max", type=click.IntRange(1), help="Maximum records per topic and micro-batch."
)
@click.option(
    "--format",
    "source_format",
    default="orderwire",
    help=f"Decode --table as {_FORMATS}. Otherwise the Spark data source: orderwire or kafka.",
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
@END_WITH_INPUT
def command(**given: Any) -> None:
    """Copy topics or files into a lake of Delta tables, every record exactly once.

    Continues from what the tables hold, also after a crash or a restore. If a record would be lost
    or duplicated, it stops and names the option that overrides the check.

    Exit status: 0 on success, 1 on failure, 2 on a usage error.

    \b
    Example: orderwire ingest --topic orders --table orders --format json
             orderwire ingest --bootstrap localhost:9092 --lake lake --trace-topic conference.trace
             orderwire ingest --bootstrap localhost:9092 --topic '**' --table-per topic --follow
             orderwire ingest --file run.mcap --lake lake
    """
    check_options(click.get_current_context())
    if given["files"] and given["table"] is not None:
        history.ingest(given)
        return
    if given["files"]:
        files.ingest(given)
        return
    with (
        serving(follow=given["follow"]) as service,
        session("ingest", given["master"], _ADVICE) as spark,
    ):
        from orderwire.cli.ingest import topics  # imports Spark

        try:
            summary = topics.ingest(spark, given, service)
        finally:
            service.has_ended = True
    topics.show(summary, as_json=given["as_json"])
