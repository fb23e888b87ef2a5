"""The command `orderwire`: a table of commands, each loaded when it is called."""

import gc
import importlib
from collections.abc import Mapping
from importlib.util import find_spec
from itertools import takewhile
from types import ModuleType
from typing import Any

import click

from orderwire._compiled import why_interpreted
from orderwire.base.extras import advice, release
from orderwire.base.systems import require_posix
from orderwire.cli.options.paths import require_local_paths
from orderwire.cli.shell.help import HELP_ALL, add_help_forms, help_all_option, shows_all
from orderwire.cli.shell.output import printable

COMMANDS: Mapping[str, str] = {
    "audit": "Check a trace, a replication history or another system's log.",
    "bootstrap": "Run the server that assigns participant ids for discovery.",
    "bridge": "Exchange topics with ROS 2, DDS, MQTT or Foxglove.",
    "broker": "Run a Kafka-protocol broker.",
    "certs": "Create a CA and member certificates.",
    "channel": "Run the relay of a total-order group.",
    "chaos": "Inject faults into a local cluster and audit the result.",
    "cluster": "Inspect, scale or recover replicated brokers, or run them alone.",
    "count": "Count the bytes, characters and words in a topic with Spark.",
    "demo": "Run a small plant, from devices to Spark tables.",
    "doctor": "Check the installation, certificates, network and QoS.",
    "fleet": "Enrol, revoke and retire robots.",
    "group": "Found a total-order group again after it has lost its majority.",
    "ingest": "Ingest topics into Delta tables exactly once with Spark.",
    "init": "Write the settings of a plant, a fleet's server or a robot.",
    "lab": "Reproduce the papers' experiments with Spark.",
    "lake": "Query or maintain a lake, list its gaps, or erase a device.",
    "log": "Check and repair the logs of a stopped broker.",
    "metrics": "Compute latency, overhead and loss from a trace with Spark.",
    "participant": "Publish and subscribe in one process, with every option of a member.",
    "position": "List or delete the positions of persistent readers.",
    "pub": "Publish messages to a topic.",
    "record": "Record the messages of topics to a file.",
    "replay": "Publish the messages of a recording.",
    "sim": "Run or replay a simulated scenario.",
    "sub": "Print the messages of topics.",
    "topic": "Create, list, write, read and delete topics of a broker.",
    "up": "Run brokers, discovery and total order behind one address.",
    "vectors": "Run test vectors against the protocol implementations.",
    "web": "Serve the read-only web console.",
    "zookeeper": "Run a ZooKeeper server from the jars that PySpark installs.",
}
GROUPS: Mapping[str, tuple[str, ...]] = {
    "Get started": ("demo", "init", "up", "doctor"),
    "Connect devices and programs": ("bridge", "pub", "sub", "participant"),
    "Log and replay": ("topic", "position", "record", "replay"),
    "Load and query Spark tables": ("ingest", "lake", "audit", "metrics", "count"),
    "Operate": ("web", "fleet", "certs", "cluster", "log", "group"),
    "Run single services": ("broker", "bootstrap", "channel", "zookeeper"),
    "Test and research": ("chaos", "sim", "vectors", "lab"),
}
"""The sections of --help-all and of the reference. They follow a message from device to table."""
_COMMON = "demo init up doctor bridge pub sub topic record replay ingest lake audit web fleet certs"
"""The commands that --help describes. It only names the others."""
EXTRA_OF: Mapping[str, str] = {
    **dict.fromkeys(("broker", "fleet", "log", "position", "topic", "up"), "broker"),
    **dict.fromkeys(("audit", "count", "ingest", "lake", "metrics"), "spark"),
    **dict.fromkeys(("chaos", "demo", "lab", "zookeeper"), "spark"),
    "web": "web",
}
"""The extra that a command needs as a whole. ZooKeeper runs from PySpark's jars."""
_LAB_COMMANDS = GROUPS["Test and research"]
"""The commands of the package `orderwire_lab`, which no wheel of Orderwire contains."""
_WORDS = "orderwire.words"
"""Key in `Context.meta` of the command's name and its arguments before `--`."""


def module_of(command: str) -> str:
    """Return the name of the module that defines a command."""
    package = "orderwire_lab.commands" if command in _LAB_COMMANDS else "orderwire.cli"
    return f"{package}.{command}"


def _import_and_freeze(name: str) -> ModuleType:
    """Import a module, and exclude everything that exists by then from garbage collection.

    Collecting it during the import and at exit would take about a third of a short command's time.
    """
    gc.disable()
    try:
        return importlib.import_module(name)
    finally:
        gc.freeze()
        gc.enable()


class _LazyGroup(click.Group):
    """Import a command's module only when it is called: `--help` stays quick."""

    loading = ""
    owns_process = False
    """False if another program passes the arguments. Its garbage collection and TMPDIR stay."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        self.owns_process = not args and "args" not in kwargs
        try:
            return super().__call__(*args, **kwargs)
        finally:
            self.owns_process = False

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        require_posix(click.ClickException)
        if cmd_name in _LAB_COMMANDS and find_spec("orderwire_lab") is None:
            if ctx.resilient_parsing:  # the shell is completing a command's name
                return None
            raise click.ClickException(
                f"`{cmd_name}` is a command of the laboratory, which is not installed. In a "
                f"clone of this release, use `uv run orderwire {cmd_name}`, or add it to a pip "
                "environment with `pip install ./lab -c constraints.txt`"
            )
        self.loading = cmd_name
        load = _import_and_freeze if self.owns_process else importlib.import_module
        module = load(module_of(cmd_name))
        command = module.command
        assert isinstance(command, click.Command)
        require_local_paths(command)
        add_help_forms(command, cmd_name)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        ctx.meta[_WORDS] = list(takewhile(lambda word: word != "--", args))
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> object:
        try:
            return super().invoke(ctx)
        except click.ClickException as error:
            vars(error)["message"] = printable(error.message)
            raise
        except ImportError as error:
            message = advice(error, EXTRA_OF.get(self.loading))
            if message is None:
                raise
            if {"--help", HELP_ALL}.isdisjoint(ctx.meta[_WORDS]):
                raise click.ClickException(message) from None
        from orderwire.cli.options.bare_help import help_without_extras

        click.echo(help_without_extras(ctx, ctx.meta[_WORDS]))
        click.echo(f"\nThis command cannot run yet: {message}", err=True)
        raise click.exceptions.Exit

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if not shows_all(ctx):
            common = _COMMON.split()
            with formatter.section("Common commands"):
                formatter.write_dl([(name, COMMANDS[name]) for name in common])
            with formatter.section("Other commands"):
                formatter.write_text(", ".join(name for name in COMMANDS if name not in common))
            return
        width = max(map(len, COMMANDS))
        for title, names in GROUPS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), COMMANDS[name]) for name in names])

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if shows_all(ctx):
            super().format_epilog(ctx, formatter)
        else:
            formatter.write_paragraph()
            formatter.write_text(f"Use {HELP_ALL} for a description of every command.")


def _print_version(ctx: click.Context, _: click.Parameter, wanted: bool) -> None:
    if wanted and not ctx.resilient_parsing:
        why = why_interpreted()
        build = "compiled" if why is None else f"interpreted: {why}"
        click.echo(f"{ctx.info_name}, version {release()} ({build})")
        ctx.exit()


@click.command(
    cls=_LazyGroup,
    epilog="`up` starts every service behind one address. Use `cluster up` for brokers without "
    "discovery or total order, and `participant` instead of `pub` and `sub` to write and read as "
    "one member.",
)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_version,
    help="Show the version and exit.",
)
@help_all_option
def main() -> None:
    """Orderwire: ordered messaging from device to Spark table.

    It delivers messages in causal or total order, logs them to replicated brokers, and then answers
    "what led to this?" and "is anything missing?".

    Set up a recording with `init`, and run it with `up`. A `bridge` connects the devices, `ingest`
    loads their messages into tables, and `lake` queries those.
    """
