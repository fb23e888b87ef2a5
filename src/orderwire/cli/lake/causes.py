"""`orderwire lake causes`: what led to a row."""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, TypeAlias

import click
from msgspec.structs import replace

from orderwire.audit.pages.causes import causes_page
from orderwire.cli.lake.gaps import report_json, some_names
from orderwire.cli.lake.opening import lake_option, no_tables, opened_lake
from orderwire.cli.options.paths import OVERWRITE, check_output
from orderwire.cli.options.spark import JSON, MASTER, session
from orderwire.cli.options.times import time_text
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.gap_output import gap_table
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import aligned, emit, emit_json, escape_controls, progress
from orderwire.pipeline.storage.lake import Lake
from orderwire.recorder.incidents.coverage import beyond_account
from orderwire.records.status.gaps import Gap

CAUSES_MAX = 200_000
PREVIEW_LENGTH = 100
_COLUMNS = ("hops", "time", "basis", "topic", "node", "message")
_MEANINGS = {
    "recorded": "Recorded causes were logged by the writers.",
    "inferred": "Inferred causes follow from the node graph and the source times; a node may have "
    "used an earlier message, or none.",
}

_Item: TypeAlias = dict[str, Any]


@click.command("causes", cls=SectionedCommand)
@lake_option()
@click.option("--table", required=True, metavar="NAME", help="The table with the rows to explain.")
@click.option(
    "--where",
    required=True,
    metavar="CONDITION",
    help="Selects 1 to 100 of its rows, in Spark SQL. Times are in UTC.",
)
@click.option(
    "--all",
    "is_exhaustive",
    is_flag=True,
    help="List every message of the upstream topics in the window, not only the latest inputs.",
)
@click.option(
    "--within",
    "within_s",
    metavar="SECONDS",
    type=click.FloatRange(0, min_open=True),
    default=10.0,
    help="The length of the window before each selected row. A latched input may be older.",
)
@click.option(
    "--exclude",
    "excluded",
    multiple=True,
    metavar="PATTERN",
    help="Do not follow these topics, such as /tf or '/camera/**'. Repeatable.",
)
@click.option(
    "--html",
    "page",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Also write a timeline of the causes and their topics' gaps to this file.",
)
@OVERWRITE
@JSON
@MASTER
def command(
    location: str,
    table: str,
    where: str,
    is_exhaustive: bool,
    within_s: float,
    excluded: tuple[str, ...],
    page: Path | None,
    overwrite: bool,
    as_json: bool,
    master: str,
) -> None:
    """Show what led to a row: each node's latest inputs, hop by hop. Needs Java.

    Orderwire's own writers record their causes. Those of ROS 2 and DDS messages are inferred from
    the node graph and the source times. MQTT messages give no basis. Upstream topics that are not
    recorded or have a gap are named. Shared heartbeats are left out.

    Example: orderwire lake causes --lake lake --table alarms --where "data = 'too hot'"
    """
    from orderwire.pipeline.queries.causality.query import find_causes
    from orderwire.pipeline.queries.statements import disable_error_logs

    check_output(page, overwrite=overwrite)
    lake = _lake_with(location, table)
    with session("causes", master) as spark:
        disable_error_logs(spark)
        answer = find_causes(
            spark,
            lake,
            table,
            where,
            is_exhaustive=is_exhaustive,
            within_s=within_s,
            exclude=excluded,
        )
        effects = _items(answer.effects)
        causes = _items(answer.causes)
    gaps = (*answer.gaps.gaps, *beyond_account(answer.gaps, answer.start_ns, answer.end_ns))
    account = report_json(replace(answer.gaps, gaps=gaps))
    result = {
        "lake": str(lake.root),
        "start": time_text(answer.start_ns),
        "end": time_text(answer.end_ns, round_up=True),
        "summary": _summary(effects, causes, len(answer.latched)),
        "effects": effects,
        "causes": causes,
        "caveats": [each._asdict() for each in answer.caveats],
        "latched": answer.latched,
        "left_out": [each._asdict() for each in answer.left_out],
        "unseen": answer.unseen,
        "notes": answer.notes,
        "gaps": account["gaps"],
        "coverage": account["coverage"],
        "warnings": [*(each.text for each in answer.caveats), *answer.gaps.warnings],
    }
    if page is not None:
        _write_page(page, result)
    if as_json:
        emit_json(result)
        return
    for warning in answer.gaps.warnings:
        progress(f"warning: {warning}")
    emit("\n".join(_tables(effects, causes)))
    emit(result["summary"])
    for note in answer.notes:
        emit(_one_line(note))
    for caveat in answer.caveats:
        emit(_one_line(caveat.text))
    if gaps:
        emit(f"\nGaps of the upstream topics:\n{gap_table(list(_totals(gaps)))}")


def _totals(gaps: Iterable[Gap]) -> Iterator[Gap]:
    """Merge the gaps that differ only in their times and counts."""
    groups = defaultdict(list)
    for gap in gaps:
        groups[replace(gap, start_ns=None, end_ns=None, count=None)].append(gap)
    for common, group in groups.items():
        counts = [each.count for each in group if each.count is not None]
        yield replace(
            common,
            start_ns=min(group, key=lambda each: each.bounds[0]).start_ns,
            end_ns=max(group, key=lambda each: each.bounds[1]).end_ns,
            count=sum(counts) if len(counts) == len(group) else None,
        )


def _lake_with(location: str, table: str) -> Lake:
    """Open a lake and check that it has the table, to find a wrong name before Spark starts."""
    from orderwire.pipeline.queries.names import table_names

    with opened_lake(location) as lake:
        names = set(table_names(lake))
    if not names:
        raise no_tables(lake)
    if table not in names:
        raise click.UsageError(f"no table {table!r}; the lake has {some_names(names)}")
    return lake


def _items(rows: Any) -> list[_Item]:
    """Collect a DataFrame of effects or causes."""
    from orderwire.pipeline.queries.results import json_rows

    items: list[_Item] = []
    columns = rows.columns
    for values in json_rows(rows.coalesce(1)):
        if len(items) == CAUSES_MAX:
            raise click.UsageError(
                f"there are over {CAUSES_MAX:,} causes; shorten --within, or use "
                "orderwire.pipeline.causes in a Spark job"
            )
        item = dict(zip(columns, map(json.loads, values), strict=True))
        items.append(item | {"row": json.loads(item["row"])})
    return sorted(items, key=lambda each: (each["hops"], each["time"], each["id"], each["effect"]))


def _summary(effects: list[_Item], causes: list[_Item], latched: int) -> str:
    if all(each["basis"] == "none" for each in effects):
        return "There is no basis for finding causes."
    bases = [each["basis"] for each in causes]
    used = [basis for basis in _MEANINGS if basis in bases]
    counts = ", ".join(f"{bases.count(basis):,} {basis}" for basis in used)
    if latched:
        counts += f" ({latched:,} latched before the window)"
    return " ".join([f"Causes: {counts or 'none found'}.", *(_MEANINGS[each] for each in used)])


def _preview(row: _Item) -> str:
    """Return the start of the payload. A ROS header comes last, because it would fill the line."""
    names = [name for name, value in row.items() if value is not None and name[:1] != "_"]
    names.sort(key=lambda name: name == "header")
    text = " ".join(f"{name}={json.dumps(row[name], ensure_ascii=False)}" for name in names)
    return text if len(text) <= PREVIEW_LENGTH else text[: PREVIEW_LENGTH - 1] + "…"


def _one_line(text: str) -> str:
    return escape_controls(text).replace("\n", "\\n")


def _tables(effects: list[_Item], causes: list[_Item]) -> Iterator[str]:
    """Yield aligned lines for each selected row, followed by an empty one."""
    chains = defaultdict(list)
    for item in (*effects, *causes):
        cells = item | {"message": _preview(item["row"])}
        if not item["hops"]:
            cells["basis"] = "selected"
        chains[item["effect"]].append([_one_line(str(cells[name])) for name in _COLUMNS])
    for chain in chains.values():
        yield from aligned([_COLUMNS, *chain])
        yield ""


def _write_page(page: Path, result: dict[str, Any]) -> None:
    previews = {
        key: [item | {"row": _preview(item["row"])} for item in result[key]]
        for key in ("effects", "causes")
    }
    with reported_as(click.ClickException, OSError, prefix=f"{page} was not written: "):
        page.write_text(causes_page(result | previews), encoding="utf-8")
