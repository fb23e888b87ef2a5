"""Options of every command that listens: the domain's TLS files, or --insecure."""

from pathlib import Path

import click

from orderwire.base import LocalProtocolError
from orderwire.cli.options.declaring import combined
from orderwire.cli.shell.errors import reported_as
from orderwire.net.addresses import is_loopback, split_address
from orderwire.net.tls import Credentials, why_invalid

FILE = click.Path(path_type=Path, dir_okay=False, exists=True)


protected = combined(
    click.option(
        "--tls-cert",
        type=FILE,
        help="Certificate (PEM) from `orderwire certs`. Enables encryption.",
    ),
    click.option("--tls-key", type=FILE, help="Private key (PEM) for --tls-cert."),
    click.option(
        "--tls-ca",
        type=FILE,
        help="CA certificate (PEM) used to verify peers.",
    ),
    click.option(
        "--insecure",
        is_flag=True,
        help="Allow listening on a non-loopback address without TLS.",
    ),
)
"""Add --tls-cert, --tls-key, --tls-ca and --insecure."""


def listen_host(listen: str) -> str:
    """Return the host of --listen. Raises click.UsageError."""
    with reported_as(click.UsageError, LocalProtocolError, prefix="--listen: "):
        return split_address(listen)[0]


def check_listen(listen: str, *, is_protected: bool) -> None:
    """Reject an unprotected listener that is not on loopback. Raises click.UsageError."""
    if not is_loopback(listen_host(listen)) and not is_protected:
        raise click.UsageError(
            f"--listen {listen} is reachable from other machines, and without TLS this listener "
            "neither encrypts nor authenticates: listen on 127.0.0.1, give --tls-cert, --tls-key "
            "and --tls-ca, or pass --insecure"
        )


def credentials(
    cert: Path | None,
    key: Path | None,
    ca: Path | None,
    *,
    options: str = "--tls",
    wait: bool = False,
) -> Credentials | None:
    """Load the credentials, or return None if no file is given.

    Raises click.UsageError if only some are given, and LocalProtocolError if the files are invalid.
    Unless `wait` is set, files outside their validity period end the command with status 1, after
    which a service manager restarts it.
    """
    if cert is None and key is None and ca is None:
        return None
    if cert is None or key is None or ca is None:
        raise click.UsageError(
            f"{options}-cert, {options}-key and {options}-ca must be given together"
        )
    loaded = Credentials.load(cert=cert, key=key, ca=ca)
    if not wait and (why := why_invalid(loaded)):
        raise click.ClickException(why)
    return loaded
