"""`orderwire cluster rotate-credentials`."""

import os
import time
from contextlib import suppress
from pathlib import Path

import click

from orderwire.base import LocalProtocolError
from orderwire.broker.storage.files import DataDirectoryInUse, lock_directory
from orderwire.cli.options.declaring import json_option
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import emit, emit_json, progress
from orderwire.server.host_record import HostRecord, read_host_record
from orderwire.server.host_rotation import POLL_S, REQUEST_FILE, STATE_FILE


@click.command(
    epilog="Example:  orderwire cluster rotate-credentials --data orderwire-data",
    cls=SectionedCommand,
)
@click.option(
    "--data",
    type=click.Path(path_type=Path, file_okay=False),
    required=True,
    help="Directory of `orderwire up --hosts` on this host.",
)
@json_option()
def rotate_credentials(data: Path, as_json: bool) -> None:
    """Replace the credentials that the hosts of `orderwire up --hosts` share.

    Run it on one host while all are running. The hosts restart their services one at a time, and
    then refuse the old credentials. They continue if this command is interrupted.
    """
    try:
        rotations = _rotate(data)
    except LocalProtocolError as error:
        raise click.UsageError(str(error)) from None
    except OSError as error:
        raise click.ClickException(f"{error}; run this as the user of `orderwire up`") from None
    if as_json:
        emit_json({"rotations": rotations})
    else:
        emit("rotated; make a new backup, because a restore brings the old credentials back")


def _rotate(data: Path) -> int:
    before = _running_host(data)
    if before.rotation is None:
        (data / STATE_FILE).unlink(missing_ok=True)
        (data / REQUEST_FILE).touch()
    shown = ""
    while (record := _running_host(data)).rotations == before.rotations:
        with suppress(FileNotFoundError):
            if (state := (data / STATE_FILE).read_text()) != shown:
                progress(shown := state)
        time.sleep(POLL_S)
    return record.rotations


def _running_host(data: Path) -> HostRecord:
    record = read_host_record(data)
    if record is None or not record.deployment:
        raise LocalProtocolError(
            f"--data {data} is not the directory of `orderwire up --hosts`; only such a deployment "
            "has shared credentials"
        )
    try:
        os.close(lock_directory(data))
    except DataDirectoryInUse:
        return record
    raise LocalProtocolError(
        f"`orderwire up` is not running in {data}; start it, and repeat this command"
    )
