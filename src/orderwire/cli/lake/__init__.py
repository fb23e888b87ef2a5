"""`orderwire lake`: query, inspect, compact, repair and vacuum the tables of a lake."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import click
import msgspec
from rich.table import Table

from orderwire.base import NS_PER_MS
from orderwire.cli.lake import causes, explain, gaps, readings, serve, sql
from orderwire.cli.lake.opening import lake_option, no_tables, opened_lake
from orderwire.cli.options.spark import JSON, session
from orderwire.cli.options.times import TIME_HELP, time_option
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import emit, emit_json, escape_controls, plain_console, progress
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.maintenance import operations
from orderwire.pipeline.storage.concurrency import concurrently
from orderwire.pipeline.storage.lake import Lake

_TABLES = click.option(
    "--table", "tables", multiple=True, help="Only this table. Repeatable. Default: all tables."
)


@click.group(commands=[gaps.command, explain.command, sql.command, serve.command, causes.command])
def command() -> None:
    """Query, inspect or maintain a lake, or erase rows from it. Spark needs Java."""


@command.command()
@lake_option()
@_TABLES
@JSON
def status(location: str, tables: tuple[str, ...], as_json: bool) -> None:
    """Show each table's size, and the offsets at which the ingest of its topics ended.

    Example: orderwire lake status --lake lake
    """
    with _opened(location, tables) as (lake, chosen):
        results = operations.statuses(lake, chosen)
    _show(lake, results, as_json)


@command.command(cls=SectionedCommand)
@lake_option()
@_TABLES
@click.option(
    "--target-mib",
    type=click.IntRange(1, 1 << 20),
    default=128,
    help="Approximate size of the merged files.",
)
@click.option(
    "--master",
    help="Merge in the tasks of a Spark job: local[N] or spark://HOST:PORT. Default: in this "
    "process, which needs no Java.",
)
@JSON
def optimize(
    location: str,
    tables: tuple[str, ...],
    target_mib: int,
    as_json: bool,
    master: str | None = None,
) -> None:
    """Merge small files. The replaced files remain until a vacuum.

    Example: orderwire lake optimize --lake lake --table orders
    """
    with (
        _opened(location, tables) as (lake, names),
        nullcontext() if master is None else session("optimize", master) as spark,
    ):
        results = operations.optimize_tables(lake, names, target_mib << 20, spark)
    _show(lake, results, as_json)


@command.command()
@lake_option()
@_TABLES
@click.option(
    "--retain-hours",
    type=click.IntRange(0, 1_000_000),
    help="Keep the versions of this period readable, unless the table's properties require longer. "
    "Default: the table's retention, or else 168.",
)
@click.option(
    "--override-retention",
    is_flag=True,
    help="Apply --retain-hours even if it is shorter than the table's own retention.",
)
@click.option("--dry-run", is_flag=True, help="Only count what would be deleted.")
@JSON
def vacuum(
    location: str,
    tables: tuple[str, ...],
    retain_hours: int | None,
    override_retention: bool,
    dry_run: bool,
    as_json: bool,
) -> None:
    """Delete unused data files, old log entries and commit records, and empty folders.

    Example: orderwire lake vacuum --lake lake --retain-hours 24
    """
    action = partial(
        operations.vacuum,
        retain_hours=retain_hours,
        dry_run=dry_run,
        override_retention=override_retention,
    )
    _report(location, tables, as_json, action, "would be deleted" if dry_run else "deleted")


@command.command()
@lake_option()
@_TABLES
@JSON
def repair(location: str, tables: tuple[str, ...], as_json: bool) -> None:
    """Rewrite the statistics by which readers skip files. No row changes.

    Filters can miss rows of a table that 0.6.0 or an earlier release wrote, until this command, an
    optimize or an ingest's maintenance has run on it.

    Example: orderwire lake repair --lake lake
    """
    _report(location, tables, as_json, operations.repair, "statistics rewritten")


def _fields(
    _context: click.Context, _option: click.Parameter, given: tuple[str, ...]
) -> list[tuple[str, str]]:
    for each in given:
        if "=" not in each:
            raise click.BadParameter(f"{each!r} is not COLUMN=VALUE")
    return [(column, value) for column, _, value in (each.partition("=") for each in given)]


@command.command(
    cls=SectionedCommand,
    epilog="Example:  orderwire lake erase --lake lake --key meter-17 --verify meter-17",
)
@lake_option()
@_TABLES
@click.option(
    "--key",
    "keys",
    multiple=True,
    help="The records with this key, as in the column _key or _key_json. Repeatable.",
)
@click.option(
    "--topic",
    "topics",
    multiple=True,
    help="The records of this topic, or of a pattern such as 'fleet/r7/#'. Repeatable.",
)
@click.option(
    "--match",
    "fields",
    metavar="COLUMN=VALUE",
    multiple=True,
    callback=_fields,
    help="The rows with this value, and undecoded JSON records with such a field. Repeatable.",
)
@time_option(
    "--before", f"Instead of a device, remove all rows whose _time is earlier. {TIME_HELP}"
)
@readings.options
@click.option(
    "--forget-offsets",
    is_flag=True,
    help="Also erase the names and offsets of the Kafka topics of --topic. Delete these on the "
    "brokers first, or they are ingested again.",
)
@click.option(
    "--verify",
    "texts",
    metavar="TEXT",
    multiple=True,
    help="Afterwards, search every file of the lake for this text, and fail if any has it. "
    "Repeatable.",
)
@click.option("--dry-run", is_flag=True, help="Only count the rows, and search for --verify.")
@JSON
def erase(
    location: str,
    tables: tuple[str, ...],
    keys: tuple[str, ...],
    topics: tuple[str, ...],
    fields: list[tuple[str, str]],
    forget_offsets: bool,
    texts: tuple[str, ...],
    dry_run: bool,
    as_json: bool,
    before_ns: int | None = None,
    **of_readings: Any,
) -> None:
    """Erase a device or readings for good with all old versions of the tables, or remove old rows.

    A record is erased if any --key, --topic or --match selects it. Stop the lake's ingests first.

    With --before, the ingests may be running, and older versions keep the rows until a vacuum.
    """
    from orderwire.pipeline.erasure.device import Device
    from orderwire.pipeline.erasure.erase import erase as erase_device  # imports Spark
    from orderwire.pipeline.erasure.erase import erase_from_tag_tables
    from orderwire.pipeline.erasure.search import files_with
    from orderwire.pipeline.maintenance.expiry import erase_before

    if forget_offsets and not topics:
        raise click.UsageError("--forget-offsets needs --topic")
    if not all(texts):
        raise click.UsageError("--verify is empty; give the text to search for")
    if before_ns is not None and (keys or topics or fields):
        raise click.UsageError("--before applies to all devices; omit --key, --topic and --match")
    if of_readings.get("series") and (keys or topics or fields or before_ns is not None):
        raise click.UsageError(
            "--readings cannot be joined with --key, --topic, --match or --before"
        )
    spared: dict[str, str] = {}
    with _opened(location, tables) as (lake, names):
        with reported_as(click.UsageError, OptionError):
            if chosen := readings.selected(**of_readings):
                rows = erase_from_tag_tables(lake, names, chosen, dry_run=dry_run)
                readings.show_examples(chosen, sum(rows.values()))
            elif before_ns is None:
                device = Device(keys, topics, fields)
                rows = erase_device(
                    lake, names, device, forget_offsets=forget_offsets, dry_run=dry_run
                )
            else:
                before_ms = -(-before_ns // NS_PER_MS)
                rows, spared = erase_before(lake, names, before_ms, dry_run=dry_run)
        remaining = files_with(lake.root, texts)
    for name, reason in spared.items():
        progress(f"warning: table {name} keeps its rows, because {reason}")
    if not rows:
        raise click.UsageError("--before applies to none of these tables")
    results = {name: {"rows": count} for name, count in rows.items()}
    if as_json:
        emit_json({"lake": str(lake.root), "tables": results, "remaining": remaining})
    else:
        _print(results, "would be erased" if dry_run else "erased")
        for file in remaining:
            emit(f"found in {escape_controls(file)}")
    if remaining and not dry_run:
        raise click.ClickException(
            f"{len(remaining)} files still have the text of --verify; select their records too"
        )


@contextmanager
def _opened(location: str, names: Sequence[str]) -> Iterator[tuple[Lake, Sequence[str]]]:
    """Yield a lake and the chosen tables, and turn a failure in the block into a message."""
    with opened_lake(location) as lake:
        if not (known := lake.tables()):
            raise no_tables(lake)
        if unknown := [name for name in names if name not in known]:
            raise click.UsageError(f"no table {unknown[0]!r}; the lake has {', '.join(known)}")
        yield lake, names or known


def _print(results: Mapping[str, Mapping[str, int]], title: str | None) -> None:
    columns = (key.replace("_", " ") for key in next(iter(results.values())))
    table = Table("table", *columns, title=title, title_justify="left")
    for name, result in results.items():
        table.add_row(name, *(f"{value:,}" for value in result.values()))
    plain_console().print(table)


def _report(
    location: str,
    names: tuple[str, ...],
    as_json: bool,
    action: Callable[[Lake, str], Any],
    title: str | None = None,
) -> None:
    with _opened(location, names) as (lake, chosen):
        results = concurrently(lake.root, lambda name: action(lake, name), chosen)
    _show(lake, dict(zip(chosen, results, strict=True)), as_json, title)


def _show(
    lake: Lake, outcomes: Mapping[str, msgspec.Struct], as_json: bool, title: str | None = None
) -> None:
    results = {name: msgspec.structs.asdict(each) for name, each in outcomes.items()}
    if as_json:
        emit_json({"lake": str(lake.root), "tables": results})
        return
    offsets = {name: result.pop("offsets", {}) for name, result in results.items()}
    skipped = {name: result.pop("skipped", ()) for name, result in results.items()}
    _print(results, title)
    for name, topics in offsets.items():
        for topic, ends in topics.items():
            listed = ", ".join(f"{topic}/{partition} at {end}" for partition, end in ends.items())
            emit(f"{name}: {listed}")
        for each in skipped[name]:
            emit(f"{name}: skipped {each}")
