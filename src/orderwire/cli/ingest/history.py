"""`orderwire ingest --file --table`."""

from collections.abc import Mapping, Sequence
from typing import Any

import click
import msgspec

from orderwire.cli.ingest.checks import IMPORT_OPTIONS
from orderwire.cli.options.spark import session
from orderwire.cli.shell.output import EXIT_FAILED, emit, emit_json, escape_controls, progress
from orderwire.pipeline.errors import LakeError, OptionError

MESSAGES_MAX = 50


def ingest(given: Mapping[str, Any]) -> None:
    """Import the files, given the command's arguments, and print the result."""
    from orderwire.pipeline.ingestion.history import arguments
    from orderwire.pipeline.ingestion.history.ingest import import_history
    from orderwire.pipeline.storage.lake import Lake

    files = given["files"]
    table = given["table"]
    options = {name: given[name] for name in IMPORT_OPTIONS}
    options["topic"] = next(iter(given["topics"]), None)
    options["epoch_unit"] = next(iter(given["epoch_unit"].values()), None)
    try:
        lake = Lake(given["lake_path"])
        arguments.checked_options(options)  # before Spark starts
        arguments.check_table(lake, table)
        arguments.find_files(files, lake)
    except OptionError as error:
        raise click.UsageError(str(error)) from None
    except (LakeError, OSError) as error:
        raise click.ClickException(str(error)) from None
    with session("ingest", given["master"]) as spark:
        done = import_history(spark, lake, files, table, **options)
    if given["as_json"]:
        emit_json({"lake": str(lake.root), "table": table, **msgspec.structs.asdict(done)})
    else:
        emit(
            f"readings: {done.rows:,} added to table {table}, {done.duplicates:,} duplicates, "
            f"{done.recorded:,} covered by the live recording"
        )
        emit(
            f"lines: {done.imported_lines:,} imported, {done.refused_lines:,} refused, "
            f"{done.skipped_lines:,} without readings"
        )
    _print("warning", done.warnings)
    _print("error", done.errors)
    if done.errors:
        click.get_current_context().exit(EXIT_FAILED)


def _print(kind: str, messages: Sequence[str]) -> None:
    for message in messages[:MESSAGES_MAX]:
        progress(f"{kind}: {escape_controls(message)}")
    if len(messages) > MESSAGES_MAX:
        progress(f"{kind}: and {len(messages) - MESSAGES_MAX:,} more, which --json lists")
