"""The bridges of `orderwire up --bridge FILE`."""

from collections.abc import Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import click

from orderwire.base.extras import advice, modules_of
from orderwire.cli.up.service_files import checked_files, require_client_config, service_name
from orderwire.server.supervisor import Supervisor


class SupervisedBridge(NamedTuple):
    """A checked configuration file."""

    file: Path
    system: str
    """The subcommand."""
    keys: frozenset[str]
    """The parameters that it sets."""

    async def start(self, supervisor: Supervisor, brokers: str) -> None:
        """Start it, and restart it whenever it exits. Raises OSError for a wrong option."""
        name = service_name("bridge", self.file)
        options = f"--config={self.file}", f"--brokers={brokers}"
        command = f"bridge {self.system}"
        await supervisor.keep_trying(name, command, *options, has_http="http" in self.keys)


def checked_bridges(files: Sequence[Path], *, secured: bool) -> list[SupervisedBridge]:
    """Find the mistakes in these files before any service starts. Raises click.UsageError."""
    return checked_files("bridge", files, partial(_checked, secured=secured))


def _checked(file: Path, secured: bool) -> SupervisedBridge:
    from orderwire.cli.bridge import command as group

    system = group.system_of(file)
    for library in modules_of(system):  # each bridge has the extra of its name
        if find_spec(library) is None:
            raise click.UsageError(str(advice(ModuleNotFoundError(name=library))))
    command = group.commands[system]
    with command.make_context(f"orderwire bridge {system}", [f"--config={file}"]) as context:
        keys = frozenset(context.default_map or ())
    if secured:
        require_client_config(keys)
    return SupervisedBridge(file, system, keys)
