"""`orderwire ingest --file` for bags."""

from collections.abc import Mapping
from typing import Any

import click
from rich.table import Table

from orderwire.cli.options.spark import session
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.output import (
    EXIT_FAILED,
    emit,
    emit_json,
    escape_controls,
    plain_console,
    progress,
)


def ingest(given: Mapping[str, Any]) -> None:
    """Ingest the files, given the command's arguments, and print the result."""
    from orderwire.pipeline.errors import OptionError
    from orderwire.pipeline.ingestion.bags.ingest import (
        find_files,
        find_types,
        ingest_files,
        robot_name,
    )
    from orderwire.pipeline.ingestion.history.arguments import refuse_text_files
    from orderwire.pipeline.storage.lake import Lake

    files = given["files"]
    types = given["types"]
    robot = given["robot"]
    retry = given["retry_dead_letters"]
    with reported_as(click.UsageError, OptionError):
        refuse_text_files(files)  # before Spark starts
        find_files(files)
        find_types(types)
        robot_name(robot)
    with session("ingest", given["master"]) as spark:
        lake = Lake(given["lake_path"])
        done = ingest_files(spark, lake, files, types, robot=robot, retry_dead_letters=retry)
        versions = {name: lake.existing(name).version() for name in lake.tables()}
    if given["as_json"]:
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
