"""What `up --bridge FILE` and `up --ingest FILE` share."""

from collections.abc import Callable, Container, Sequence
from pathlib import Path
from typing import TypeVar

import click

from orderwire.base.java import JavaMissingError

_Service = TypeVar("_Service")


def service_name(command: str, file: Path) -> str:
    """Return the name of the service and its log file."""
    return command if file.stem == command else f"{command}-{file.stem}"


def checked_files(
    command: str, files: Sequence[Path], check: Callable[[Path], _Service]
) -> list[_Service]:
    """Apply `check` to each file, and name the file in its error. Raises click.UsageError."""
    services: dict[str, _Service] = {}
    for file in files:
        try:
            service = check(file.absolute())
        except click.UsageError as error:
            raise click.UsageError(f"--{command} {file}: {error.format_message()}") from None
        except JavaMissingError as error:
            raise click.UsageError(f"--{command} {file}: {error}") from None
        if file.stem in services:
            raise click.UsageError(f"two files of --{command} are named {file.stem!r}; rename one")
        services[file.stem] = service
    return list(services.values())


def require_client_config(keys: Container[str]) -> None:
    """Raise click.UsageError unless a file with these parameters can use secured brokers."""
    if "client_config" not in keys:
        raise click.UsageError(
            "the brokers need TLS or a login; add the key client-config, with a file of the "
            "client's properties"
        )
