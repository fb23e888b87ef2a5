"""Options of a broker that is a member of a cluster."""

from pathlib import Path

import click

from orderwire.base import NS_PER_MS
from orderwire.broker.server.cluster_member import ClusterOptions
from orderwire.broker.server.history_options import HistoryOptions
from orderwire.cli.options.declaring import combined
from orderwire.cli.options.pairs import pairs
from orderwire.cli.options.protection import FILE, credentials
from orderwire.cli.options.zookeeper import ZookeeperOptions, ensemble_option, zookeeper_options
from orderwire.net.addresses import split_address
from orderwire.net.zookeeper.access import SESSION_MS_MIN

_MEMBERS_ONLY = (
    *ZookeeperOptions.__struct_fields__,
    "internal_advertise",
    "internal_cert",
    "internal_key",
    "internal_ca",
    "history_topic",
    "history_client",
)
"""The options that do not apply to a standalone broker."""


class MemberOptions(ZookeeperOptions, frozen=True, kw_only=True):
    """The values of the cluster membership options."""

    zookeeper: str | None
    session_ms: int
    internal_listen: str
    internal_advertise: str | None
    internal_cert: Path | None
    internal_key: Path | None
    internal_ca: Path | None
    history_topic: str | None
    history_client: tuple[str, ...]

    def joined(self, *, insecure: bool) -> ClusterOptions | None:
        """Return the settings for joining the cluster, or None for a standalone broker.

        Raises LocalProtocolError and click.UsageError.
        """
        if self.zookeeper is None:
            alone = [name for name in _MEMBERS_ONLY if getattr(self, name)]
            if alone:
                raise click.UsageError(f"--{alone[0].replace('_', '-')} requires --zookeeper")
            return None
        host, port = split_address(self.internal_listen)
        return ClusterOptions(
            zookeeper=self.zookeeper,
            session_ns=self.session_ms * NS_PER_MS,
            access=self.access(),
            internal_host=host,
            internal_port=port,
            internal_advertised=(
                None if self.internal_advertise is None else split_address(self.internal_advertise)
            ),
            internal_tls=credentials(
                self.internal_cert, self.internal_key, self.internal_ca, options="--internal"
            ),
            insecure=insecure,
            history=(
                None
                if self.history_topic is None
                else HistoryOptions(
                    topic=self.history_topic,
                    client=pairs(self.history_client, "--history-client", secret=True),
                )
            ),
        )


session_option = click.option(
    "--session-ms",
    default=6_000,
    type=click.IntRange(SESSION_MS_MIN),
    help="ZooKeeper session timeout, after which an unresponsive broker is declared failed.",
)


internal_tls_options = combined(
    click.option(
        "--internal-cert",
        type=FILE,
        help="PEM certificate for mutual TLS with the brokers' internal listeners.",
    ),
    click.option("--internal-key", type=FILE, help="PEM private key for --internal-cert."),
    click.option(
        "--internal-ca",
        type=FILE,
        help="PEM certificate of the CA that signs the brokers' certificates.",
    ),
)
"""Add --internal-cert, --internal-key and --internal-ca."""


member_options = combined(
    ensemble_option("Join the cluster at this ZooKeeper connection string."),
    zookeeper_options,
    session_option,
    click.option(
        "--internal-listen",
        default="127.0.0.1:0",
        help="Address of the inter-broker listener.",
    ),
    click.option(
        "--internal-advertise",
        metavar="HOST:PORT",
        help="Address advertised to other brokers. Default: the internal listener's address.",
    ),
    internal_tls_options,
    click.option(
        "--history-topic",
        metavar="NAME",
        help="In a cluster, record replication events in this topic for auditing.",
    ),
    click.option(
        "--history-client",
        multiple=True,
        metavar="KEY=VALUE",
        help="librdkafka TLS or SASL setting for the history producer. Repeatable.",
    ),
)
"""Add the options of `MemberOptions`."""
