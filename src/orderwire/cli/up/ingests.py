"""The ingests of `orderwire up --ingest FILE`."""

from collections.abc import Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import click

from orderwire.base.extras import advice
from orderwire.base.java import find_java
from orderwire.cli.up.service_files import checked_files, require_client_config, service_name
from orderwire.server.supervisor import Supervisor


class SupervisedIngest(NamedTuple):
    """A checked configuration file."""

    file: Path
    keys: frozenset[str]
    """The parameters that it sets."""
    lake: str

    @property
    def name(self) -> str:
        """The name of its service and log file."""
        return service_name("ingest", self.file)

    async def start(self, supervisor: Supervisor, brokers: str) -> None:
        """Start it, and restart it whenever it exits. Raises OSError."""
        options = _options(self.file, brokers)
        await supervisor.require(self.name, "ingest", *options, has_http="http" in self.keys)


def checked_ingests(files: Sequence[Path], *, secured: bool) -> list[SupervisedIngest]:
    """Find the mistakes in these files before any service starts. Raises click.UsageError."""
    return checked_files("ingest", files, partial(_checked, secured=secured))


def _checked(file: Path, secured: bool) -> SupervisedIngest:
    if find_spec("pyspark") is None:
        raise click.UsageError(str(advice(ModuleNotFoundError(name="pyspark"), "spark")))
    from orderwire.cli.ingest import command
    from orderwire.cli.ingest.checks import check_options

    with command.make_context("orderwire ingest", _options(file, "localhost:9092")) as context:
        check_options(context)
        keys = frozenset(context.default_map or ())
    if secured:
        require_client_config(keys)
    find_java("Spark")
    return SupervisedIngest(file, keys, context.params["lake_path"])


def _options(file: Path, brokers: str) -> list[str]:
    return [f"--config={file}", "--follow", f"--bootstrap={brokers}"]
