"""Connects Kafka clients to the brokers."""

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from confluent_kafka import KafkaError, KafkaException

from orderwire.kafka.clients.groups import GroupClient
from orderwire.kafka.clients.reader import KafkaReader
from orderwire.messaging.discovery.sockets.local import local_deployment
from orderwire.net.deployment import DEFAULT_DOMAIN, resolve
from orderwire.server.console.polling import UnavailableError

REQUEST_S = 5.0
_RESOLVE_S = 1.0

CLIENT_LOG = logging.getLogger(f"{__name__}.librdkafka")
CLIENT_LOG.disabled = True  # it repeats every failed connection, which the page shows


class NoBrokersError(UnavailableError):
    """The deployment has no brokers, as with plain publish/subscribe."""


class ConsoleBrokers:
    """Where the brokers are, and how to connect to them."""

    def __init__(self, servers: str | None, address: str | None, config: Mapping[str, str]) -> None:
        self._servers = servers
        self._address = address
        self._config = config

    async def settings(self) -> dict[str, Any]:
        """Return the properties of a client. Raises UnavailableError, OSError."""
        servers = self._servers or self._config.get("bootstrap.servers")
        if not servers and (address := self._address or local_deployment(DEFAULT_DOMAIN)):
            servers = address
            with suppress(OSError):  # a plain broker has no list of services
                found = await resolve(address, _RESOLVE_S, tcp=False)
                servers = address if found.hosts else found.brokers
        if not servers:
            raise NoBrokersError(
                "no brokers are known; run `orderwire up`, or start the console with --brokers"
            )
        return {
            "client.id": "orderwire-console",
            **self._config,
            "bootstrap.servers": servers,
            "allow.auto.create.topics": False,
            "logger": CLIENT_LOG,
        }


class ConsoleClient:
    """A librdkafka client that remembers why its connections fail."""

    def __init__(self, kind: Callable[..., Any], settings: Mapping[str, Any]) -> None:
        self.settings, self.servers = settings, settings["bootstrap.servers"]
        self.groups = GroupClient(settings)
        self._cause = ""
        """The last error that librdkafka has reported, other than that all brokers are down."""
        try:
            self.api = kind({**settings, "error_cb": self._failed})
        except KafkaException as error:
            raise UnavailableError(f"--client-config: {error.args[0].str()}") from None

    def _failed(self, error: KafkaError) -> None:
        if error.code() != KafkaError._ALL_BROKERS_DOWN:
            self._cause = error.str()

    def metadata(self, topic: str | None = None) -> Any:
        """Return the metadata of one topic or all. Raises UnavailableError."""
        api = self.api.consumer if isinstance(self.api, KafkaReader) else self.api
        try:
            return api.list_topics(topic, timeout=REQUEST_S)
        except KafkaException as error:
            api.poll(0)
            raise UnavailableError(
                f"cannot reach the brokers at {self.servers}: {self._cause or error.args[0].str()}"
            ) from None
