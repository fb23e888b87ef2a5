"""Logs in to the brokers, and tests the rights of a bridge or an ingest. It writes nothing.

The brokers report which operations a login may perform, also on a topic that does not exist yet.
librdkafka omits that for such a topic, so these requests bypass it.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any

from confluent_kafka import KafkaError, KafkaException

from orderwire.base import OrderwireError
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.clients.connection import KafkaConnection
from orderwire.kafka.clients.groups import GroupClient
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.describe_groups import DescribeGroupsRequest
from orderwire.kafka.generated.metadata import MetadataRequest, MetadataRequestTopic
from orderwire.kafka.operations import Operation
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.names import TopicCatalog
from orderwire.records.enrolled import owner_of, samples_topic
from orderwire.records.ingest_groups import GROUP_PREFIX
from orderwire.records.names import ALIASES_TOPIC, CLOCK_TOPIC, kafka_name
from orderwire.records.requests import requests_topic
from orderwire.records.schema_topic import SCHEMAS_TOPIC, schemas_topic
from orderwire.records.status.retired import RETIRED_TOPIC
from orderwire.records.status.topics import COMMON_TOPIC, is_status_topic, status_topic
from orderwire.server.doctor.findings import Finding
from orderwire.spool.upload.brokers import Brokers, kafka

_ANY = "any-name"
"""Ends a name that tests a prefixed ACL, and that is shown as `*`."""
_SHOWN = 8
_READING = (Operation.READ, Operation.DESCRIBE_CONFIGS)
_Needs = dict[str, Sequence[Operation]]


def check_brokers(
    servers: str,
    config: Mapping[str, str],
    role: str | None,
    prefix: str | None,
    topics: Sequence[str],
    timeout_s: float,
) -> Iterator[Finding]:
    """Without a `role`, a login that may write is a bridge's, and any other an ingest's."""
    user = config.get("sasl.username")
    try:
        admin, metadata = _log_in(Brokers(servers, config), timeout_s)
    except OrderwireError as error:
        remedy = (
            "Give the brokers' security.protocol, their CA and a valid login in --client-config"
        )
        yield Finding("login", "problem", f"cannot log in: {error}", remedy)
        return
    yield Finding("login", "ok", f"{servers} accepts {repr(user) if user else 'this client'}")
    try:
        rights = _Rights(admin, metadata, {**config, "bootstrap.servers": servers}, timeout_s)
        yield from _check_roles(rights, role, prefix, topics)
    except (OrderwireError, OSError, ValueError, KafkaException) as error:
        remedy = "Try again, or compare the login's ACLs with the manual's guide to Apache Kafka"
        yield Finding("acls", "warning", f"the rights were not tested: {error}", remedy)


def _log_in(brokers: Brokers, timeout_s: float) -> tuple[Any, Any]:
    """Return an admin client and the cluster's metadata. Raises OrderwireError."""
    admin = brokers.client(kafka().admin.AdminClient, {})
    try:
        return admin, admin.list_topics(timeout=timeout_s)
    except KafkaException:
        admin.poll(0)  # reports the connections' errors to `brokers`
        raise OrderwireError(f"no metadata from {brokers}") from None


class _Rights:
    """What one login may do. Its methods raise the errors of both kinds of client."""

    def __init__(
        self, admin: Any, metadata: Any, settings: dict[str, str], timeout_s: float
    ) -> None:
        self.listed = set(metadata.topics)
        self.settings = settings
        self._admin = admin
        self._broker = metadata.brokers.get(metadata.orig_broker_id) or min(
            metadata.brokers.values(), key=lambda each: each.id
        )
        self._timeout_s = timeout_s

    def missing(self, needs: _Needs) -> list[str]:
        """Describe the missing rights. Writing to an absent topic also needs Create."""
        asked = [MetadataRequestTopic(name=name) for name in sorted(needs)]
        request = MetadataRequest(asked, False, include_topic_authorized_operations=True)
        address = self._broker.host, self._broker.port
        with closing(KafkaConnection(self.settings, *address, self._timeout_s)) as connection:
            topics = connection.request(ApiKey.METADATA, 8, request).topics
        found = []
        for topic in topics:
            allowed = max(0, topic.topic_authorized_operations)
            lacking = [each for each in needs[topic.name] if not allowed >> each & 1]
            is_written = Operation.WRITE in needs[topic.name]
            if is_written and topic.name not in self.listed and not self._may_create(topic.name):
                lacking.append(Operation.CREATE)
            if lacking:
                names = " and ".join(each.name.title().replace("_", "") for each in lacking)
                if topic.error_code == KafkaError.TOPIC_AUTHORIZATION_FAILED:  # nothing is revealed
                    names = names.replace("DescribeConfigs", "perhaps DescribeConfigs")
                found.append(f"{names} on the topic {topic.name.replace(_ANY, '*')}")
        return sorted(found, key=lambda each: each.rpartition(" ")[2])

    def _may_create(self, topic: str) -> bool:
        new = [kafka().admin.NewTopic(topic, 1)]
        done = self._admin.create_topics(new, validate_only=True, request_timeout=self._timeout_s)
        failure = done[topic].exception()
        return not failure or failure.args[0].code() != KafkaError.TOPIC_AUTHORIZATION_FAILED

    def may_report_lag(self) -> bool:
        """Return whether it has Read on the groups of ingests."""

        def describe(
            connection: KafkaConnection, names: Sequence[str]
        ) -> list[tuple[str, int, int]]:
            request = DescribeGroupsRequest(names, include_authorized_operations=True)
            groups = connection.request(ApiKey.DESCRIBE_GROUPS, 4, request).groups
            return [(each.group_id, each.error_code, each.authorized_operations) for each in groups]

        with closing(GroupClient(self.settings, self._timeout_s)) as groups:
            outcome = groups.ask([group := GROUP_PREFIX + _ANY], describe)
        if any(each.code == ErrorCode.GROUP_AUTHORIZATION_FAILED for each in outcome.errors):
            return False
        return bool(outcome.complete()[group] >> Operation.READ & 1)


def _check_roles(
    rights: _Rights, role: str | None, prefix: str | None, topics: Sequence[str]
) -> Iterator[Finding]:
    source = prefix or rights.settings.get("sasl.username") or _ANY
    chosen = role
    if chosen is None:
        writing: _Needs = dict.fromkeys(rights.listed, (Operation.WRITE,))
        writing |= dict.fromkeys(_bridge_needs(rights, source, topics), (Operation.WRITE,))
        denied = [each for each in rights.missing(writing) if each.startswith("Write")]
        chosen = "bridge" if prefix or len(denied) < len(writing) else "ingest"
    if role != "ingest":
        missing = rights.missing(_bridge_needs(rights, source, topics))
        yield _finding(f"a bridge with the prefix {source!r}", missing, chosen == "bridge")
        if chosen == "bridge" and rights.missing({requests_topic(source): (Operation.READ,)}):
            message = f"--keep would also need Read on the topic {requests_topic(source)}"
            yield Finding("acls", "note", message)
    if role != "bridge":
        missing = rights.missing(_ingest_needs(rights, prefix, topics))
        if not rights.may_report_lag():
            missing.insert(0, f"Read on the groups {GROUP_PREFIX}*")
        yield _finding("an ingest", missing, chosen == "ingest")


def _bridge_needs(rights: _Rights, source: str, topics: Sequence[str]) -> _Needs:
    if not topics and samples_topic(source) in rights.listed:
        topics = [samples_topic(source)]
    internal = [status_topic(source), CLOCK_TOPIC]
    internal += [ALIASES_TOPIC for topic in topics if not owner_of(topic)]
    needs: _Needs = {}
    for topic in topics or [f"{kafka_name(source)}.{_ANY}"]:
        needs[topic] = (Operation.WRITE, *_READING)
        internal.append(schemas_topic(topic))
    return needs | dict.fromkeys(internal, (Operation.WRITE,))


def _ingest_needs(rights: _Rights, prefix: str | None, topics: Sequence[str]) -> _Needs:
    internal = [ALIASES_TOPIC, SCHEMAS_TOPIC, COMMON_TOPIC, RETIRED_TOPIC]
    if not topics:
        topics = sorted(filter(owner_of, rights.listed))
        internal += filter(is_status_topic, rights.listed)
        if ALIASES_TOPIC in rights.listed:
            with closing(KafkaClient(rights.settings.items())) as client:
                topics += TopicCatalog(client).shared
    sources = {owner_of(topic) or prefix or _ANY for topic in topics} or {prefix or _ANY}
    internal += [*map(status_topic, sources), *map(schemas_topic, topics)]
    needs: _Needs = dict.fromkeys(internal, (Operation.READ,))
    return needs | dict.fromkeys(topics, _READING)


def _finding(subject: str, missing: Sequence[str], is_chosen: bool) -> Finding:
    if not missing:
        return Finding("acls", "ok", f"the login has the rights of {subject}")
    if not is_chosen:
        return Finding("acls", "note", f"it lacks rights of {subject}, such as {missing[0]}")
    more = f"; and {len(missing) - _SHOWN:,} more" if len(missing) > _SHOWN else ""
    remedy = (
        "Grant these ACLs; Create is needed only until a topic exists. If the login has another "
        "use, give --role, --prefix or --kafka-topic"
    )
    return Finding(
        "acls", "problem", f"{subject} lacks {'; '.join(missing[:_SHOWN])}{more}", remedy
    )
