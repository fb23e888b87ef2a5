"""Applies a `SetUp` as a whole, or not at all."""

import os
import shlex
import shutil
import sys
from pathlib import Path

import click

from orderwire.cli.init import services
from orderwire.cli.init.changes import all_or_nothing
from orderwire.cli.init.set_up import SetUp, contents
from orderwire.cli.shell.output import emit, progress


def install(set_up: SetUp, folder: Path, *, systemd: bool) -> None:
    """Write the files, and start the services if `systemd`. Raises click.ClickException."""
    absolute = Path(os.path.abspath(folder))
    try:
        _refuse_existing(set_up, absolute, systemd=systemd)
        if systemd:
            services.check(set_up.services, absolute)
        with all_or_nothing() as changes:
            for name, file in set_up.files.items():
                changes.create_file(absolute / name, file.data, 0o600 if file.is_secret else 0o644)
            if systemd:
                secrets = [absolute / name for name, file in set_up.files.items() if file.is_secret]
                services.install(set_up.services, absolute, secrets, changes)
    except OSError as error:
        reason = f"{error.filename}: {error.strerror}" if error.filename else error
        raise click.ClickException(f"{reason}\nNothing was changed.") from None
    for note in set_up.notes:
        progress(f"note: {note}")
    settings = [name for name in set_up.files if name.endswith(".toml")]
    progress(f"wrote {', '.join(settings)} in {folder}; each key has a comment")


def print_start(set_up: SetUp, folder: Path) -> None:
    """Print the command that runs a set-up without systemd."""
    name = set_up.services[0].name
    print_command("start it with:", name, "--config", folder / f"{name}.toml")


def print_command(introduction: str, *arguments: object) -> None:
    """Print a command of `orderwire` on standard output."""
    progress(introduction)
    is_called_by_path = Path(sys.argv[0]).name == "orderwire" and not shutil.which("orderwire")
    emit(shlex.join([sys.argv[0] if is_called_by_path else "orderwire", *map(str, arguments)]))


def _refuse_existing(set_up: SetUp, folder: Path, *, systemd: bool) -> None:
    found = [name for name in set_up.files if os.path.lexists(folder / name)]
    if not systemd:
        found += [name for name in set_up.data_folders if contents(folder / name)]
    if found:
        raise click.UsageError(
            f"{folder} already has {', '.join(found)}, and init overwrites nothing; edit the "
            "settings there, or choose another folder"
        )
