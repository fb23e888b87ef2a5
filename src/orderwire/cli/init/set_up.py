"""What a subcommand of `init` creates, and the parts that several of them share."""

import os
import socket
from collections.abc import Callable, Mapping, Sequence
from importlib import resources
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import click
import msgspec

from orderwire.base.extras import advice
from orderwire.base.java import JavaMissingError, find_java
from orderwire.cli.init.toml_files import Key, example
from orderwire.cli.shell.errors import reported_as
from orderwire.net.addresses import PORT_MAX, family_of, join_address

LOOPBACK = "127.0.0.1"
BROKER_PORT = 9092
STATE = Path("/var/lib/orderwire")
"""Each systemd service can write only to the folder of its name in here."""
UP_START_S = 300.0
"""Spark starts slowly on a small machine."""
_PORT_ATTEMPTS = 100


class NewFile(NamedTuple):
    """The content of a new file."""

    data: bytes
    is_secret: bool = False
    """A secret has mode 0600, and belongs to the services' user."""


class SystemdService(NamedTuple):
    """A command that systemd runs as `orderwire@NAME`, with the file `NAME.toml`."""

    name: str
    http: str
    """The address of its /readyz."""
    start_s: float
    """How long `init` waits for it to be ready."""
    environment: Mapping[str, str] = {}


class SetUp(msgspec.Struct, frozen=True, kw_only=True):
    """A folder's files, and the services that use them."""

    files: Mapping[str, NewFile]
    """By their path in the folder."""
    services: Sequence[SystemdService]
    """In the order of their start. Without systemd, the user runs the first one."""
    data_folders: Sequence[str]
    """What the services create in the folder if they run without systemd."""
    notes: Sequence[str] = ()
    """They are printed once it is installed."""


def folder_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add DIR and --systemd."""
    command = click.option(
        "--systemd",
        is_flag=True,
        help="Also create the user orderwire, install the units and start them. This needs root. "
        f"The data is then in {STATE} instead of DIR.",
    )(command)
    folder = click.Path(path_type=Path, file_okay=False)
    return click.argument("folder", metavar="DIR", type=folder, callback=_printable)(command)


def _printable(_context: click.Context, _argument: click.Parameter, folder: Path) -> Path:
    if not os.path.abspath(folder).isprintable():
        raise click.BadParameter(
            f"the path {os.path.abspath(folder)!r} has control characters or is not UTF-8, so a "
            "settings file cannot name it; choose another folder"
        )
    return folder


def contents(folder: Path) -> list[Path]:
    """Return what a data folder has. It may be missing, or the mount point of an empty disk."""
    if not folder.is_dir():
        return [folder] if os.path.lexists(folder) else []
    return [each for each in folder.iterdir() if each.name != "lost+found"]


def require_server_programs(*modules: str) -> None:
    """Raise click.ClickException unless `up` can run an ingest, and these modules exist."""
    for module in ("pyspark", "starlette", *modules):
        if find_spec(module) is None:
            raise click.ClickException(str(advice(ModuleNotFoundError(name=module))))
    with reported_as(click.ClickException, JavaMissingError):
        find_java("Spark")


def is_free(host: str, port: int) -> bool:
    """Return whether a server could listen on this numeric address now."""
    try:
        socket.create_server((host, port), family=family_of(host)).close()
    except OSError:
        return False
    return True


class PortChooser:
    """Chooses each listener's usual port, or the next one that is free."""

    def __init__(self) -> None:
        self.taken: set[int] = set()
        self.notes: list[str] = []
        """One for each port that is not the usual one."""

    def choose(self, purpose: str, usual: int, host: str = LOOPBACK) -> int:
        """Return the port. Raises click.ClickException."""
        last = min(usual + _PORT_ATTEMPTS, PORT_MAX)
        for port in range(usual, last + 1):
            if port not in self.taken and is_free(host, port):
                if port != usual:
                    self.notes.append(f"port {usual} is in use, so {purpose} gets port {port}")
                self.taken.add(port)
                return port
        raise click.ClickException(
            f"{purpose} cannot listen on any port of {host} from {usual} to {last}; free one"
        )

    def local(self, purpose: str, usual: int) -> str:
        """Return such an address on loopback."""
        return join_address(LOOPBACK, self.choose(purpose, usual))


def up_path(name: str, *, systemd: bool) -> str:
    """Return where `up` keeps its data or its lake, as a settings file names it."""
    return str(STATE / "up" / name) if systemd else name


def data_key(*, systemd: bool) -> Key:
    """Return the key of `up` for its data directory."""
    return Key(
        "data",
        up_path("data", systemd=systemd),
        "The log, which keeps messages for seven days, and each service's log file.",
    )


def lake_keys(*, systemd: bool) -> list[Key]:
    """Return the keys of an ingest for its lake."""
    return [
        Key("lake", up_path("lake", systemd=systemd), "The folder of the Delta tables."),
        example("keep-days", 365, "Delete older rows, also imported ones. By default all stay."),
    ]


def console_key(address: str) -> Key:
    """Return the key of `up` for its console."""
    return Key("web", address, "The web console. Reach it from your desk through an SSH tunnel.")


def http_key(address: str) -> Key:
    """Return the key of a service's monitoring endpoint."""
    return Key("http", address, "Serves /metrics, /healthz and /readyz, without a login.")


def spool_key(*, systemd: bool) -> Key:
    """Return the key of a bridge for its spool, whose default suits a systemd service."""
    if systemd:
        return example("spool-mib", 10_240, f"The limit of the spool in {STATE / 'bridge'}.")
    return Key("spool", "spool", "Holds up to 10 GiB of messages while the log is unreachable.")


def client_login(user: str, password: str) -> dict[str, str]:
    """Return librdkafka's settings for a user of a fleet's server."""
    return {
        "security.protocol": "SASL_SSL",
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.username": user,
        "sasl.password": password,
    }


def client_file(user: str, password: str, ca: Path) -> NewFile:
    """Return that login as a --client-config. `ca` is absolute, because librdkafka opens it."""
    properties = client_login(user, password) | {"ssl.ca.location": str(ca)}
    lines = (f"{key}={value}\n" for key, value in properties.items())
    return NewFile("".join(lines).encode(), is_secret=True)


def packaged(*path: str) -> bytes:
    """Return a file that ships in this package."""
    return resources.files(__package__).joinpath(*path).read_bytes()


def prometheus_files(targets: Sequence[str], *subjects: str) -> dict[str, NewFile]:
    """Return Prometheus's settings, with the alert rules of these subjects."""
    rules = [f"{each}-rules.yml" for each in subjects]
    settings = (
        "# Copy this file and its rule files to /etc/prometheus, and restart Prometheus.\n"
        "global:\n"
        "  scrape_interval: 15s\n"
        "  evaluation_interval: 15s\n"
        f"rule_files: [{', '.join(rules)}]\n"
        "scrape_configs:\n"
        "  - job_name: orderwire\n"
        "    static_configs:\n"
        f"      - targets: {msgspec.json.encode(targets).decode()}\n"
    )
    files = {name: NewFile(packaged("prometheus", name)) for name in rules}
    return {"prometheus.yml": NewFile(settings.encode()), **files}
