"""What every server command shares: --config, environment variables, --log-level and --http."""

import asyncio
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import click
import msgspec

from orderwire.base import LocalProtocolError
from orderwire.cli.options.config_file import ConfiguredCommand
from orderwire.cli.shell.output import log_to_stderr, progress
from orderwire.cli.shell.running import become_permanent
from orderwire.net.monitoring.families import MetricSource

_LOG = logging.getLogger(__name__)

LOG_LEVEL_VARIABLE = "ORDERWIRE_LOG_LEVEL"
_LEVELS = ("debug", "info", "warning", "error")
_WITH_TEMPORARY_FILES = ("cluster up", "lake serve", "up", "web", "zookeeper")
"""An ingest has them too, but is permanent only with --follow."""
_SETTINGS = "orderwire.server"
"""Key in `Context.meta` of the options that the command's function does not receive."""


def server_command(name: str, **settings: Any) -> Callable[[Callable[..., Any]], click.Command]:
    """Use instead of `click.command` for the server `orderwire NAME`.

    Every visible option then falls back on the variable ORDERWIRE_NAME_OPTION, and on the file of
    --config. Logging is set up before the function runs.
    """
    prefix = f"ORDERWIRE_{name.upper().replace(' ', '_')}_"
    settings["has_temporary_files"] = name in _WITH_TEMPORARY_FILES
    return click.command(name.split()[-1], cls=_ServerCommand, prefix=prefix, **settings)


def is_monitored() -> bool:
    """Whether the running command was given --http."""
    return "monitor" in click.get_current_context().meta.get(_SETTINGS, ())


def monitor(source: MetricSource, stop: asyncio.Event) -> dict[str, str]:
    """End the state "starting" of --http. Returns its address, for the command's JSON output."""
    if not is_monitored():
        return {}
    served = click.get_current_context().meta[_SETTINGS]["monitor"]
    unready = source.unready
    served.attach(
        msgspec.structs.replace(
            source, unready=lambda: ["stopping"] if stop.is_set() else unready()
        )
    )
    return {"http": served.address}


def _remember(context: click.Context, option: click.Parameter, value: Any) -> None:
    context.meta.setdefault(_SETTINGS, {})[option.name] = value


class _ServerCommand(ConfiguredCommand):
    def __init__(
        self, prefix: str, params: list[click.Parameter], has_temporary_files: bool, **settings: Any
    ) -> None:
        self._prefix = prefix
        self._has_temporary_files = has_temporary_files
        shared: dict[str, Any] = {"expose_value": False, "callback": _remember}
        params.append(
            click.Option(
                ["--log-level"],
                default="info",
                type=click.Choice(_LEVELS, case_sensitive=False),
                envvar=LOG_LEVEL_VARIABLE,
                help="Least severe level that is logged to standard error.",
                **shared,
            )
        )
        params.append(
            click.Option(
                ["--http"],
                metavar="HOST:PORT",
                help="Serve /metrics, /healthz and /readyz here, without TLS or a login.",
                **shared,
            )
        )
        super().__init__(params=params, **settings)
        for key, option in self._options.items():
            general = [option.envvar] if isinstance(option.envvar, str) else option.envvar or []
            option.envvar = [prefix + key.upper().replace("-", "_"), *general]
        self._config.envvar = [f"{prefix}CONFIG"]
        self._config.help = (
            f"TOML file with these options as keys. A variable {prefix}OPTION overrides the file, "
            "and the command line overrides both."
        )

    def _run(self, ctx: click.Context) -> Any:
        known = {name for option in self.params for name in option.envvar or ()}
        for name in sorted(os.environ.keys() - known):
            if name.startswith(self._prefix):
                progress(f"warning: {name} is ignored, because it names no option; see --help-all")
        settings = ctx.meta[_SETTINGS]
        with _logging_at(settings["log_level"]):
            if self._has_temporary_files:
                become_permanent()
            if settings["http"] is not None:
                from orderwire.net import renewal
                from orderwire.net.monitoring.monitor import Monitor  # needs prometheus-client

                try:
                    started = Monitor(settings["http"], renewal.loaded)
                    settings["monitor"] = ctx.with_resource(closing(started))
                except LocalProtocolError as error:
                    raise click.UsageError(f"--http: {error}") from None
                except OSError as error:
                    raise click.ClickException(f"{error}; choose another --http") from None
                _LOG.info("serving metrics on http://%s/metrics", settings["monitor"].address)
            return super()._run(ctx)


@contextmanager
def _logging_at(name: str) -> Iterator[None]:
    """Set the level for this process and its children."""
    level = logging.getLevelNamesMapping()[name.upper()]
    log_to_stderr(max(level, logging.WARNING))  # Kazoo's debug log contains passwords
    logger = logging.getLogger("orderwire")
    level_before, variable_before = logger.level, os.environ.get(LOG_LEVEL_VARIABLE, "")
    logger.setLevel(level)
    os.environ[LOG_LEVEL_VARIABLE] = name
    try:
        yield
    finally:
        logger.setLevel(level_before)
        os.environ[LOG_LEVEL_VARIABLE] = variable_before
