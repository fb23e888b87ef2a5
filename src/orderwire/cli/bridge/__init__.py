"""`orderwire bridge`: one subcommand per system."""

import click

from orderwire.cli.bridge import dds, foxglove, mqtt
from orderwire.cli.bridge.config import BridgeGroup

command = BridgeGroup(
    "bridge",
    commands=[dds.ros2, dds.dds, mqtt.command, foxglove.command],
    params=[
        click.Option(
            ["--config"],
            metavar="FILE",
            help='TOML file that names the command, as in system = "mqtt", and has its options.',
        )
    ],
    help="Exchange topics with another system. --in selects the topics that enter Orderwire, and "
    "--out those that leave it.",
)
