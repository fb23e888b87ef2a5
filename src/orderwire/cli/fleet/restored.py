"""`orderwire fleet restored`."""

from pathlib import Path

import click

from orderwire.base import OrderwireError
from orderwire.broker.security.credentials import SCRAM
from orderwire.broker.storage.restored_logins import (
    ADVICE,
    REFUSED_MAX,
    LoginChange,
    RestoredLogins,
    identify_broker,
    read_users,
)
from orderwire.broker.storage.restores import format_date
from orderwire.cli.options.declaring import json_option
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import emit, emit_json, progress

_DIRECTORY = click.Path(path_type=Path, exists=True, file_okay=False)


@click.command(
    epilog="Example:  orderwire fleet restored --data orderwire-data", cls=SectionedCommand
)
@click.option(
    "--data",
    type=_DIRECTORY,
    required=True,
    help="The restored directory of `orderwire up` or of a broker.",
)
@click.option(
    "--replaced",
    type=_DIRECTORY,
    help="The directory that the restore replaced. Default: any next to --data that has its name "
    "and a suffix.",
)
@json_option()
def restored(data: Path, replaced: Path | None, as_json: bool) -> None:
    """List the logins that changed between a backup and its restore, and what to do about each.

    Run it on a broker's host, once the restored broker has started. A login leaves the list when
    you revoke or enrol it.
    """
    with reported_as(click.ClickException, OrderwireError, OSError):
        _report(data, replaced, as_json=as_json)


def _brokers(data: Path) -> list[Path]:
    found = [path.parent for path in (*data.glob("broker.json"), *data.glob("*/broker.json"))]
    if not found:
        raise click.UsageError(f"{data} is not the --data of `orderwire up` or of a broker")
    return sorted(found)


def _report(data: Path, replaced: Path | None, *, as_json: bool) -> None:
    brokers = {path: each for path in _brokers(data) if (each := RestoredLogins.read(path))}
    if not brokers:
        raise click.ClickException(
            f"{data} records no restore; start it first. After a rollback to a snapshot, stop it "
            "and touch each broker's `lock` file"
        )
    directory, first = next(iter(brokers.items()))
    others = first.find_replaced() if replaced is None else _brokers(replaced)[:1]
    if others and identify_broker(others[0])[0] != identify_broker(directory)[0]:
        raise click.UsageError(f"{replaced} and {data} belong to different deployments")
    current, before = read_users(directory), [read_users(path) for path in others]
    reports = [each.changes(current, before) for each in brokers.values()]
    changes = {
        kind: sorted({name for report in reports for name in report.get(kind, ())})
        for kind in LoginChange
    }
    valid = sorted(name for name in current if any(one.value in current[name] for one in SCRAM))
    if any(each.is_truncated for each in brokers.values()):
        progress(f"a broker records only the first {REFUSED_MAX} names that it refuses")
    if as_json:
        emit_json(
            {"backup_ms": first.backup_ms, "compared_with": [str(path) for path in others]}
            | {kind.value: names for kind, names in changes.items()}
            | {"valid": valid}
        )
        return
    emit(f"{data} was restored to its state of {format_date(first.backup_ms)}")
    for kind, names in changes.items():
        _list(ADVICE[kind], names)
    if not others:
        _list("valid; without --replaced, check which of them you revoked after the backup", valid)
    elif not any(changes.values()):
        emit(f"no login needs attention, compared with {', '.join(map(str, others))}")


def _list(heading: str, names: list[str]) -> None:
    if names:
        emit(f"{heading}:")
    for name in names:
        emit(f"  {name!r}")
