"""The options with which `bridge mqtt` and `init plant` reach an MQTT server."""

import os
import ssl
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

import click

from orderwire.base.text import decode_text
from orderwire.cli.shell.output import progress
from orderwire.net.addresses import is_loopback

PASSWORD_VARIABLE = "ORDERWIRE_MQTT_PASSWORD"
_PASSWORD_FILE_BYTES_MAX = 65_536
_PORTS = {"mqtt": 1883, "mqtts": 8883}
_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)

URL = click.option(
    "--url", required=True, metavar="mqtt://[USER@]HOST[:PORT]", help="Server; mqtts:// for TLS."
)
PASSWORD_FILE = click.option(
    "--password-file",
    type=_FILE,
    help=f"File whose first line is the MQTT password. Default: ${PASSWORD_VARIABLE}.",
)
CA = click.option("--mqtt-ca", type=_FILE, help="CA of the server. Default: the system's CAs.")
CERT = click.option("--mqtt-cert", type=_FILE, help="Client certificate for the server.")
KEY = click.option("--mqtt-key", type=_FILE, help="Private key of --mqtt-cert.")


class MqttLogin(NamedTuple):
    """The checked values of these options."""

    host: str
    port: int
    tls: ssl.SSLContext | None
    username: str | None
    password: str | None


def read_login(
    url: str,
    username: str | None,
    password_file: Path | None,
    ca: Path | None,
    cert: Path | None,
    key: Path | None,
) -> MqttLogin:
    """Read the options' files. Raises click.UsageError."""
    secure, host, port, url_user = _parse_url(url)
    username = username or url_user
    password = _read_password(password_file)
    if password_file is not None and username is None:
        raise click.UsageError("--password-file requires a user: give --username or USER@ in --url")
    if not secure and (ca or cert or key):
        raise click.UsageError("--mqtt-ca, --mqtt-cert and --mqtt-key require an mqtts:// URL")
    if username and password and not secure and not is_loopback(host):
        progress("warning: the MQTT password is sent unencrypted; use mqtts://")
    tls = _tls_context(ca, cert, key) if secure else None
    return MqttLogin(host, port, tls, username, password)


def _parse_url(text: str) -> tuple[bool, str, int, str | None]:
    """Parse --url into whether it uses TLS, the host, the port and the user.

    Error messages do not repeat the URL.
    """
    expected = "expected mqtt://[USER@]HOST[:PORT], or mqtts://… for TLS"
    try:
        url = urlsplit(text)
        port = _PORTS[url.scheme] if url.port is None else url.port
        (url.hostname or "").encode("idna")
    except (ValueError, KeyError):
        raise click.BadParameter(expected, param_hint="--url") from None
    if url.password is not None:
        raise click.BadParameter(
            f"other users could read a password here; give --password-file or ${PASSWORD_VARIABLE}",
            param_hint="--url",
        )
    if url.scheme not in _PORTS or not url.hostname or not port or url.path.strip("/") or url.query:
        raise click.BadParameter(expected, param_hint="--url")
    return url.scheme == "mqtts", url.hostname, port, url.username and unquote(url.username)


def _read_password(path: Path | None) -> str | None:
    if path is None:
        return os.environ.get(PASSWORD_VARIABLE) or None
    try:
        with path.open("rb") as file:
            data = file.read(_PASSWORD_FILE_BYTES_MAX)
    except OSError as error:
        raise click.UsageError(f"cannot read --password-file {path}: {error.strerror}") from None
    text = decode_text(data, f"--password-file {path}", click.UsageError)
    password = text.partition("\n")[0].rstrip("\r")
    if not password:
        raise click.UsageError(f"--password-file {path} has no password in its first line")
    return password


def _tls_context(ca: Path | None, cert: Path | None, key: Path | None) -> ssl.SSLContext:
    if key is not None and cert is None:
        raise click.UsageError("--mqtt-key requires --mqtt-cert")
    try:
        context = ssl.create_default_context(cafile=ca)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # as Mosquitto's clients, and Python 3.12
        if cert is not None:
            context.load_cert_chain(cert, key, password="")
    except OSError as error:
        raise click.UsageError(
            f"--mqtt-ca, --mqtt-cert and --mqtt-key must be unencrypted PEM files: {error}"
        ) from None
    return context
