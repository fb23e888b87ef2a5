"""Every request about consumer groups that does not come from a consumer of the group.

librdkafka's admin client cannot send these. It keeps a group's coordinator after NOT_COORDINATOR,
and aborts the process if a coordinator fails during a request (its issues 4605 and 5040).
"""

import time
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Generic, NamedTuple, TypeVar

from orderwire.base import OrderwireError
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.clients.connection import (
    Address,
    KafkaConnection,
    KafkaRequestError,
    LoginRefusedError,
    Settings,
    bootstrap_address,
    check,
)
from orderwire.kafka.error_codes import RETRIED_AT_ONCE, ErrorCode
from orderwire.kafka.generated import offset_commit
from orderwire.kafka.generated.api_versions import ApiVersionsRequest
from orderwire.kafka.generated.consumer_group_describe import ConsumerGroupDescribeRequest
from orderwire.kafka.generated.consumer_protocol import decode_consumer_protocol_assignment
from orderwire.kafka.generated.delete_groups import DeleteGroupsRequest
from orderwire.kafka.generated.describe_groups import DescribeGroupsRequest
from orderwire.kafka.generated.find_coordinator import FindCoordinatorRequest
from orderwire.kafka.generated.list_groups import ListGroupsRequest
from orderwire.kafka.generated.metadata import MetadataRequest, MetadataRequestTopic
from orderwire.kafka.generated.offset_fetch import OffsetFetchRequest

REQUEST_S = 5.0
RETRY_S = 0.2
_TEMPORARY = {None, ErrorCode.REQUEST_TIMED_OUT, *RETRIED_AT_ONCE}
_DESCRIBE_QUORUM = 55
_OFFSETS_TOPIC = "__consumer_offsets"

T = TypeVar("T")
Partition = tuple[str, int]
Response = tuple[str, int, T]
"""A group, its error code, and its result."""


class GroupOffset(NamedTuple):
    """A group's position in one partition."""

    offset: int
    metadata: str | None


class GroupConsumer(NamedTuple):
    """A consumer, and the partitions that are assigned to it."""

    client_id: str
    host: str
    partitions: list[Partition]


class GroupRoster(NamedTuple):
    """A group's members."""

    state: str
    protocol: str
    """`classic` or `consumer`."""
    members: list[GroupConsumer]


@dataclass
class GroupResults(Generic[T]):
    """The results by group, and the reasons why others are missing."""

    found: dict[str, T] = field(default_factory=dict)
    errors: list[KafkaRequestError] = field(default_factory=list)

    def complete(self) -> dict[str, T]:
        """Return the results. Raises KafkaRequestError if any is missing."""
        if self.errors:
            raise self.errors[0]
        return self.found


class GroupClient:
    """Sends requests to the groups' coordinators. Its methods block, and are for one thread."""

    def __init__(self, settings: Settings, patience_s: float = 0.0) -> None:
        """`settings` are librdkafka's. A request is retried once, and then for `patience_s`."""
        self._settings = settings
        self._patience_s = patience_s
        self._brokers: list[Address] = []
        self._failed: Address | None = None
        """The broker whose connection failed last. It is tried after the others."""
        self._coordinators: dict[str, Address] = {}
        """By group. A request that fails removes its entry."""
        self._open: dict[Address, KafkaConnection] = {}
        weakref.finalize(self, _close_all, self._open)

    def close(self) -> None:
        """Close the connections. A later request opens new ones."""
        _close_all(self._open)

    def list_all(self) -> GroupResults[Address]:
        """Return the coordinator of each group that the user may describe."""
        for _ in self._attempts():
            outcome = GroupResults[Address]()
            with _collecting(outcome):
                self._list_into(outcome)
            if not any(map(_is_temporary, outcome.errors)):
                break
        self._coordinators = dict(outcome.found)
        return outcome

    def describe(self, names: Iterable[str]) -> GroupResults[GroupRoster]:
        """Return the members of groups."""
        return self.ask(names, _describe)

    def commits(self, names: Iterable[str]) -> GroupResults[dict[Partition, GroupOffset]]:
        """Return the offsets of groups."""
        return self.ask(names, fetch_commits)

    def commit(
        self, commits: Mapping[str, Mapping[Partition, tuple[int, str]]]
    ) -> GroupResults[None]:
        """Set offsets and their metadata, for groups that have no members."""

        def send(connection: KafkaConnection, names: Sequence[str]) -> Iterator[Response[None]]:
            requests = [_commit_request(name, commits[name]) for name in names]
            responses = connection.pipeline(ApiKey.OFFSET_COMMIT, 5, requests)
            for name, response in zip(names, responses, strict=True):
                yield name, _partition_error(response), None

        return self.ask(commits, send)

    def delete(self, names: Iterable[str]) -> GroupResults[bool]:
        """Delete groups, and return whether each has existed."""
        sent: set[str] = set()

        def send(connection: KafkaConnection, own: Sequence[str]) -> Iterator[Response[bool]]:
            in_doubt = set(sent)  # an earlier attempt may have deleted these
            sent.update(own)
            response = connection.request(ApiKey.DELETE_GROUPS, 1, DeleteGroupsRequest(own))
            for each in response.results:
                if each.error_code == ErrorCode.GROUP_ID_NOT_FOUND:
                    yield each.group_id, 0, each.group_id in in_doubt
                else:
                    yield each.group_id, each.error_code, True

        return self.ask(names, send)

    def uses_kraft(self) -> bool:
        """Return whether the brokers keep their metadata as Apache Kafka does, or do not say."""
        try:
            (response,) = self._request_any(ApiKey.API_VERSIONS, 0, [ApiVersionsRequest()])
        except KafkaRequestError:
            return True
        return any(each.api_key == _DESCRIBE_QUORUM for each in response.api_keys)

    def ask(
        self,
        names: Iterable[str],
        send: Callable[[KafkaConnection, Sequence[str]], Iterable[Response[T]]],
    ) -> GroupResults[T]:
        """Call `send` with each coordinator and its groups."""
        outcome = GroupResults[T]()
        left = list(names)
        for _ in self._attempts():
            outcome.errors = []
            with _collecting(outcome):
                self._find([name for name in left if name not in self._coordinators], outcome)
            served = defaultdict(list)
            for name in filter(self._coordinators.__contains__, left):
                served[self._coordinators.pop(name)].append(name)  # only a success confirms it
            for address, own in served.items():
                with _collecting(outcome), self._connected(address) as connection:
                    for name, code, result in send(connection, own):
                        with _collecting(outcome):
                            check(code, f"group {name!r}")
                            outcome.found[name] = result
                            self._coordinators[name] = address
            left = [name for name in left if name not in outcome.found]
            if not any(map(_is_temporary, outcome.errors)):
                break
        return outcome

    def _attempts(self) -> Iterator[None]:
        deadline = time.monotonic() + self._patience_s
        yield from (None, None)  # a connection or a coordinator may be outdated
        while time.monotonic() < deadline:
            time.sleep(RETRY_S)
            yield

    def _list_into(self, outcome: GroupResults[Address]) -> None:
        """A group is in no broker's list while its partition has no leader, or changes it."""
        before = self._leaders()
        for address in self._brokers:
            with _collecting(outcome), self._connected(address) as connection:
                groups = connection.request(ApiKey.LIST_GROUPS, 2, ListGroupsRequest()).groups
                outcome.found |= {each.group_id: address for each in groups if each.group_id}
        if None in before.values() or self._leaders() != before:
            raise KafkaRequestError("a coordinator is offline or has moved")

    def _leaders(self) -> dict[int, Address | None]:
        """Update the list of brokers, and return those that lead the partitions of offsets."""
        request = MetadataRequest([MetadataRequestTopic(name=_OFFSETS_TOPIC)], False)
        (response,) = self._request_any(ApiKey.METADATA, 4, [request])
        brokers = {each.node_id: (each.host, each.port) for each in response.brokers}
        if not brokers:
            raise KafkaRequestError("the brokers are starting")
        self._brokers = list(brokers.values())
        partitions = (each for topic in response.topics for each in topic.partitions)
        return {each.partition_index: brokers.get(each.leader_id) for each in partitions}

    def _find(self, names: Sequence[str], outcome: GroupResults[Any]) -> None:
        requests = [FindCoordinatorRequest(name) for name in names]
        responses = self._request_any(ApiKey.FIND_COORDINATOR, 1, requests) if names else []
        for name, response in zip(names, responses, strict=True):
            with _collecting(outcome):
                check(response.error_code, f"group {name!r}")
                self._coordinators[name] = response.host, response.port

    def _request_any(self, key: ApiKey, version: int, requests: Sequence[Any]) -> list[Any]:
        """Return the responses of the first broker that gives any."""
        if not self._brokers and key != ApiKey.METADATA:
            self._leaders()  # the only bootstrap server may be the next to stop
        servers = self._settings["bootstrap.servers"].split(",")
        given = [bootstrap_address(each) for each in servers if each.strip()]
        known = dict.fromkeys([*self._open, *self._brokers, *given])
        failure = KafkaRequestError("bootstrap.servers names no broker")
        for address in sorted(known, key=lambda each: each == self._failed):
            try:
                with self._connected(address) as connection:
                    return list(connection.pipeline(key, version, requests))
            except KafkaRequestError as error:
                if _is_temporary(failure):
                    failure = error
        raise failure

    @contextmanager
    def _connected(self, address: Address) -> Iterator[KafkaConnection]:
        """Yield a connection, and close it if its use fails. Raises only KafkaRequestError."""
        try:
            if address not in self._open:
                self._open[address] = KafkaConnection(self._settings, *address, REQUEST_S)
            yield self._open[address]
        except (OrderwireError, OSError, ValueError) as error:
            self._failed = address
            if connection := self._open.pop(address, None):
                connection.close()
            # Once a broker has accepted the login, one that refuses it may be restarting.
            is_restart = isinstance(error, LoginRefusedError) and self._brokers
            if isinstance(error, KafkaRequestError) and not is_restart:
                raise
            raise KafkaRequestError(f"broker {address[0]}:{address[1]}: {error}") from None


def _close_all(connections: dict[Address, KafkaConnection]) -> None:
    while connections:
        connections.popitem()[1].close()


@contextmanager
def _collecting(outcome: GroupResults[Any]) -> Iterator[None]:
    try:
        yield
    except KafkaRequestError as error:
        outcome.errors.append(error.with_traceback(None))


def _is_temporary(error: KafkaRequestError) -> bool:
    """The subclasses are failures of the login."""
    return type(error) is KafkaRequestError and error.code in _TEMPORARY


def _partition_error(response: Any) -> int:
    codes = (each.error_code for topic in response.topics for each in topic.partitions)
    return next(filter(None, codes), 0)


def fetch_commits(
    connection: KafkaConnection, names: Sequence[str]
) -> Iterator[Response[dict[Partition, GroupOffset]]]:
    """Request the offsets of groups from one broker."""
    requests = [OffsetFetchRequest(name, None) for name in names]
    responses = connection.pipeline(ApiKey.OFFSET_FETCH, 2, requests)
    for name, response in zip(names, responses, strict=True):
        commits = {
            # Some versions of confluent-kafka append a NUL to the metadata.
            (topic.name, each.partition_index): GroupOffset(
                each.committed_offset, each.metadata and each.metadata.removesuffix("\0")
            )
            for topic in response.topics
            for each in topic.partitions
        }
        yield name, response.error_code or _partition_error(response), commits


def _commit_request(name: str, commits: Mapping[Partition, tuple[int, str]]) -> Any:
    topics = defaultdict(list)
    for (topic, index), (offset, metadata) in commits.items():
        topics[topic].append(
            offset_commit.OffsetCommitRequestPartition(index, offset, -1, metadata)
        )
    listed = [offset_commit.OffsetCommitRequestTopic(*each) for each in topics.items()]
    return offset_commit.OffsetCommitRequest(name, topics=listed)


def _describe(connection: KafkaConnection, names: Sequence[str]) -> Iterator[Response[GroupRoster]]:
    classic = set(names)
    if connection.serves(key := ApiKey.CONSUMER_GROUP_DESCRIBE):
        for group in connection.request(key, 0, ConsumerGroupDescribeRequest(names)).groups:
            if not group.error_code:
                classic.discard(group.group_id)
                members = [_member(each) for each in group.members]
                yield group.group_id, 0, GroupRoster(group.group_state, "consumer", members)
    request = DescribeGroupsRequest(sorted(classic))
    for group in connection.request(ApiKey.DESCRIBE_GROUPS, 2, request).groups:
        members = [_classic_member(each, group.protocol_type) for each in group.members]
        yield group.group_id, group.error_code, GroupRoster(group.group_state, "classic", members)


def _member(member: Any) -> GroupConsumer:
    topics = member.assignment.topic_partitions
    partitions = [(each.topic_name, index) for each in topics for index in each.partitions]
    return GroupConsumer(member.client_id, member.client_host, partitions)


def _classic_member(member: Any, protocol_type: str) -> GroupConsumer:
    topics: Sequence[Any] = ()
    if protocol_type == "consumer":
        with suppress(OrderwireError, ValueError):  # it is empty during a rebalance
            data = memoryview(member.member_assignment)
            topics = decode_consumer_protocol_assignment(data, 2, 0)[0].assigned_partitions
    partitions = [(each.topic, index) for each in topics for index in each.partitions]
    return GroupConsumer(member.client_id, member.client_host, partitions)
