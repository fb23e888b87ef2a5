"""`orderwire init`: write the settings files of `up`, `ingest` and `bridge`.

Each subcommand checks its input and describes a `SetUp`, which `installation.py` applies as a whole
or not at all. Nothing reads this package at run time, so its files are ordinary settings. It must
import with orderwire-core's own dependencies.
"""

import click

from orderwire.cli.init.plant import plant
from orderwire.cli.init.robot import robot
from orderwire.cli.init.server import server


@click.group(commands=[plant, server, robot])
def command() -> None:
    """Write the settings of a plant, a fleet's server or a robot, and print the next command.

    It overwrites no file, and undoes its changes after an error. Only --systemd needs root.

    Example:  orderwire init plant plant --url mqtt://localhost
    """
