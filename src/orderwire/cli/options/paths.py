"""Rules for paths on the command line: which URLs are accepted, and no accidental overwriting."""

from pathlib import Path
from typing import Any

import click

from orderwire.base.paths import UnsupportedLocationError, is_url, local_path
from orderwire.cli.shell.errors import reported_as

OVERWRITE = click.option("--overwrite", is_flag=True, help="Replace existing output files.")


def holds_data(path: Path) -> bool:
    """Return whether a file or directory has content. Devices and pipes have none."""
    return any(path.iterdir()) if path.is_dir() else path.is_file() and path.stat().st_size > 0


def check_output(path: Path | None, *, overwrite: bool) -> None:
    """Raise click.UsageError if writing to `path` would replace data without --overwrite."""
    if path is not None and not overwrite and holds_data(path):
        raise click.UsageError(
            f"{path} already exists; choose another path, or pass --overwrite to replace it"
        )


def resolve_url(text: str) -> str:
    """Turn a file:// URL into a path and leave paths as typed. Raises click.BadParameter."""
    with reported_as(click.BadParameter, UnsupportedLocationError):
        return str(local_path(text)) if is_url(Path(text)) or is_url(text) else text


class _LocalPath(click.Path):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(resolve_url(value) if isinstance(value, str) else value, param, ctx)


class StoragePath(_LocalPath):
    """A local path, a file:// URL or an s3:// URL."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return an s3:// URL as text, and anything else as `click.Path` does."""
        if is_url(value):
            from orderwire.base.tabular.locations import S3Path, locate  # imports Arrow

            try:
                if isinstance(location := locate(value), S3Path):
                    return str(location)
            except UnsupportedLocationError as error:
                self.fail(str(error), param, ctx)
        return super().convert(value, param, ctx)


class _LocalFile(click.File):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(resolve_url(value) if isinstance(value, str) else value, param, ctx)


def require_local_paths(command: click.Command) -> None:
    """Apply `resolve_url` to every path parameter of a command and of its subcommands."""
    for parameter in command.params:
        if type(parameter.type) in (click.Path, click.File):
            local = _LocalPath() if isinstance(parameter.type, click.Path) else _LocalFile()
            vars(local).update(vars(parameter.type))
            parameter.type = local
    if isinstance(command, click.Group):
        for subcommand in command.commands.values():
            require_local_paths(subcommand)
