"""Creates a source's topics, ACLs and login, and removes a user's. Each step can be repeated."""

import importlib
import time
from collections.abc import Callable, Mapping
from typing import Any, Protocol, TypeVar

from confluent_kafka import KafkaError, KafkaException, Producer

from orderwire.kernel import OrderwireError
from orderwire.persistence.durability import Persistent
from orderwire.persistence.enrolled import alias_of, is_own, owner_of, samples_topic
from orderwire.persistence.names import ALIASES_TOPIC, CLOCK_TOPIC
from orderwire.persistence.records import PARTITION
from orderwire.persistence.requests import REQUESTS_CONFIG, requests_topic
from orderwire.persistence.schemas import schemas_topic
from orderwire.persistence.status.topics import status_topic
from orderwire.recorder.upload.kafka_topics import RETENTION_FROM, new_topic_config
from orderwire.recorder.upload.log_clock import CLOCK_DURABILITY

REQUEST_SECONDS = 15.0
_Client = TypeVar("_Client")
_admin: Any = importlib.import_module("confluent_kafka.admin")
_ITERATIONS = 4_096
_POLL_S = 0.05
_INTERNAL_BYTES_MAX = 64 << 20
"""Retention of a source's schemas, and of the clock topic. Its status topic has its own."""
_SEGMENTS = 8
"""Within a size limit. Retention deletes only whole segments."""
_SEGMENT_BYTES_MIN = 1 << 20
_SEGMENT_BYTES_MAX = 1 << 30


class FleetError(OrderwireError):
    """The state of the deployment or of a robot does not allow an operation."""


class Servers(Protocol):
    """The brokers, with an operator's login."""

    def client(self, kind: Callable[[dict[str, Any]], _Client], **settings: Any) -> _Client:
        """Create a librdkafka client."""


def append_record(servers: Servers, topic: str, key: str, value: bytes) -> None:
    """Wait until an internal topic has this record. Raises KafkaException."""
    errors: list[Any] = []
    producer = servers.client(Producer, **{"message.timeout.ms": int(REQUEST_SECONDS * 1_000)})
    producer.produce(topic, value, key, PARTITION, lambda error, _: errors.append(error))
    producer.flush()
    if errors[0] is not None:
        raise KafkaException(errors[0])


def create_topic(admin: Any, name: str, config: Mapping[str, str], partitions: int = 1) -> None:
    """Create a topic unless it exists. Raises KafkaException."""
    topic = _admin.NewTopic(name, partitions, config=dict(config))
    _request(admin.create_topics, [topic], tolerated=KafkaError.TOPIC_ALREADY_EXISTS)


def _request(call: Callable[..., Any], subjects: list[Any], tolerated: int = 0) -> list[Any]:
    """Make an admin request, and return its results, or none after the `tolerated` error code."""
    try:
        return [each.result() for each in call(subjects, request_timeout=REQUEST_SECONDS).values()]
    except KafkaException as error:
        if error.args[0].code() != tolerated:
            raise
        return []


class Access:
    """Manages one user's login, ACLs and topics.

    Its methods raise KafkaException and FleetError.
    """

    def __init__(self, servers: Servers, name: str) -> None:
        self._servers = servers
        self._name = name
        self._client = servers.client(_admin.AdminClient)
        self._own_rules = _admin.AclBindingFilter(
            restype=_admin.ResourceType.ANY,
            name=None,
            resource_pattern_type=_admin.ResourcePatternType.ANY,
            principal=f"User:{name}",
            host=None,
            operation=_admin.AclOperation.ANY,
            permission_type=_admin.AclPermissionType.ANY,
        )

    def close(self) -> None:
        """Release the client, which has no close method."""
        del self._client

    def sources(self) -> set[str]:
        """Return the sources that were ever enrolled and still have their Kafka topics."""
        topics = self._client.list_topics(timeout=REQUEST_SECONDS).topics
        return set(filter(None, map(owner_of, topics)))

    def check_new(self) -> None:
        """Raise unless ACLs are enforced and the user's name is free."""
        name = self._name
        self._client.describe_acls(self._own_rules, request_timeout=REQUEST_SECONDS).result()
        if self._mechanisms():
            raise FleetError(
                f"user {name!r} exists; to replace its login, run `orderwire fleet revoke` first"
            )
        for other in sorted(self.sources()):
            if is_own(other, name) or is_own(name, other):
                raise FleetError(
                    f"the topics of {name!r} would overlap those of {other!r}; choose another "
                    f"prefix, or delete the Kafka topic {samples_topic(other)}"
                )

    def create_topics(self, durability: Persistent) -> None:
        """Create every topic that the source uses, and the alias by which readers find it."""
        samples = samples_topic(self._name)
        for name, settings in (
            (samples, durability),
            (status_topic(self._name), Persistent()),
            (schemas_topic(samples), Persistent(retention_ms=-1)),
            (ALIASES_TOPIC, Persistent(retention_ms=-1)),
            (CLOCK_TOPIC, CLOCK_DURABILITY),
        ):
            config = new_topic_config(name, settings)
            partitions = settings.partitions or 1
            try:
                create_topic(self._client, name, config | {RETENTION_FROM: "arrival"}, partitions)
            except KafkaException as error:
                if error.args[0].code() != KafkaError.INVALID_CONFIG:
                    raise
                create_topic(self._client, name, config, partitions)  # Apache Kafka
        create_topic(self._client, requests_topic(self._name), REQUESTS_CONFIG)
        append_record(self._servers, ALIASES_TOPIC, alias_of(self._name), samples.encode())

    def limit_topics(self, samples_bytes: int | None, record_bytes_max: int) -> None:
        """Bound the size of the topics that the source writes, also if they existed before."""
        samples = samples_topic(self._name)
        self._limit(schemas_topic(samples), _INTERNAL_BYTES_MAX, "compact,delete")
        self._limit(CLOCK_TOPIC, _INTERNAL_BYTES_MAX, "delete")
        if samples_bytes is not None:
            self._limit(samples, samples_bytes, "delete", record_bytes_max)

    def _limit(self, topic: str, size: int, policy: str, record_bytes_max: int = 0) -> None:
        segment = min(max(size // _SEGMENTS, _SEGMENT_BYTES_MIN), _SEGMENT_BYTES_MAX)
        segment = max(segment, record_bytes_max)  # Apache Kafka refuses a larger batch
        config = {"cleanup.policy": policy, "retention.bytes": size, "segment.bytes": segment}
        entries = [
            _admin.ConfigEntry(key, str(value), incremental_operation=_admin.AlterConfigOpType.SET)
            for key, value in config.items()
        ]
        resource = _admin.ConfigResource("topic", topic, incremental_configs=entries)
        _request(self._client.incremental_alter_configs, [resource])

    def allow_recording(self) -> None:
        """Replace the user's ACLs with those of a recorder."""
        samples = samples_topic(self._name)
        operations = _admin.AclOperation
        rules = [
            self._rule(topic, operation)
            for topic, operation in (
                (samples, operations.WRITE),
                (samples, operations.READ),
                (samples, operations.DESCRIBE_CONFIGS),
                (status_topic(self._name), operations.WRITE),
                (schemas_topic(samples), operations.WRITE),
                (CLOCK_TOPIC, operations.WRITE),
                (requests_topic(self._name), operations.READ),
            )
        ]
        self.delete_rules()
        _request(self._client.create_acls, rules)

    def _rule(self, topic: str, operation: Any) -> Any:
        return _admin.AclBinding(
            _admin.ResourceType.TOPIC,
            topic,
            _admin.ResourcePatternType.LITERAL,
            f"User:{self._name}",
            "*",
            operation,
            _admin.AclPermissionType.ALLOW,
        )

    def prepare_requests(self) -> None:
        """Create the topic of the source's requests, unless it exists.

        A robot that release 0.5.0 has enrolled first gets the right to read it.
        """
        name = requests_topic(self._name)
        topics = self._client.list_topics(timeout=REQUEST_SECONDS).topics
        if name in topics:
            return
        if samples_topic(self._name) in topics and self._mechanisms():
            rule = self._rule(name, _admin.AclOperation.READ)
            _request(self._client.create_acls, [rule], tolerated=KafkaError.SECURITY_DISABLED)
        create_topic(self._client, name, REQUESTS_CONFIG)

    def create_login(self, mechanism: str, password: str) -> None:
        """Create the user, with a SCRAM mechanism."""
        kind = _admin.ScramMechanism[mechanism.replace("-", "_")]
        info = _admin.ScramCredentialInfo(kind, _ITERATIONS)
        change = _admin.UserScramCredentialUpsertion(self._name, info, password.encode())
        _request(self._client.alter_user_scram_credentials, [change])

    def delete_login(self) -> bool:
        """Delete the user, which closes its connections. Return whether it existed."""
        had_login = False
        deadline = time.monotonic() + 3 * REQUEST_SECONDS
        while mechanisms := self._mechanisms():  # Kafka takes one change per user and request
            if time.monotonic() > deadline:
                raise FleetError(f"{self._name!r} can still log in; run this again")
            had_login = True
            change = _admin.UserScramCredentialDeletion(self._name, mechanisms[0])
            alter = self._client.alter_user_scram_credentials
            if not _request(alter, [change], tolerated=KafkaError.RESOURCE_NOT_FOUND):
                time.sleep(_POLL_S)
        return had_login

    def delete_rules(self) -> int | None:
        """Delete the user's ACLs and return their number; None if ACLs are not enforced."""
        delete = self._client.delete_acls
        results = _request(delete, [self._own_rules], tolerated=KafkaError.SECURITY_DISABLED)
        return len(results[0]) if results else None

    def _mechanisms(self) -> list[Any]:
        describe = self._client.describe_user_scram_credentials
        users = _request(describe, [self._name], tolerated=KafkaError.RESOURCE_NOT_FOUND)
        return [each.mechanism for user in users for each in user.scram_credential_infos]
