"""--server: the folder of `orderwire init server`, in place of --address and --client-config."""

import functools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import click
from click.core import ParameterSource

from orderwire.base import LocalProtocolError
from orderwire.cli.options.client_config import read_properties
from orderwire.cli.options.config_file import parse_toml
from orderwire.net.addresses import is_wildcard, join_address, loopback_of, split_address

UP_FILE = "up.toml"
BROKER_FILE = "broker.toml"
ADMIN_FILE = "admin.properties"
ROBOTS_LISTENER = "robots"
"""The listener in `BROKER_FILE` of a server that robots reach by a name or through a router."""
_FOLDER = "orderwire.server_folder"
"""Key in `Context.meta`."""


class ServerFolder(NamedTuple):
    """What the files of a server say about reaching it."""

    path: Path
    address: str
    """For commands on the server."""
    robots_address: str | None
    """None if it listens on all interfaces, and so names no address."""
    login: dict[str, str]
    """The administrator's client properties."""

    def ingested_topics(self) -> list[str]:
        """Return the patterns of the ingests that `up` runs. Raises click.UsageError."""
        files = _listed(parse_toml(self.path / UP_FILE), "ingest")
        return [each for name in files for each in _listed(parse_toml(self.path / name), "topic")]


def _listed(settings: dict[str, Any], key: str) -> list[str]:
    value = settings.get(key, [])
    return [str(each) for each in (value if isinstance(value, list) else [value])]


def given_server() -> ServerFolder | None:
    """Return the running command's --server."""
    folder: ServerFolder | None = click.get_current_context().meta.get(_FOLDER)
    return folder


def is_given(parameter: str) -> bool:
    """Return whether the command line sets a parameter, which then overrides --server."""
    source = click.get_current_context().get_parameter_source(parameter)
    return source is ParameterSource.COMMANDLINE


def server_option(function: Callable[..., None]) -> Callable[..., None]:
    """Add --server, which supplies the parameters `bootstrap` and `client_config`."""

    @click.option(
        "--server",
        type=click.Path(path_type=Path, exists=True, file_okay=False),
        metavar="DIR",
        expose_value=False,
        callback=_remember,
        help="Folder of `orderwire init server`, which has the address and the administrator's "
        "login.",
    )
    @functools.wraps(function)
    def command(*arguments: Any, **given: Any) -> None:
        context = click.get_current_context(silent=True)
        if context is not None and (server := given_server()) is not None:
            if not is_given("bootstrap"):
                given["bootstrap"] = server.address
            if not is_given("client_config"):
                given["client_config"] = server.login
        function(*arguments, **given)

    return command


def _remember(context: click.Context, option: click.Parameter, path: Path | None) -> None:
    if path is None or context.resilient_parsing:
        return
    for name in UP_FILE, ADMIN_FILE:
        if not os.path.exists(path / name):
            raise click.BadParameter(
                f"{path} has no {name}; give the folder of `orderwire init server`"
            )
        if not os.access(path / name, os.R_OK):
            raise click.BadParameter(f"cannot read {path / name}; run this as its owner or as root")
    listen = parse_toml(path / UP_FILE).get("listen", "127.0.0.1:9092")
    try:
        host, port = split_address(str(listen))
    except LocalProtocolError as error:
        raise click.BadParameter(f"{path / UP_FILE}: key 'listen': {error}") from None
    address = join_address(loopback_of(host) if is_wildcard(host) else host, port)
    robots_address = _advertised(path / BROKER_FILE) or (None if is_wildcard(host) else address)
    login = read_properties(context, option, path / ADMIN_FILE)
    context.meta[_FOLDER] = ServerFolder(path, address, robots_address, login)


def _advertised(file: Path) -> str | None:
    listeners = parse_toml(file).get("listener") if file.exists() else None
    for each in listeners if isinstance(listeners, list) else ():
        if isinstance(each, dict) and each.get("name") == ROBOTS_LISTENER and "advertise" in each:
            return str(each["advertise"])
    return None
