"""`orderwire certs`: create a CA, and create, renew and revoke member certificates."""

from pathlib import Path

import click

from orderwire.base import LocalProtocolError
from orderwire.base.patterns import Pattern
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.names import warn_of_literal_wildcards
from orderwire.cli.shell.output import emit
from orderwire.net.identity import Identity
from orderwire.net.security.authority import CA_DAYS, LOOPBACK_HOSTS, Authority, check_request


@click.command(epilog="Example:  orderwire certs keys camera --publish 'video/**'")
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.argument("names", nargs=-1)
@click.option("--publish", multiple=True, metavar="PATTERN", help="Topics to write. Repeatable.")
@click.option("--subscribe", multiple=True, metavar="PATTERN", help="Topics to read. Repeatable.")
@click.option(
    "--total-order",
    is_flag=True,
    help="Admit a member with restricted topics to total-order groups, whose members can decrypt "
    "all of the group's traffic.",
)
@click.option(
    "--host",
    "hosts",
    multiple=True,
    help="IP address or DNS name of a broker or ZooKeeper server, in addition to loopback. "
    "Repeatable.",
)
@click.option(
    "--days",
    default=365,
    show_default=True,
    type=click.IntRange(1, CA_DAYS),
    help="Validity period. A certificate expires with its CA at the latest.",
)
@click.option(
    "--renew",
    is_flag=True,
    help="Without names: renew all certificates for their existing keys, and the CA if it expires "
    "soon. With names: replace their certificates and keys. Permissions and hosts are kept.",
)
@click.option(
    "--revoke",
    is_flag=True,
    help="Add every certificate of these names to DIRECTORY/ca.crl.",
)
def command(
    directory: Path,
    names: tuple[str, ...],
    publish: tuple[str, ...],
    subscribe: tuple[str, ...],
    total_order: bool,
    hosts: tuple[str, ...],
    days: int,
    renew: bool = False,
    revoke: bool = False,
) -> None:
    """Create NAME.pem and NAME.key in DIRECTORY for each name.

    The first call also creates the CA: ca.pem, which every host needs, and ca.key, which only this
    command needs. No file is overwritten without --renew.

    A certificate allows all topics, unless --publish or --subscribe is given: then it allows only
    what they list. Their wildcards are * for one level and ** for any number.

    Running members load renewed files, and a ca.crl next to their ca.pem, without a restart.
    """
    if not names and (revoke or not renew):
        raise click.UsageError("give one or more NAMES, or only --renew to renew all certificates")
    if renew or revoke:
        if publish or subscribe or total_order or hosts:
            raise click.UsageError(
                "--renew and --revoke cannot change permissions or hosts; to change them, move "
                "NAME.pem and NAME.key away and create new ones"
            )
        if names:
            _change(directory, names, days, renew=renew, revoke=revoke)
        else:
            _renew_all(directory, days)
        return
    hosts = tuple(dict.fromkeys((*hosts, *LOOPBACK_HOSTS)))
    with reported_as(click.UsageError, LocalProtocolError, OSError):
        for pattern in (*publish, *subscribe):
            Pattern(pattern)
            warn_of_literal_wildcards(pattern)
        for name in names:
            check_request(directory, name, hosts)
        if (directory / "ca.pem").exists() or (directory / "ca.key").exists():
            authority = Authority(directory)
        else:
            authority = Authority.create(directory)
            emit(f"created the CA {authority.ca}; keep {directory / 'ca.key'} private")
        for name in dict.fromkeys(names):
            limited = Identity(name, publish, subscribe, total_order)
            identity = limited if publish or subscribe else None
            cert, key = authority.issue(name, identity=identity, hosts=hosts, days=days)
            emit(f"created {cert} and {key}")


def _renew_all(directory: Path, days: int) -> None:
    with reported_as(click.UsageError, LocalProtocolError, OSError):
        authority = Authority(directory, may_have_expired=True)
        renewal = authority.renew_all(days=days)
    for path, end in renewal.renewed.items():
        emit(f"renewed {path} until {end:%Y-%m-%d}")
    for name in renewal.revoked:
        emit(f"skipped {name}, which is revoked")
    if authority.ca in renewal.renewed:
        emit(f"copy {authority.ca} to every host, including those without a certificate")
    emit("copy each renewed file over the old one; all keys are unchanged")


def _change(
    directory: Path, names: tuple[str, ...], days: int, *, renew: bool, revoke: bool
) -> None:
    with reported_as(click.UsageError, LocalProtocolError, OSError):
        authority = Authority(directory)
        for name in names:  # an unknown name changes no file
            authority.certificates_of(name)
        for name in dict.fromkeys(names):
            if revoke:
                emit(f"revoked {authority.revoke(name)} certificate(s) of {name}")
            if renew:
                cert, key = authority.renew(name, days=days)
                emit(f"renewed {cert} and {key}")
    if revoke:
        emit(f"copy {authority.crl} next to the CA certificate on every host")
