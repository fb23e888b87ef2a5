"""Certificates for tests: a CA of a domain, and members of it."""

from pathlib import Path
from typing import Any

from orderwire.net.identity import Identity
from orderwire.net.security import authority
from orderwire.net.tls import Credentials


class Authority:
    """A CA in a subfolder. Issuing a name again replaces its files."""

    def __init__(self, folder: Path, name: str) -> None:
        self._authority = authority.Authority.create(folder / f"{name}-ca")
        self.ca = self._authority.ca

    def issue(self, name: str, **options: Any) -> tuple[Path, Path]:
        """Return the files of a new certificate and its key."""
        for suffix in (".pem", ".key"):
            self.ca.with_name(name + suffix).unlink(missing_ok=True)
        return self._authority.issue(name, **{"hosts": ["127.0.0.1"], **options})

    def credentials(self, name: str, identity: Identity | None = None) -> Credentials:
        cert, key = self.issue(name, identity=identity)
        return Credentials.load(cert=cert, key=key, ca=self.ca)
