"""`orderwire group`: operations on the directory of a total-order group's voter."""

from contextlib import closing
from pathlib import Path

import click

from orderwire.base import LocalProtocolError
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import emit, escape_controls
from orderwire.messaging.total.sockets.voter_file import VoterFile, groups_in


@click.group()
def command() -> None:
    """Found a total-order group again after it has lost its majority.

    Example:  orderwire group found --state voter-a
    """


@command.command(epilog="Example:  orderwire group found --state voter-a", cls=SectionedCommand)
@click.option(
    "--state",
    required=True,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="The state= directory of one surviving voter, which must be stopped.",
)
@click.option("--group", metavar="NAME", help="The group, if the directory has several.")
def found(state: Path, group: str | None) -> None:
    """Tell a voter to found its group again when it next starts.

    It does so once a majority of the voters runs, of which the others may have empty directories.
    Voters of the earlier founding stop when they learn of the new one, and then join it.
    """
    groups = groups_in(state)
    if not groups:
        raise click.ClickException(f"{state} holds no voter's state; pass a voter's state=")
    if group is None and len(groups) == 1:
        (group,) = groups
    if group not in groups:
        raise click.ClickException(f"{state} has the groups {groups}; choose one with --group")
    try:
        with closing(VoterFile(state, group, None)) as file:
            file.save(file.memory.founding_again())
    except (LocalProtocolError, OSError) as error:
        raise click.ClickException(str(error)) from None
    emit(escape_controls(f"{file.name} will found group {group} again; start it and the others"))
