"""`orderwire log`: the partition logs in a stopped broker's data directory."""

import re
import sys
from pathlib import Path
from typing import Any

import click

from orderwire.base import OrderwireError
from orderwire.broker.storage.repair import Decisions, RepairReport, repair_directory
from orderwire.cli.options.declaring import json_option
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.output import EXIT_FAILED, emit, emit_json

_STATES = {
    "missing": "are missing here; the broker requests them from the other replicas",
    "lost": "are lost",
    "skipped": "are lost, and consumers skip them",
}
_POSITION = re.compile(r"(.+-[0-9]+):([0-9]{1,14})")
_METAVAR = "TOPIC-PARTITION:OFFSET"


def _positions(
    context: click.Context, option: click.Parameter, values: tuple[str, ...]
) -> list[tuple[str, int]]:
    found = []
    for value in values:
        match = _POSITION.fullmatch(value)
        if match is None:
            raise click.BadParameter(
                f"{value!r}: expected {_METAVAR}, such as orders-0:30, with at most 14 digits"
            )
        found.append((match[1], int(match[2])))
    return found


@click.group()
def command() -> None:
    """Check and repair the logs of a stopped broker."""


@command.command(epilog="Example:  orderwire log repair --data broker-data --dry-run")
@click.option(
    "--data",
    required=True,
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    help="A broker's data directory, or the folder of `up` or `cluster up`.",
)
@click.option("--topic", help="Only this topic.")
@click.option("--dry-run", is_flag=True, help="Change nothing; exit with 1 if a repair is needed.")
@click.option(
    "--restore-aside",
    is_flag=True,
    help="Bring back quarantined aside-* files that hold records which the log lacks.",
)
@click.option(
    "--commit",
    multiple=True,
    metavar=_METAVAR,
    callback=_positions,
    help="Commit a transaction that this command has listed as undecided. Repeatable.",
)
@click.option(
    "--abort",
    multiple=True,
    metavar=_METAVAR,
    callback=_positions,
    help="Abort such a transaction. Repeatable.",
)
@click.option(
    "--recreate",
    multiple=True,
    metavar=_METAVAR,
    callback=_positions,
    help="Let a standalone broker's missing partition continue at this offset. Repeatable.",
)
@json_option("Print the result as JSON.")
def repair(
    data: Path,
    topic: str | None,
    dry_run: bool,
    restore_aside: bool,
    commit: list[tuple[str, int]],
    abort: list[tuple[str, int]],
    recreate: list[tuple[str, int]],
    as_json: bool,
) -> None:
    """Verify every batch, keep the intact ones, and let consumers skip the offsets that are lost.

    Stop the broker first. In a cluster, offsets are skipped only if no other replica has them.
    """
    directories = [data] if (data / "topics").is_dir() else sorted(data.glob("broker-*/"))
    if not directories:
        raise click.UsageError(f"--data {data} has no topics folder; expected a data directory")
    if both := set(commit) & set(abort):
        raise click.UsageError(f"{_names(both)}: pass either --commit or --abort")
    decisions = Decisions(dict.fromkeys(commit, True) | dict.fromkeys(abort, False), dict(recreate))
    reports: list[RepairReport] = []
    with reported_as(click.ClickException, OrderwireError, OSError):
        for directory in directories:
            for report in repair_directory(
                directory, topic, apply=not dry_run, aside=restore_aside, decisions=decisions
            ):
                reports.append(report)
                for line in () if as_json else _lines(report):
                    emit(f"{report.topic}-{report.partition}: {line} ({report.path})")
    if topic is not None and not reports:
        raise click.UsageError(f"--topic {topic}: {data} holds no partition of this topic")
    if as_json:
        emit_json(
            {"checked": len(reports), "partitions": [each for each in reports if _lines(each)]}
        )
    else:
        emit(f"checked {len(reports)} logs" + "; changed nothing" * dry_run)
    if unused := {*commit, *abort, *recreate} - decisions.used:
        raise click.ClickException(
            f"ignored {_names(unused)}: no such undecided transaction or missing partition;"
            " --dry-run lists them"
        )
    if any(_has_failed(each) or (dry_run and each.needs_repair) for each in reports):
        sys.exit(EXIT_FAILED)


def _names(positions: set[tuple[str, int]]) -> str:
    return ", ".join(f"{partition}:{offset}" for partition, offset in sorted(positions))


def _has_failed(report: RepairReport) -> bool:
    """While offsets are only missing, another replica may make a decision unnecessary."""
    is_lost = any(each["state"] == "lost" for each in report.damaged)
    return report.error is not None or (is_lost and bool(report.undecided))


def _undecided_line(transaction: dict[str, Any]) -> str:
    producer, name = f"producer {transaction['producer_id']}", transaction["name"]
    if transaction["transactional_id"] is not None:
        producer += f" ({transaction['transactional_id']!r})"
    return (
        f"the transaction of {producer} at offsets {transaction['from']} to {transaction['to'] - 1}"
        f" may have lost its marker; repeat with --commit {name} or --abort {name}"
    )


def _lines(report: RepairReport) -> list[str]:
    ranges = (
        f"offsets {each['from']} to {each['to'] - 1} {_STATES[each['state']]}: {each['reason']}"
        for each in report.damaged
    )
    undecided = map(_undecided_line, report.undecided)
    return [*report.notes, *ranges, *undecided, *filter(None, [report.error])]
