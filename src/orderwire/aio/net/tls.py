"""Mutual TLS between a domain's members. Only peers with a certificate from its CA get data."""

import ssl
from pathlib import Path

import msgspec

from orderwire.aio.net.identity import Identity
from orderwire.aio.net.renewal import TlsFiles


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

        Args:
            cert: This participant's certificate.
            key: The certificate's private key.
            ca: The CA certificate of the discovery domain.

        Raises:
            LocalProtocolError: A file is unreadable or invalid, the key does not match, the
                certificate is revoked or from another CA, or the certificate, its CA or the
                revocation list is outside its validity period.
        """
        loaded = TlsFiles(cert, key, ca)
        files = tuple(Path(each).absolute() for each in (cert, key, ca))
        return cls(loaded.server, loaded.client, loaded.contents.identity, files=files)
