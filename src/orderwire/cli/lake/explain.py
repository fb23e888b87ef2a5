"""`orderwire lake explain`: record why an interval is missing."""

import secrets
import time
from collections.abc import Iterable

import click

from orderwire.cli.lake.gaps import some_names
from orderwire.cli.lake.opening import lake_option, opened_lake
from orderwire.cli.options.spark import JSON
from orderwire.cli.options.times import TIME_HELP, check_window, time_option
from orderwire.cli.shell.gap_output import explanation_json, gap_table
from orderwire.cli.shell.output import emit, emit_json, escape_controls, progress
from orderwire.pipeline.account.amendments.explanations import EXPLANATIONS, concerns, explained
from orderwire.pipeline.account.lakes import find_gaps
from orderwire.pipeline.storage.lake import Lake
from orderwire.records.status.gaps import Explanation

REASON_CHARACTERS_MAX = 2_000


def _reason(_context: click.Context, _option: click.Parameter, text: str | None) -> str | None:
    if text is None:
        return None
    if not 0 < len(text := text.strip()) <= REASON_CHARACTERS_MAX:
        raise click.BadParameter(
            f"it has {len(text):,} characters; give from 1 to {REASON_CHARACTERS_MAX:,}"
        )
    return text.encode(errors="replace").decode()


@click.command("explain")
@lake_option()
@click.option(
    "--source",
    metavar="NAME",
    help="The gaps' source; * matches any text, and '' is the source of plain Kafka records.",
)
@time_option("--start", TIME_HELP)
@time_option("--end", "It may be in the future.")
@click.option("--reason", metavar="TEXT", callback=_reason, help="Why the interval is missing.")
@click.option("--withdraw", metavar="ID", help="Remove this explanation instead.")
@click.option("--list", "lists", is_flag=True, help="Print all explanations instead.")
@JSON
def command(
    location: str,
    source: str | None,
    start_ns: int | None,
    end_ns: int | None,
    reason: str | None,
    withdraw: str | None,
    lists: bool,
    as_json: bool,
) -> None:
    """Record why an interval is missing. Needs no Java.

    The gaps that lie wholly within it stay listed with their counts and this reason, but no longer
    fail `orderwire lake gaps` or raise an alert.

    Example: orderwire lake explain --source fleet/r1 --start 2026-01-31T09:00 --end
    2026-01-31T10:00 --reason 'battery swap'
    """
    adds = any(each is not None for each in (source, start_ns, end_ns, reason))
    usage = "give --source, --start, --end and --reason, or only --withdraw ID, or only --list"
    if adds + lists + (withdraw is not None) != 1:
        raise click.UsageError(usage)
    check_window(start_ns, end_ns)
    with opened_lake(location) as lake:
        if not lake.root.is_dir():
            raise click.UsageError(f"there is no lake at {lake.root}; check --lake")
        if lists:
            _print("explanations", EXPLANATIONS.load(lake).values(), as_json=as_json)
        elif withdraw is not None:
            _print("withdrawn", _withdraw(lake, withdraw), as_json=as_json)
        elif source is None or start_ns is None or end_ns is None or reason is None:
            raise click.UsageError(usage)
        else:
            _print("added", [_add(lake, source, start_ns, end_ns, reason)], as_json=as_json)


def _add(lake: Lake, source: str, start_ns: int, end_ns: int, reason: str) -> Explanation:
    new = Explanation(
        id=secrets.token_hex(6),
        source=source,
        start_ns=start_ns,
        end_ns=end_ns,
        reason=reason,
        entered_ns=time.time_ns(),
    )
    report = find_gaps(lake)
    names = {each.source for each in report.coverage} | {each.source for each in report.gaps}
    if not any(concerns(new, name) for name in names):
        raise click.UsageError(
            f"--source {source!r} selects nothing; the sources are: {some_names(names)}"
        )
    EXPLANATIONS.store(lake, new.id, new)
    gaps = explained(report, EXPLANATIONS.load(lake).values()).gaps
    touched = [gap for gap in gaps if concerns(new, gap.source) and gap.overlaps(start_ns, end_ns)]
    if longer := [gap for gap in touched if gap.is_failure]:
        progress("warning: these gaps reach beyond the interval, and stay unexplained:")
        progress(gap_table(longer))
    elif not touched:
        progress("warning: the interval has no gap so far; a time without an offset is UTC")
    return new


def _withdraw(lake: Lake, name: str) -> list[Explanation]:
    if not (removed := EXPLANATIONS.remove(lake, lambda each: each.id == name)):
        raise click.UsageError(f"the lake has no explanation {name!r}; --list shows their ids")
    return removed


def _print(key: str, explanations: Iterable[Explanation], *, as_json: bool) -> None:
    items = [explanation_json(each) for each in sorted(explanations, key=lambda it: it.start_ns)]
    if as_json:
        emit_json({key: items})
        return
    emit(f"{key}: {len(items)}")
    for item in items:
        line = "{id}  {source}  {start} to {end}  {reason} (entered {entered})".format(**item)
        emit(escape_controls(line))
