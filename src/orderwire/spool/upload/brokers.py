"""Settings shared by a participant's Kafka clients."""

import logging
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, TypeVar

from orderwire.base import LocalProtocolError
from orderwire.base.extras import advice
from orderwire.kafka.clients.reader import with_read_limits
from orderwire.net.addresses import is_loopback, split_address
from orderwire.net.client_files import ClientFiles
from orderwire.net.renewal import Watched, files_of
from orderwire.net.tls import Credentials
from orderwire.records.stopped_brokers import LOOKUP_S, look_up_controller

_LOG = logging.getLogger(__name__)

REQUEST_S = 2.0
"""Timeout of a request that is retried."""
RETRY_S = 0.2
_TEMPORARY = (
    "LEADER",
    "NOENT",
    "CONTROLLER",
    "TRANSPORT",
    "TIMED_OUT",
    "NOT_AVAILABLE",
    "DESTROY",
    "_AUTHENTICATION",
)
"""Parts of the names of the errors that a broker's restart causes."""

T = TypeVar("T")

_RESERVED = {
    "acks",
    "auto.offset.reset",
    "bootstrap.servers",
    "delivery.report.only.error",
    "enable.auto.commit",
    "enable.idempotence",
    "enable.partition.eof",
    "group.id",
    "metadata.broker.list",
    "request.required.acks",
    "transactional.id",
}
_IGNORED = {"delivery.timeout.ms", "message.send.max.retries", "message.timeout.ms", "retries"}
"""A producer that abandons a record continues with the next one, which leaves a hole."""


def kafka() -> Any:
    """Import confluent-kafka, which only persistent topics need."""
    try:
        import confluent_kafka.admin
    except ImportError as error:
        remedy = advice(error)
        raise LocalProtocolError(f"Persistent() needs confluent-kafka: {remedy or error}") from None
    return confluent_kafka


class Brokers:
    """Creates Kafka clients and remembers their last connection error."""

    def __init__(
        self,
        servers: str | None,
        config: Mapping[str, Any] | None,
        *,
        secured: bool = False,
        credentials: Credentials | None = None,
    ) -> None:
        """Validate the brokers' addresses and `broker_config`.

        `secured`: brokers on other hosts require TLS. `credentials` are the participant's.
        """
        self._secured = secured
        if servers is not None:
            if not isinstance(servers, str):
                raise LocalProtocolError(f"brokers={servers!r} must be 'host:port,host:port,…'")
            for address in servers.split(","):
                split_address(address.strip())
        if not isinstance(config, Mapping | None):
            raise LocalProtocolError("broker_config must be a mapping of librdkafka properties")
        self.servers = servers
        self._config = dict(config or {})
        if reserved := sorted(_RESERVED & self._config.keys()):
            raise LocalProtocolError(
                f"remove {', '.join(reserved)} from broker_config: Persistent() sets it"
            )
        for name in sorted(_IGNORED & self._config.keys()):
            _LOG.warning("ignoring %s in broker_config: appends are retried indefinitely", name)
            del self._config[name]
        self.files = ClientFiles(self._config)
        own = None if credentials is None else files_of(credentials.server)
        self.certificates: list[Watched] = [self.files] if own is None else [own, self.files]
        """The participant's TLS files, including those in `broker_config`."""
        self.rejection: Any = None
        """The last error, if it was a failed login."""
        self.errors = 0
        """Counts the clients' errors."""
        self.doubts = 0
        """Counts the clients' errors and overdue responses."""
        self.disconnections = 0
        """Counts how often a client has lost its connections to all brokers."""
        self._problem = ""
        """The last connection error; empty after `recovered`."""
        self._warned: set[int] = set()
        """The error codes that have been logged since then."""

    def __str__(self) -> str:
        return f"brokers {self.servers}" + (f" ({self._problem})" if self._problem else "")

    @property
    def failing(self) -> bool:
        """Whether a client has reported an error since the last success."""
        return bool(self._problem)

    @property
    def socket_timeout_s(self) -> float:
        """How long a client waits for a response."""
        value = self._config.get("socket.timeout.ms", 60_000)
        try:
            return float(value) / 1_000
        except (TypeError, ValueError):
            raise LocalProtocolError(
                f"invalid broker_config: socket.timeout.ms={value!r} must be a number"
            ) from None

    @property
    def quiet(self) -> dict[str, Any]:
        """Properties that keep librdkafka from printing the fatal errors that it also raises."""
        asked = self._config.keys() & {"debug", "log_level"}
        return {} if asked else {"logger": logging.Logger("librdkafka", logging.CRITICAL + 1)}

    def sets(self, *properties: str) -> bool:
        """Return whether `broker_config` sets any of the given properties."""
        return not self._config.keys().isdisjoint(properties)

    def certificate_expiry(self) -> float | None:
        """Return the Unix time at which the first of `certificates` stops being valid, if any."""
        self.refresh_certificates()
        ends = (end for each in self.certificates for end in each.expiries.values())
        return min(ends, default=None)

    def certificate_problems(self) -> list[str]:
        """Return the problems of `certificates`, as of the last refresh."""
        return [problem for each in self.certificates for problem in each.problems()]

    def refresh_certificates(self) -> None:
        """Notice renewed files, and log those that expire soon."""
        for files in self.certificates:
            files.refresh()

    def has_outdated(self, files_version: int) -> bool:
        """Whether connections fail, and `files` have been renewed since this version."""
        self.files.refresh()
        return self.failing and self.files.version != files_version

    def security_for(self, servers: str) -> dict[str, Any]:
        """Return the TLS and SASL properties, unless they are meant for other brokers."""
        if self.servers is not None and _addresses(servers).isdisjoint(_addresses(self.servers)):
            return {}
        prefixes = ("security.", "ssl", "sasl.", "enable.ssl.", "oauth_cb")
        return {key: value for key, value in self._config.items() if key.startswith(prefixes)}

    def require_encryption(self, servers: str, what: str) -> None:
        """Raise LocalProtocolError if a secured participant would use plaintext to another host."""
        protocol = str(self.security_for(servers).get("security.protocol")).upper()
        hosts = (each.rsplit(":", 1)[0].strip("[]") for each in _addresses(servers))
        if self._secured and not protocol.endswith("SSL") and not all(map(is_loopback, hosts)):
            raise LocalProtocolError(
                f"{what} is not encrypted on the way to brokers {servers}, which credentials= "
                "does not cover; set security.protocol to SSL or SASL_SSL in their broker_config= "
                "(--client-config), or pass insecure=True"
            )

    def client(
        self, kind: Any, defaults: Mapping[str, Any], fixed: Mapping[str, Any] | None = None
    ) -> Any:
        """Create a producer, consumer or admin client. `broker_config` overrides `defaults`."""
        try:
            settings = {
                "bootstrap.servers": self.servers,
                "allow.auto.create.topics": False,
                "reconnect.backoff.max.ms": 500,
                "socket.keepalive.enable": True,
                "socket.nagle.disable": True,
                "log_level": 0,
                "error_cb": self.report,
                **defaults,
                **self.files.usable(self._config),
                **(fixed or {}),
            }
            return kind(with_read_limits(settings) if kind is kafka().Consumer else settings)
        except (kafka().KafkaException, TypeError, ValueError) as error:
            raise LocalProtocolError(f"invalid broker_config: {error}") from None

    def report(self, error: Any) -> None:
        """Log a temporary `KafkaError`, once per kind and outage."""
        self.errors += 1
        self.doubts += 1
        if error.name() == "_ALL_BROKERS_DOWN":
            self.disconnections += 1
        if error.name() not in ("_ALL_BROKERS_DOWN", "_UNKNOWN_PARTITION"):
            self._problem = error.str()
            if "certificate verify failed" in self._problem:
                self._problem += "; also check its validity period, and this host's clock"
            self.rejection = error if "SASL authentication error" in self._problem else None
            if error.code() not in self._warned:
                self._warned.add(error.code())
                _LOG.warning("retrying %s", self)

    def recovered(self) -> None:
        """Forget earlier errors."""
        self._problem = ""
        self.rejection = None
        self._warned.clear()


class AdminWait:
    """One wait for an admin client, which must not block.

    It looks up the controller like `await_responses`, but only after a connection error, so that a
    slow link gets no further requests.
    """

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._errors = brokers.errors
        self._was_failing = brokers.failing
        self._pause_s = LOOKUP_S
        self._lookup_at = time.monotonic() + LOOKUP_S

    def poll(self, admin: Any) -> None:
        """Serve the client's callbacks, and look up the controller if that is due."""
        admin.poll(0)
        has_error = self._was_failing or self._brokers.errors != self._errors
        if has_error and time.monotonic() >= self._lookup_at:
            look_up_controller(admin)
            self._pause_s *= 2
            self._lookup_at = time.monotonic() + self._pause_s


def _addresses(servers: str) -> set[str]:
    return {each.strip() for each in servers.split(",")}


def repeated(admin: Any, request: Callable[[], T], patience_s: float) -> T:
    """Repeat a blocking admin request while its broker restarts. Raises KafkaException."""
    deadline = time.monotonic() + patience_s
    while True:
        try:
            return request()
        except kafka().KafkaException as error:
            is_temporary = any(word in error.args[0].name() for word in _TEMPORARY)
            if not is_temporary or time.monotonic() >= deadline:
                raise
        time.sleep(RETRY_S)
        with suppress(kafka().KafkaException):
            admin.list_topics(timeout=REQUEST_S)  # the client learns the new leaders


def answered(result: Any) -> Any:
    """Return an admin request's result, or raise KafkaException if it hides a timeout.

    If a partition's leader does not respond, `list_offsets` succeeds with OFFSET_INVALID.
    """
    if getattr(result, "offset", None) == kafka().OFFSET_INVALID:
        error = kafka().KafkaError
        raise kafka().KafkaException(error(error._TIMED_OUT, "the leader has not responded"))
    return result


def is_denied(error: Any) -> bool:
    """Whether retrying after this `KafkaError` is pointless."""
    return bool(error.fatal() or error.name().endswith(("AUTHORIZATION_FAILED", "_AUTHENTICATION")))
