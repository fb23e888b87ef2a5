"""`orderwire bridge foxglove`."""

from contextlib import ExitStack

import click

from orderwire.cli.bridge.config import BridgeCommand
from orderwire.cli.bridge.flow import BridgeFlow
from orderwire.cli.bridge.running import run_bridge
from orderwire.cli.options.joining import Joining, joins_group
from orderwire.cli.shell.names import EXCLUDE, WILDCARDS_HELP, reader_pattern
from orderwire.cli.shell.output import progress
from orderwire.net.addresses import is_loopback, join_address
from orderwire.recorder.foxglove import FoxgloveAdapter


@click.command("foxglove", cls=BridgeCommand, epilog="Example:  orderwire bridge foxglove")
@click.option(
    "--out",
    "patterns",
    multiple=True,
    default=("**",),
    metavar="PATTERN",
    help=f"Serve these topics ({WILDCARDS_HELP}). Repeatable.",
)
@EXCLUDE
@click.option(
    "--host",
    default="127.0.0.1",
    help="Address of the WebSocket server. Any but loopback needs --insecure.",
)
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    default=8765,
    help="Port of the WebSocket server; 0 picks a free one.",
)
@click.option(
    "--backlog",
    type=click.IntRange(1, 1 << 24),
    default=1_024,
    help="Messages buffered per client. A slow client misses the oldest ones.",
)
@joins_group(None)
def command(
    joining: Joining,
    patterns: tuple[str, ...],
    host: str,
    port: int,
    backlog: int,
    excluded: tuple[str, ...] = (),
) -> None:
    """Serve live topics to Foxglove, with their schemas. Runs until Ctrl-C.

    In Foxglove, open a Foxglove WebSocket connection to the printed URL.
    """
    if not is_loopback(host) and not joining.insecure:
        raise click.UsageError(
            f"--host {host} would serve the topics without authentication or encryption; use an "
            "SSH tunnel, or pass --insecure"
        )
    flow = BridgeFlow(patterns_out=patterns, excluded=excluded)
    with ExitStack() as stack:

        def create() -> FoxgloveAdapter:
            adapter = FoxgloveAdapter(flow.selections(reader_pattern)[1], host, port, backlog)
            stack.callback(adapter.close)
            progress(f"serving Foxglove on ws://{join_address(host, adapter.port)}")
            return adapter

        run_bridge(joining, flow, create)
