"""Creates a source's topics, ACLs and login, and removes a user's. Each step can be repeated."""

import importlib
import secrets
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Protocol, TypeVar

from confluent_kafka import KafkaError, KafkaException, Producer

from orderwire.base import OrderwireError
from orderwire.records.durability import Persistent
from orderwire.records.enrolled import alias_of, is_own, owner_of, samples_topic
from orderwire.records.names import ALIASES_TOPIC, CLOCK_TOPIC
from orderwire.records.records import PARTITION
from orderwire.records.requests import REQUESTS_CONFIG, requests_topic
from orderwire.records.rights import hidden_topics
from orderwire.records.schema_topic import schemas_topic
from orderwire.records.status.topics import status_topic
from orderwire.records.stopped_brokers import list_topics
from orderwire.spool.upload.brokers import repeated
from orderwire.spool.upload.kafka_topics import RETENTION_FROM, new_topic_config
from orderwire.spool.upload.log_clock import CLOCK_DURABILITY

REQUEST_SECONDS = 15.0
_Client = TypeVar("_Client")
_admin: Any = importlib.import_module("confluent_kafka.admin")
_ITERATIONS = 4_096
_LOCKED_ITERATIONS = _ITERATIONS + 1
"""Marks a credential whose password nobody knows."""
_POLL_S = 0.05
_INTERNAL_BYTES_MAX = 64 << 20
"""Retention of a source's schemas, and of the clock topic. Its status topic has its own."""
_SEGMENTS = 8
"""Within a size limit. Retention deletes only whole segments."""
_SEGMENT_BYTES_MIN = 1 << 20
_SEGMENT_BYTES_MAX = 1 << 30


class FleetError(OrderwireError):
    """The state of the deployment or of a robot does not allow an operation."""


class OperatorServers(Protocol):
    """The brokers, with an operator's login."""

    def client(self, kind: Callable[[dict[str, Any]], _Client], **settings: Any) -> _Client:
        """Create a librdkafka client."""


def append_record(servers: OperatorServers, topic: str, key: str, value: bytes) -> None:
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


def _request(call: Any, subjects: list[Any], tolerated: int = 0) -> list[Any]:
    """Make an admin request, and return its results, or none after the `tolerated` error code."""

    def attempt() -> list[Any]:
        return [each.result() for each in call(subjects, request_timeout=REQUEST_SECONDS).values()]

    try:
        return repeated(call.__self__, attempt, 2 * REQUEST_SECONDS)
    except KafkaException as error:
        if error.args[0].code() != tolerated:
            raise
        return []


def own_topics(source: str) -> tuple[str, str, str, str]:
    """Return the Kafka topics of an enrolled source's samples, status, schemas and requests."""
    samples = samples_topic(source)
    return samples, status_topic(source), schemas_topic(samples), requests_topic(source)


def _allowing(user: str, topic: str, operation: str) -> Any:
    return _admin.AclBinding("TOPIC", topic, "LITERAL", f"User:{user}", "*", operation, "ALLOW")


def _matching(user: str | None, permission: str, topic: str | None = None) -> Any:
    """Return a filter for the ACLs of a user or of all, which apply to a topic or to anything."""
    resource = ("ANY", None, "ANY") if topic is None else ("TOPIC", topic, "MATCH")
    return _admin.AclBindingFilter(*resource, user and f"User:{user}", None, "ANY", permission)


class RobotAccess:
    """Manages one user's login, ACLs and topics.

    Its methods raise KafkaException and FleetError.
    """

    def __init__(self, servers: OperatorServers, name: str) -> None:
        self._servers = servers
        self._name = name
        self._client = servers.client(_admin.AdminClient)

    def close(self) -> None:
        """Release the client, which has no close method."""
        del self._client

    def sources(self) -> set[str]:
        """Return the sources that were ever enrolled and still have their Kafka topics."""
        topics = list_topics(self._client, REQUEST_SECONDS).topics
        return set(filter(None, map(owner_of, topics)))

    def _enforces_acls(self) -> bool:
        """Delete the ACLs of no topic, which raises unless this client has Alter on the cluster.

        librdkafka hides a refusal to describe ACLs, and crashes after one to describe a user.
        """
        nothing = _admin.AclBindingFilter("TOPIC", " ", "LITERAL", "User: ", None, "ANY", "ANY")
        return bool(_request(self._client.delete_acls, [nothing], KafkaError.SECURITY_DISABLED))

    def check_new(self) -> None:
        """Raise unless ACLs are enforced and the user's name is free."""
        name = self._name
        if not self._enforces_acls():
            raise FleetError(
                "the brokers enforce no ACLs; start them with --authorize, or give Apache Kafka an "
                "authorizer.class.name"
            )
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

    def allow_recording(self, login: Mapping[str, str], operator: str) -> bool:
        """Replace the user's ACLs with those of a recorder, given its working `login`.

        Return whether its topics were open to all users, for lack of ACLs. The first ACL closes a
        topic, so the `operator` then gets its own, and an open clock topic gets none.
        """
        samples, status, schemas, requests = own = own_topics(self._name)
        self._deny(())
        open_topics = self._open_topics(login, [samples, CLOCK_TOPIC])
        rights = [(samples, "READ"), (samples, "DESCRIBE_CONFIGS"), (requests, "READ")]
        written = {samples, status, schemas} | ({CLOCK_TOPIC} - open_topics)
        rights += [(topic, "WRITE") for topic in sorted(written)]
        rules = [_allowing(self._name, *each) for each in rights]
        if samples in open_topics:
            rules += [_allowing(operator, topic, "ALL") for topic in own]
        _request(self._client.create_acls, rules)
        denials = [_matching(self._name, "DENY", topic) for topic in (*own, CLOCK_TOPIC)]
        self._delete(denials)
        return samples in open_topics

    def _open_topics(self, login: Mapping[str, str], topics: list[str]) -> set[str]:
        """Return the topics that have no ACL, and that the user has access to nevertheless.

        The brokers do not reveal `allow.everyone.if.no.acl.found` otherwise.
        """
        bare = [each for each in topics if not self._rules(_matching(None, "ANY", each))]
        if not bare:
            return set()
        client = self._servers.client(_admin.AdminClient, **login)
        try:
            return set(bare) - hidden_topics(client, bare, REQUEST_SECONDS)
        except KafkaException as error:
            raise FleetError(
                f"{self._name!r} cannot log in with {login['sasl.mechanism']}: "
                f"{error.args[0].str()}. Revoke it, and enrol it as an administrator who uses SCRAM"
            ) from None

    def is_denied(self) -> bool:
        """Return whether the user has a deny rule, as after a revocation."""
        return bool(self._rules(_matching(self._name, "DENY")))

    def prepare_requests(self) -> None:
        """Create the topic of the source's requests, unless it exists.

        A robot that release 0.5.0 has enrolled first gets the right to read it.
        """
        name = requests_topic(self._name)
        topics = list_topics(self._client, REQUEST_SECONDS).topics
        if name in topics:
            return
        if hidden_topics(self._client, [name], REQUEST_SECONDS):
            raise FleetError(f"not authorized to use topic {name}; grant this user Write on it")
        if samples_topic(self._name) in topics and self._enforces_acls() and self._mechanisms():
            rule = _allowing(self._name, name, "READ")
            _request(self._client.create_acls, [rule])
        create_topic(self._client, name, REQUESTS_CONFIG)

    def create_login(self, mechanism: str, password: str) -> None:
        """Create the user, with a SCRAM mechanism."""
        kind = _admin.ScramMechanism[mechanism.replace("-", "_")]
        info = _admin.ScramCredentialInfo(kind, _ITERATIONS)
        change = _admin.UserScramCredentialUpsertion(self._name, info, password.encode())
        _request(self._client.alter_user_scram_credentials, [change])

    def delete_login(self, *, keeps_user: bool = False) -> bool:
        """Delete the user and return whether it existed. Apache Kafka keeps its connections.

        With `keeps_user`, it gets an unknown password instead. A node of Apache Kafka 4 that
        replays the deletion of a user at its start can drop every other user too (`ScramDelta`).
        """
        self._enforces_acls()
        had_login = False
        deadline = time.monotonic() + 3 * REQUEST_SECONDS
        while mechanisms := self._mechanisms():  # Kafka takes one change per user and request
            if time.monotonic() > deadline:
                raise FleetError(f"{self._name!r} can still log in; run this again")
            had_login = True
            change = _admin.UserScramCredentialDeletion(self._name, mechanisms[0])
            if keeps_user:
                info = _admin.ScramCredentialInfo(mechanisms[0], _LOCKED_ITERATIONS)
                password = secrets.token_hex(24).encode()
                change = _admin.UserScramCredentialUpsertion(self._name, info, password)
            alter = self._client.alter_user_scram_credentials
            if not _request(alter, [change], tolerated=KafkaError.RESOURCE_NOT_FOUND) or keeps_user:
                time.sleep(_POLL_S)
        return had_login

    def withdraw_rights(self) -> int | None:
        """Turn the user's allow rules into deny rules; return their number, or None without ACLs.

        Apache Kafka keeps a deleted user's connections, and may open a resource without any ACL to
        all users. A deny rule on the same resource stops the user, and changes nothing for others.
        """
        if not self._enforces_acls():
            return None
        return self._deny(own_topics(self._name) if self._name in self.sources() else ())

    def _deny(self, topics: Iterable[str]) -> int:
        """Deny these topics and all that the user is allowed. Return the number of allow rules."""
        allowing = _matching(self._name, "ALLOW")
        allowed = self._rules(allowing)
        resources = {(each.restype, each.name, each.resource_pattern_type) for each in allowed}
        literal = _admin.ResourcePatternType.LITERAL
        resources |= {(_admin.ResourceType.TOPIC, topic, literal) for topic in topics}
        if not resources:
            return 0
        user = f"User:{self._name}"
        rules = [_admin.AclBinding(*each, user, "*", "ALL", "DENY") for each in resources]
        try:
            _request(self._client.create_acls, rules)
        except KafkaException as error:
            if error.args[0].code() != KafkaError.INVALID_REQUEST:
                raise
            self._delete([allowing])  # Orderwire's broker limits the number of ACLs
            _request(self._client.create_acls, rules)
        self._delete([allowing])
        return len(allowed)

    def _rules(self, selection: Any) -> list[Any]:
        request = partial(self._client.describe_acls, selection, request_timeout=REQUEST_SECONDS)
        return list(repeated(self._client, lambda: request().result(), 2 * REQUEST_SECONDS))

    def _delete(self, selections: list[Any]) -> None:
        """Delete ACLs, and wait until a broker has applied that, and thus all earlier changes."""
        _request(self._client.delete_acls, selections)
        deadline = time.monotonic() + REQUEST_SECONDS
        while any(map(self._rules, selections)):
            if time.monotonic() > deadline:
                raise FleetError(f"the brokers still have old ACLs of {self._name!r}; revoke it")
            time.sleep(_POLL_S)

    def _mechanisms(self) -> list[Any]:
        describe = self._client.describe_user_scram_credentials
        users = _request(describe, [self._name], tolerated=KafkaError.RESOURCE_NOT_FOUND)
        infos = (each for user in users for each in user.scram_credential_infos)
        return [each.mechanism for each in infos if each.iterations != _LOCKED_ITERATIONS]
