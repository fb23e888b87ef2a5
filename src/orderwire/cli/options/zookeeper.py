"""Options for a ZooKeeper ensemble that requires TLS, a client certificate or a user."""

from pathlib import Path

import click
import msgspec

from orderwire.base import LocalProtocolError
from orderwire.base.text import decode_text
from orderwire.cli.options.declaring import Decorator, combined
from orderwire.cli.options.protection import FILE
from orderwire.net.zookeeper.access import ZookeeperAccess


class ZookeeperOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The values of the ZooKeeper access options."""

    zookeeper_ca: Path | None
    zookeeper_cert: Path | None
    zookeeper_key: Path | None
    zookeeper_user: Path | None

    def access(self) -> ZookeeperAccess | None:
        """Return the access settings, or None if no option is given. Raises LocalProtocolError."""
        named = (self.zookeeper_ca, self.zookeeper_cert, self.zookeeper_key, self.zookeeper_user)
        if all(each is None for each in named):
            return None
        digest = None
        if self.zookeeper_user is not None:
            source = f"--zookeeper-user {self.zookeeper_user}"
            try:
                data = self.zookeeper_user.read_bytes()
            except OSError as error:
                raise LocalProtocolError(f"{source}: {error}") from None
            digest = decode_text(data, source, LocalProtocolError).strip()
        return ZookeeperAccess(
            ca=self.zookeeper_ca, cert=self.zookeeper_cert, key=self.zookeeper_key, digest=digest
        )


def ensemble_option(help: str = "The cluster's ZooKeeper connection string.") -> Decorator:
    """Return --zookeeper, for the metadata of brokers."""
    return click.option("--zookeeper", metavar="HOST:PORT,…[/FOLDER]", help=help)


zookeeper_options = combined(
    click.option(
        "--zookeeper-ca", type=FILE, help="CA certificate of ZooKeeper (PEM); enables TLS."
    ),
    click.option("--zookeeper-cert", type=FILE, help="Client certificate for ZooKeeper (PEM)."),
    click.option("--zookeeper-key", type=FILE, help="Private key of --zookeeper-cert (PEM)."),
    click.option(
        "--zookeeper-user",
        type=FILE,
        help="File with USER:PASSWORD for ZooKeeper. Znodes are restricted to this user.",
    ),
)
"""Add the options of `ZookeeperOptions`."""
