"""The TLS and authentication settings of a ZooKeeper client."""

import ssl
from pathlib import Path

import msgspec

from orderwire.base import LocalProtocolError

SESSION_MS_MIN = 1_000
"""A shorter session ends when a process or the ensemble is busy."""
GROUP_SESSION_MS = 4_000
"""The default session timeout in a total-order group."""


class ZookeeperAccess(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """TLS and authentication settings for a ZooKeeper ensemble.

    Raises:
        LocalProtocolError: The values conflict, or a file is missing or invalid.
    """

    ca: Path | None = None
    """CA certificate (PEM). Enables TLS; servers must be signed by it or by a system CA."""
    cert: Path | None = None
    """Client certificate (PEM), if the ensemble requires one."""
    key: Path | None = None
    """Private key (PEM) for `cert`."""
    check_hostname: bool = True
    """Verify that each server's certificate matches its host name."""
    digest: str | None = None
    """`user:password` for digest authentication.

    Created znodes are restricted to this user, so all clients of a chroot need the same value.
    With several lines, the client logs in as each user, and its znodes are open to each.
    """

    def __post_init__(self) -> None:
        if (self.cert is None) != (self.key is None) or (self.cert and not self.ca):
            raise LocalProtocolError(
                "ZooKeeper TLS: a client certificate needs its key, and both need the ensemble's CA"
            )
        for path in (self.ca, self.cert, self.key):
            if path is not None and not path.is_file():
                raise LocalProtocolError(f"ZooKeeper TLS: file not found: {path}")
        if self.ca is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            try:
                context.load_verify_locations(self.ca)
                if self.cert is not None:
                    context.load_cert_chain(self.cert, self.key)
            except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
                files = ", ".join(str(path) for path in (self.ca, self.cert, self.key) if path)
                raise LocalProtocolError(f"ZooKeeper TLS: cannot load {files}: {error}") from error
        users = [] if self.digest is None else self.digest.split("\n")
        if not all(all(user.partition(":")) for user in users):
            raise LocalProtocolError("ZooKeeper credentials must have the form `user:password`")
