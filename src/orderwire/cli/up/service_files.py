"""The services of `orderwire up --bridge FILE` and `--ingest FILE`."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import click

from orderwire.base.extras import modules_of
from orderwire.base.java import JavaMissingError, find_java
from orderwire.cli.shell.errors import require_modules
from orderwire.server.supervisor import Supervisor


class ServiceFile(NamedTuple):
    """A checked configuration file."""

    command: str
    """Such as `ingest` or `bridge mqtt`."""
    file: Path
    keys: frozenset[str]
    """The parameters that it sets."""
    lake: str = ""
    """That of an ingest."""

    async def start(self, supervisor: Supervisor, brokers: str) -> None:
        """Start it, and restart it whenever it exits. Raises OSError."""
        kind = self.command.split()[0]
        name = kind if self.file.stem == kind else f"{kind}-{self.file.stem}"
        start = supervisor.keep_trying if kind == "bridge" else supervisor.require
        options = _options(kind, self.file, brokers)
        await start(name, self.command, *options, has_http="http" in self.keys)


def checked_files(kind: str, files: Sequence[Path], *, secured: bool) -> list[ServiceFile]:
    """Find the mistakes in the files of --KIND before any service starts. Raises UsageError."""
    check = _checked_bridge if kind == "bridge" else _checked_ingest
    services: dict[str, ServiceFile] = {}
    for file in files:
        try:
            service = check(file.absolute())
            if secured and "client_config" not in service.keys:
                raise click.UsageError(
                    "the brokers need TLS or a login; add the key client-config, with a file of "
                    "the client's properties"
                )
        except click.UsageError as error:
            raise click.UsageError(f"--{kind} {file}: {error.format_message()}") from None
        except JavaMissingError as error:
            raise click.UsageError(f"--{kind} {file}: {error}") from None
        if file.stem in services:
            raise click.UsageError(f"two files of --{kind} are named {file.stem!r}; rename one")
        services[file.stem] = service
    return list(services.values())


def _checked_bridge(file: Path) -> ServiceFile:
    from orderwire.cli.bridge import command as group

    system = group.system_of(file)
    require_modules(*modules_of(system))  # each bridge has the extra of its name
    command = group.commands[system]
    with command.make_context(f"orderwire bridge {system}", [f"--config={file}"]) as context:
        return ServiceFile(f"bridge {system}", file, frozenset(context.default_map or ()))


def _checked_ingest(file: Path) -> ServiceFile:
    require_modules("pyspark", extra="spark")
    from orderwire.cli.ingest import command
    from orderwire.cli.ingest.checks import check_options

    options = _options("ingest", file, "localhost:9092")
    with command.make_context("orderwire ingest", options) as context:
        check_options(context)
        keys = frozenset(context.default_map or ())
    find_java("Spark")
    return ServiceFile("ingest", file, keys, context.params["lake_path"])


def _options(kind: str, file: Path, brokers: str) -> list[str]:
    return [f"--config={file}", f"--brokers={brokers}", *(["--follow"] if kind == "ingest" else [])]
