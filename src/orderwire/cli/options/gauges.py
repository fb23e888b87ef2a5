"""The options that export fields of messages as metrics."""

import click

from orderwire.base import LocalProtocolError
from orderwire.cli.options.declaring import combined
from orderwire.cli.options.server import is_monitored
from orderwire.cli.shell.errors import reported_as
from orderwire.server.console.gauges.selection import SERIES_MAX, GaugeSelection

gauge_options = combined(
    click.option(
        "--gauge",
        "gauges",
        multiple=True,
        metavar="PATTERN=FIELD",
        help="Export the latest value and the age of this field or tag on --http, for each "
        "stored topic that matches: 'plant/#=celsius,motor.rpm'. 'value' is a payload that is "
        "a bare number. Repeatable.",
    ),
    click.option(
        "--gauge-list",
        "gauge_lists",
        multiple=True,
        metavar="PATHS",
        help="A further list of named readings for --gauge, like ingest's --tag-list. Repeatable.",
    ),
    click.option(
        "--gauges-max",
        type=click.IntRange(1),
        default=SERIES_MAX,
        metavar="N",
        help="Limit on the pairs of a topic and a field that --gauge exports.",
    ),
)
"""Add --gauge, --gauge-list and --gauges-max."""


def checked_gauges(gauges: tuple[str, ...], lists: tuple[str, ...] = ()) -> GaugeSelection:
    """Parse the values of --gauge. Raises click.UsageError."""
    if gauges and not is_monitored():
        raise click.UsageError("--gauge needs --http HOST:PORT, which serves the metrics")
    with reported_as(click.UsageError, LocalProtocolError):
        return GaugeSelection(gauges, lists)
