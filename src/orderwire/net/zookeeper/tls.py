"""The TLS files of a ZooKeeper client, which stay in use until valid ones replace them."""

import ssl
from collections.abc import Callable
from pathlib import Path

from orderwire.base import LocalProtocolError
from orderwire.net import certificates
from orderwire.net.certificates import TlsContents
from orderwire.net.renewal import RenewingContext, TlsFiles
from orderwire.net.zookeeper.access import ZookeeperAccess


class ClientTlsFiles(TlsFiles):
    """Verifies servers by host name and CA. The client's certificate may be from another CA."""

    def __init__(self, access: ZookeeperAccess) -> None:
        """Raises LocalProtocolError if the files do not fit. Expired ones are only reported."""
        assert access.ca is not None
        self._access = access
        self._trusted = access.ca.absolute()
        super().__init__(access.cert or access.ca, access.key or access.ca)

    def _paths(self) -> list[Path]:
        return [self.cert, self.key, self._trusted]

    def _load(
        self, password: Callable[[], str] | None, earlier: TlsContents | None
    ) -> tuple[RenewingContext, RenewingContext, TlsContents]:
        cert = None if self._access.cert is None else self.cert
        context = RenewingContext(ssl.PROTOCOL_TLS_CLIENT)
        context.files = self
        context.check_hostname = self._access.check_hostname
        try:
            context.load_verify_locations(self._trusted)
            if cert is not None:
                context.load_cert_chain(cert, self.key, password)
            contents = certificates.read_client_contents(cert, self._trusted, earlier)
        except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
            files = ", ".join(map(str, dict.fromkeys(self._paths())))
            raise LocalProtocolError(
                f"cannot load ZooKeeper TLS files {files}: {error}; expected a CA certificate and "
                "optionally a certificate and its key, each in PEM format"
            ) from error
        context.load_default_certs()
        return context, context, contents
