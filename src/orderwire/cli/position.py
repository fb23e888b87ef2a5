"""`orderwire position`: the positions of persistent readers, on any Kafka-protocol broker."""

import re

import click

from orderwire.cli.options.declaring import json_option
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import emit, emit_json, escape_controls
from orderwire.cli.topic import Servers, servers_options
from orderwire.records.marks import PAGE_GROUP, is_position


@click.group()
def command() -> None:
    """List or delete the positions of persistent readers.

    Example:  orderwire position delete billing
    """


@command.command("list", epilog="Example:  orderwire position list", cls=SectionedCommand)
@servers_options
@json_option()
def list_(servers: Servers, as_json: bool) -> None:
    """List the positions, with the offset at which each partition is read next."""
    with servers.groups() as groups:
        commits = groups.commits(groups.list_all().complete()).complete()
    rows = [
        {"position": name, "topic": topic, "partition": partition, "offset": commit.offset}
        for name in sorted(commits)
        for (topic, partition), commit in sorted(commits[name].items())
        if is_position(commit.metadata)
    ]
    if as_json:
        emit_json({"positions": rows})
        return
    for row in rows:
        emit(escape_controls("{position}: {topic}-{partition} at offset {offset}".format(**row)))


@command.command(epilog="Example:  orderwire position delete billing", cls=SectionedCommand)
@click.argument("name")
@servers_options
@json_option()
def delete(name: str, servers: Servers, as_json: bool) -> None:
    """Delete a position, so that its next reader starts at the oldest record.

    Stop its reader first, because a running one commits it again.
    """
    page = re.compile(re.escape(name + PAGE_GROUP) + r"[ab]\d+")
    with servers.groups() as groups:
        names = groups.list_all().complete()
        pages = list(filter(page.fullmatch, names))
        if name not in names and not pages:
            raise click.ClickException(
                f"{servers.bootstrap} has no position {name!r}; see `orderwire position list`"
            )
        groups.delete([name]).complete()  # first, because it is unusable without its pages
        groups.delete(pages).complete()
    if as_json:
        emit_json({"deleted": name})
    else:
        emit(f"{name}: deleted")
