"""`orderwire lake`: inspect, compact, repair and vacuum the tables of a lake."""

from collections.abc import Callable
from functools import partial
from typing import Any

import click
import msgspec
from deltalake.exceptions import DeltaError
from rich.table import Table

from orderwire.cli.options.paths import StoragePath
from orderwire.cli.options.spark import JSON
from orderwire.cli.output import emit, emit_json, plain_console
from orderwire.kernel import OrderwireError
from orderwire.pipeline.lake import Lake
from orderwire.pipeline.storage import maintenance

_LAKE = click.option(
    "--lake",
    "location",
    default="lake",
    show_default=True,
    type=StoragePath(file_okay=False),
    help="Folder or s3:// URL of the lake.",
)
_TABLES = click.option(
    "--table", "tables", multiple=True, help="Only this table. Repeatable. Default: all tables."
)


@click.group()
def command() -> None:
    """Inspect, compact, repair or vacuum a lake, also while an ingest runs. Needs no Java."""


@command.command()
@_LAKE
@_TABLES
@JSON
def status(location: str, tables: tuple[str, ...], as_json: bool) -> None:
    """Show each table's size, and the offsets at which the ingest of its topics ended.

    Example: orderwire lake status --lake lake
    """
    _report(location, tables, as_json, maintenance.status)


@command.command()
@_LAKE
@_TABLES
@click.option(
    "--target-mib",
    type=click.IntRange(1, 1 << 20),
    default=128,
    show_default=True,
    help="Approximate size of the merged files.",
)
@JSON
def optimize(location: str, tables: tuple[str, ...], target_mib: int, as_json: bool) -> None:
    """Merge small files. The replaced files remain until a vacuum.

    Example: orderwire lake optimize --lake lake --table orders
    """
    _report(location, tables, as_json, partial(maintenance.optimize, target_bytes=target_mib << 20))


@command.command()
@_LAKE
@_TABLES
@click.option(
    "--retain-hours",
    type=click.IntRange(0, 1_000_000),
    default=168,
    show_default=True,
    help="Keep the versions of this period readable. Make it longer than your longest query.",
)
@click.option("--dry-run", is_flag=True, help="Only count what would be deleted.")
@JSON
def vacuum(
    location: str, tables: tuple[str, ...], retain_hours: int, dry_run: bool, as_json: bool
) -> None:
    """Delete unused data files, old log entries and commit records, and empty folders.

    Example: orderwire lake vacuum --lake lake --retain-hours 24
    """
    action = partial(maintenance.vacuum, retain_hours=retain_hours, dry_run=dry_run)
    _report(location, tables, as_json, action, "would be deleted" if dry_run else "deleted")


@command.command()
@_LAKE
@_TABLES
@JSON
def repair(location: str, tables: tuple[str, ...], as_json: bool) -> None:
    """Rewrite the statistics by which readers skip files. No row changes.

    Filters can miss rows of a table that 0.2.0 or 0.1.0 wrote, until this command, an ingest or an
    optimize has run on it.

    Example: orderwire lake repair --lake lake
    """
    _report(location, tables, as_json, maintenance.repair, "statistics rewritten")


def _report(
    location: str,
    names: tuple[str, ...],
    as_json: bool,
    action: Callable[[Lake, str], Any],
    title: str | None = None,
) -> None:
    try:
        lake = Lake(location)
        if not (known := lake.tables()):
            raise click.UsageError(f"{lake.root} has no tables; name a lake, not one of its tables")
        if unknown := [name for name in names if name not in known]:
            raise click.UsageError(f"no table {unknown[0]!r}; the lake has {', '.join(known)}")
        results = {name: msgspec.structs.asdict(action(lake, name)) for name in names or known}
    except (OrderwireError, DeltaError, OSError) as error:
        raise click.ClickException(str(error)) from None
    if as_json:
        emit_json({"lake": str(lake.root), "tables": results})
        return
    offsets = {name: result.pop("offsets", {}) for name, result in results.items()}
    headings = (key.replace("_", " ") for key in next(iter(results.values())))
    table = Table("table", *headings, title=title, title_justify="left")
    for name, result in results.items():
        table.add_row(name, *(f"{value:,}" for value in result.values()))
    plain_console().print(table)
    for name, topics in offsets.items():
        for topic, ends in topics.items():
            listed = ", ".join(f"{topic}/{partition} at {end}" for partition, end in ends.items())
            emit(f"{name}: {listed}")
