"""A broker's options for client encryption, authentication and authorisation."""

import ssl
import stat
from pathlib import Path

import click
import msgspec

from orderwire.base import LocalProtocolError
from orderwire.base.text import decode_text
from orderwire.broker.security.credentials import Mechanism, check_user, prepared
from orderwire.broker.security.guard import SecuritySettings
from orderwire.cli.options.declaring import combined
from orderwire.cli.options.protection import FILE
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.output import progress
from orderwire.net.renewal import TlsFiles

DEFAULT_SUPER_USER = "User:admin"
_USERS_FILE_BYTES_MAX = 1 << 20


def server_tls(
    cert: Path | str | None, key: Path | str | None, option: str = "--tls"
) -> ssl.SSLContext | None:
    """Load a listener's certificate, if any. Raises click.UsageError and LocalProtocolError."""
    if cert is None and key is None:
        return None
    if cert is None or key is None:
        raise click.UsageError(f"{option}-cert and {option}-key must be used together")
    return TlsFiles(cert, key).server


class SecurityOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The values of the security options."""

    tls_cert: Path | None
    tls_key: Path | None
    sasl: tuple[str, ...]
    users: Path | None
    authorize: bool
    super_user: tuple[str, ...]
    allow_without_acl: bool

    def tls(self) -> ssl.SSLContext | None:
        """Return the listener's TLS context, or None for plaintext.

        Raises click.UsageError, and LocalProtocolError if the files are invalid.
        """
        return server_tls(self.tls_cert, self.tls_key)

    @property
    def is_protected(self) -> bool:
        """Whether connections are both encrypted and authenticated."""
        return self.tls_cert is not None and bool(self.sasl)

    def settings(
        self, *, sasl_elsewhere: bool = False, insecure: bool = False
    ) -> SecuritySettings | None:
        """Return the authentication and ACL settings, if any. Raises click.UsageError."""
        if self.allow_without_acl and not self.authorize:
            raise click.UsageError("--allow-without-acl requires --authorize")
        anonymous_acls = self.allow_without_acl and self.users is None
        if not (self.sasl or sasl_elsewhere or anonymous_acls):
            if self.authorize or self.users is not None or self.super_user:
                raise click.UsageError("--authorize, --users and --super-user require --sasl")
            return None
        mechanisms = tuple(Mechanism(name) for name in self.sasl)
        if Mechanism.PLAIN in mechanisms and self.tls_cert is None and not insecure:
            raise click.UsageError(
                "--sasl PLAIN sends passwords in clear text; pass --tls-cert and --tls-key, "
                "or --insecure"
            )
        for principal in self.super_user:
            kind, _, name = principal.partition(":")
            if kind != "User" or not name:
                raise click.UsageError(f"--super-user is {principal!r}; expected User:NAME")
        return SecuritySettings(
            mechanisms=mechanisms,
            authorize=self.authorize,
            super_users=self.super_user,
            allow_without_acl=self.allow_without_acl,
        )

    def accounts(self) -> dict[str, str]:
        """Return the passwords in the --users file by name. Raises click.UsageError."""
        return {} if self.users is None else read_users(self.users)


def read_users(path: Path) -> dict[str, str]:
    """Return the passwords of a --users file by name.  Raises click.UsageError."""
    found: dict[str, str] = {}
    where = f"--users {path}"
    if path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise click.UsageError(
            f"{where} contains passwords and is accessible to other users; run chmod 600 on it"
        )
    if path.stat().st_size > _USERS_FILE_BYTES_MAX:
        raise click.UsageError(f"{where} exceeds the limit of {_USERS_FILE_BYTES_MAX} bytes")
    text = decode_text(path.read_bytes(), where, click.UsageError)
    for number, line in enumerate(text.splitlines(), 1):
        if not line.strip() or line.startswith("#"):
            continue
        name, equals, password = line.partition("=")
        if not equals:
            raise click.UsageError(f"{where}, line {number}: expected NAME=PASSWORD")
        if name != name.strip():
            raise click.UsageError(
                f"{where}, line {number}: user {name!r} has surrounding spaces; "
                "write NAME=PASSWORD without them"
            )
        if password != password.strip():
            progress(f"{where}, line {number}: the spaces around the password are part of it")
        with reported_as(click.UsageError, LocalProtocolError, prefix=f"{where}, line {number}: "):
            check_user(name)
            prepared(password)
            found[name] = password
    return found


def login_options(
    users: Path | None, super_users: tuple[str, ...], *, authorize: bool
) -> list[str]:
    """Return the brokers' options for those of `up`.  Raises click.UsageError."""
    if super_users and not authorize:
        raise click.UsageError("--super-user requires --authorize")
    if users is None:
        if authorize:
            raise click.UsageError("--authorize requires --users")
        return []
    options = ["--sasl=SCRAM-SHA-256", f"--users={users}"]
    if not authorize:
        return options
    super_users = super_users or (DEFAULT_SUPER_USER,)
    if not any(f"User:{name}" in super_users for name in read_users(users)):
        raise click.UsageError(
            f"--authorize needs an administrator, but {users} does not list "
            f"{' or '.join(super_users)}; add that user, or pass --super-user User:NAME"
        )
    return [*options, "--authorize", *(f"--super-user={each}" for each in super_users)]


security_options = combined(
    click.option(
        "--tls-cert", type=FILE, help="Server certificate (PEM); enables TLS for clients."
    ),
    click.option("--tls-key", type=FILE, help="Private key of --tls-cert (PEM)."),
    click.option(
        "--sasl",
        multiple=True,
        type=click.Choice([each.value for each in Mechanism]),
        help="Require SASL authentication with this mechanism. Repeatable.",
    ),
    click.option(
        "--users",
        type=FILE,
        help="File of NAME=PASSWORD lines (mode 0600): users to create or update at startup.",
    ),
    click.option(
        "--authorize",
        is_flag=True,
        help="Enforce ACLs: deny every operation that no ACL allows.",
    ),
    click.option(
        "--super-user",
        multiple=True,
        metavar="User:NAME",
        help="Principal that is exempt from ACLs. Repeatable.",
    ),
    click.option(
        "--allow-without-acl",
        is_flag=True,
        help="Allow all users to access resources that have no ACL.",
    ),
)
"""Add the options of `SecurityOptions`."""
