"""`orderwire init server`."""

import ipaddress
import os
import re
import secrets
import socket
import tempfile
from pathlib import Path
from typing import NamedTuple

import click

from orderwire.base import LocalProtocolError
from orderwire.cli.init import set_up
from orderwire.cli.init.installation import install, print_command, print_start
from orderwire.cli.init.services import java_environment
from orderwire.cli.init.set_up import UP_START_S, NewFile, PortChooser, SetUp, SystemdService
from orderwire.cli.init.toml_files import Key, toml_file
from orderwire.cli.options.server_folder import ADMIN_FILE, BROKER_FILE, ROBOTS_LISTENER, UP_FILE
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import progress
from orderwire.net.addresses import is_assigned, is_wildcard, join_address, split_address

_NAME = re.compile(r"(?![\d.]+$)(?!.{254})[a-z0-9-]{1,63}(\.[a-z0-9-]{1,63})*")
_CERTIFICATE = Key("tls-cert", "keys/server.pem", "Renew it yearly: orderwire certs keys --renew")
_PRIVATE_KEY = Key("tls-key", "keys/server.key", "The private key of that certificate.")


class _Host(NamedTuple):
    """The value of --host."""

    name: str
    """A DNS name or an IP address."""
    port: int | None
    is_own: bool
    """Whether it is an IP address of one of this machine's interfaces."""


def _host(_context: click.Context, _option: click.Parameter, text: str) -> _Host:
    name, port = text.removeprefix("[").removesuffix("]"), None
    if text.count(":") == 1 or "]:" in text:
        with reported_as(click.BadParameter, LocalProtocolError):
            name, port = split_address(text)
    try:
        name = str(ipaddress.ip_address(name))
        is_valid, is_own = not is_wildcard(name) and "%" not in name, is_assigned(name)
    except ValueError:
        name = name.lower().removesuffix(".")
        is_valid, is_own = bool(_NAME.fullmatch(name)), False
    if not is_valid or port == 0:
        raise click.BadParameter(
            f"{text!r}; expected the IP address or DNS name by which robots reach this machine, as "
            "in 10.0.0.1 or log.example.com:9092"
        )
    return _Host(name, port, is_own)


@click.command(
    cls=SectionedCommand, epilog="Example:  orderwire init server server --host 10.0.0.1"
)
@click.option(
    "--host",
    required=True,
    metavar="ADDRESS[:PORT]",
    callback=_host,
    help="IP address or DNS name by which robots reach this machine. Default port: 9092.",
)
@set_up.folder_options
def server(folder: Path, systemd: bool, host: _Host) -> None:
    """Set up the server of a ROS 2 fleet in DIR, with a table per topic and a console.

    It also creates a certificate authority, the server's certificate and the login `admin`.
    """
    set_up.require_server_programs("cryptography")
    absolute = Path(os.path.abspath(folder))
    ports = PortChooser()
    interface = host.name if host.is_own else "::" if ":" in host.name else "0.0.0.0"
    port = _robots_port(host, interface, ports)
    settings = {}
    if host.is_own:
        listen_keys = [Key("listen", join_address(host.name, port), "Robots connect here.")]
    else:  # local clients must not depend on the name, or on a router that sends them back
        _warn_if_unknown(host.name, port)
        listen_keys = [
            Key("listen", ports.local("the local listener", 9093), "For this machine's clients."),
            Key(
                "broker-option",
                [f"--config={absolute / BROKER_FILE}"],
                "The robots' listener. Correct this path if you move the folder.",
            ),
        ]
        settings[BROKER_FILE] = _listener_file(interface, host.name, port)
    console = ports.local("the console", 8092)
    up = SystemdService("up", ports.local("/metrics", 9100), UP_START_S, java_environment())
    settings[UP_FILE] = _up_file(listen_keys, console, up.http, systemd=systemd)
    settings["ingest.toml"] = _ingest_file(systemd=systemd)
    files = {name: NewFile(text.encode()) for name, text in settings.items()}
    files |= _certificates(host.name) | _administrator(absolute)
    files |= set_up.prometheus_files([up.http], "server", "fleet")
    described = SetUp(
        files=files, services=[up], data_folders=("data", "lake", "keys"), notes=ports.notes
    )
    install(described, folder, systemd=systemd)
    progress(f"robots must reach TCP port {port} of {host.name}")
    progress(f"the console's login is admin, with the password in {folder / 'users.txt'}")
    if systemd:
        progress(f"running; the console is at http://{console}/#fleet")
    else:
        print_start(described, folder)
    enrol = "fleet", "enrol", "fleet/r1", "r1.enrolment", "--server", folder
    print_command("while it runs, enrol each robot:", *enrol)


def _robots_port(host: _Host, interface: str, ports: PortChooser) -> int:
    if host.port is None:
        return ports.choose("the broker", set_up.BROKER_PORT, interface)
    if not set_up.is_free(interface, host.port):
        raise click.BadParameter(
            f"cannot listen on port {host.port}; stop its server, or choose another port",
            param_hint="--host",
        )
    ports.taken.add(host.port)
    return host.port


def _warn_if_unknown(name: str, port: int) -> None:
    try:
        addresses = {str(each[4][0]) for each in socket.getaddrinfo(name, None)}
    except OSError:
        progress(f"warning: {name} has no address in this machine's DNS; the robots need one")
        return
    if not any(map(is_assigned, addresses)):
        progress(
            f"warning: {name} is not an address of this machine; unless a router forwards its port "
            f"{port} here, robots cannot upload"
        )


def _certificates(host: str) -> dict[str, NewFile]:
    from orderwire.net.security.authority import LOOPBACK_HOSTS, Authority

    with tempfile.TemporaryDirectory() as scratch:
        hosts = list(dict.fromkeys((host, *LOOPBACK_HOSTS)))
        Authority.create(Path(scratch)).issue("server", hosts=hosts)
        return {
            f"keys/{path.name}": NewFile(path.read_bytes(), is_secret=path.suffix == ".key")
            for path in sorted(Path(scratch).iterdir())
        }


def _administrator(folder: Path) -> dict[str, NewFile]:
    password = secrets.token_hex(16)
    return {
        "users.txt": NewFile(f"admin={password}\n".encode(), is_secret=True),
        ADMIN_FILE: set_up.client_file("admin", password, folder / "keys/ca.pem"),
    }


def _listener_file(interface: str, host: str, port: int) -> str:
    return toml_file(
        "broker",
        Key("name", ROBOTS_LISTENER, "`fleet enrol --server` looks for this name."),
        Key("listen", join_address(interface, port), "The port on all of this machine's networks."),
        Key("advertise", join_address(host, port), "The address by which robots reach it."),
        _CERTIFICATE,
        _PRIVATE_KEY,
        Key("sasl", ["SCRAM-SHA-256"], "Each robot must log in."),
        table="[[listener]]",
    )


def _up_file(listen: list[Key], console: str, http: str, *, systemd: bool) -> str:
    return toml_file(
        "up",
        set_up.data_key(systemd=systemd),
        *listen,
        _CERTIFICATE,
        _PRIVATE_KEY,
        Key("tls-ca", "keys/ca.pem", "The authority that has issued it."),
        Key("users", "users.txt", "The administrators' logins. The log itself has the robots'."),
        Key("authorize", True, "A robot can read and write only its own records."),
        Key("ingest", ["ingest.toml"], "Also run this ingest, which copies the log into tables."),
        set_up.console_key(console),
        set_up.http_key(http),
    )


def _ingest_file(*, systemd: bool) -> str:
    return toml_file(
        "ingest",
        Key("topic", ["fleet/**"], "The robots whose prefixes match, such as fleet/r1."),
        Key("table-per", "topic", "All robots share one table for each ROS topic."),
        *set_up.lake_keys(systemd=systemd),
        Key("client-config", ADMIN_FILE, "The ingest's login."),
        Key("trigger", "auto", "Add rows when there are enough of them, or after five minutes."),
        Key("alarm-topic", ["/alarm"], "A message of these topics is added at once."),
        Key("trim-headers", True, "Store no header that another column of the row repeats."),
    )
