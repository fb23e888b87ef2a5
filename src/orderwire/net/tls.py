"""Mutual TLS between a domain's members. Only peers with a certificate from its CA get data."""

import ssl
from pathlib import Path

import msgspec

from orderwire.base.errors import ValidityPeriodError
from orderwire.net.identity import Identity
from orderwire.net.renewal import TlsFiles, files_of


class Credentials(msgspec.Struct, frozen=True):
    """Credentials that authenticate a member and encrypt its traffic. Create them with `load`.

    Peers need a certificate from the same CA. One from `orderwire certs` also fixes its holder's
    name and topic permissions. Host names are not checked.
    """

    server: ssl.SSLContext
    """TLS context for incoming connections."""
    client: ssl.SSLContext
    """TLS context for outgoing connections."""
    identity: Identity = Identity()
    """The `name` and the `publish` and `subscribe` patterns in the certificate."""
    files: tuple[Path, ...] = ()
    """The certificate, key and CA that were loaded."""

    @classmethod
    def load(cls, *, cert: Path | str, key: Path | str, ca: Path | str) -> "Credentials":
        """Load credentials from PEM files.

        New connections use a renewed certificate as soon as its files replace these. Peers in the
        revocation list next to the CA certificate (`ca.crl` for `ca.pem`) are refused.

        If the certificate, its CA or the revocation list is outside its validity period, only a
        `Participant` with a spool accepts the credentials. It records, and connects once they are
        renewed or the clock is corrected.

        Args:
            cert: This participant's certificate.
            key: The certificate's private key.
            ca: The CA certificate of the discovery domain.

        Raises:
            LocalProtocolError: A file is unreadable or invalid, the key does not match, or the
                certificate is revoked or from another CA.
        """
        loaded = TlsFiles(cert, key, ca, wait=True)
        files = tuple(Path(each).absolute() for each in (cert, key, ca))
        return cls(loaded.server, loaded.client, loaded.contents.identity, files=files)


def why_invalid(credentials: Credentials | None) -> str:
    """Return why credentials have been outside their validity period since they were loaded."""
    files = None if credentials is None else files_of(credentials.server)
    if files is None or not files.invalid:
        return ""
    files.refresh()
    return files.invalid


def require_valid(credentials: Credentials | None) -> None:
    """Raise ValidityPeriodError for the result of `why_invalid`."""
    if why := why_invalid(credentials):
        raise ValidityPeriodError(why)
