"""A broker's client listeners, in the form of Kafka's settings."""

from collections.abc import Iterable, Iterator, Sequence

from orderwire.broker.metadata.topic_config import ConfigSource, ConfigType
from orderwire.broker.replies import Client, ClientEndpoint
from orderwire.broker.requests.admin.entries import ConfigEntry

_WILDCARDS = ("", "0.0.0.0", "::")


def listener_entries(endpoints: Sequence[ClientEndpoint], client: Client) -> Iterator[ConfigEntry]:
    """List the settings. A wildcard is advertised as the address that the client has reached."""
    bound, advertised, protocols = [], [], []
    for each in endpoints:
        name = each.name.upper() or each.protocol
        host, port = each.advertised
        bound.append(_url(name, *each.bound))
        advertised.append(_url(name, client.advertised_host if host in _WILDCARDS else host, port))
        protocols.append(f"{name}:{each.protocol}")
    yield _entry("listeners", bound, "Addresses that the broker listens on (--listen, --listener).")
    yield _entry("advertised.listeners", advertised, "Addresses given to clients (--advertise).")
    yield _entry("listener.security.protocol.map", protocols, "The protocol of each listener.")


def _url(name: str, host: str, port: int) -> str:
    return f"{name}://[{host}]:{port}" if ":" in host else f"{name}://{host}:{port}"


def _entry(name: str, items: Iterable[str], documentation: str) -> ConfigEntry:
    synonyms = [(name, ",".join(items), ConfigSource.STATIC_BROKER)]
    return ConfigEntry(name, synonyms, ConfigType.LIST, documentation, read_only=True)
