"""Requests to the coordinator of an internal topic's first partition.

They bypass librdkafka, which needs a client for each group, and cannot fill a topic this fast.
"""

from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import count, islice
from typing import Any

import msgspec

from orderwire.broker.metadata.cluster import GROUPS_TOPIC, group_partition
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.clients.connection import KafkaConnection
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated import list_offsets
from orderwire.kafka.generated.find_coordinator import FindCoordinatorRequest
from orderwire.kafka.generated.offset_fetch import OffsetFetchRequest
from orderwire.net.addresses import split_address
from orderwire_lab.chaos.disks.deployment import PAUSE_S, DiskDeployment
from orderwire_lab.chaos.errors import ChaosFailed
from orderwire_lab.chaos.status import HEAL_SECONDS_MAX
from orderwire_lab.chaos.waiting import attempts

_FILLS_MAX = 400
_EARLIEST = -2
_RETRIABLE = {
    ErrorCode.CONCURRENT_TRANSACTIONS,
    ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.COORDINATOR_NOT_AVAILABLE,
    ErrorCode.KAFKA_STORAGE_ERROR,
    ErrorCode.LEADER_NOT_AVAILABLE,
    ErrorCode.NOT_COORDINATOR,
    ErrorCode.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    ErrorCode.UNSTABLE_OFFSET_COMMIT,
}


class CoordinatorError(ChaosFailed):
    """The coordinator has responded with an error that a client does not retry."""


class CoordinatorProbe:
    """Creates the internal topic if necessary. Every method raises ChaosFailed."""

    def __init__(self, deployment: DiskDeployment, topic: str) -> None:
        self.topic = topic
        self._deployment = deployment
        self._broker = 0
        lookup = FindCoordinatorRequest("chaos", key_type=0 if topic == GROUPS_TOPIC else 1)
        self.ask(ApiKey.FIND_COORDINATOR, 1, lookup)
        if topic == GROUPS_TOPIC:  # A standalone broker creates it only for a group's request.
            self.ask(ApiKey.OFFSET_FETCH, 7, OffsetFetchRequest("chaos", []))
        deployment.settle()
        self._partitions = len(deployment.describe(topic).partitions)

    def ids(self, template: str, wanted: int) -> list[str]:
        """Return ids of this coordinator, with a number in place of the template's braces."""
        names = map(template.format, count())
        own = (name for name in names if group_partition(name, self._partitions) == 0)
        return list(islice(own, wanted))

    def ask(self, key: ApiKey, version: int, body: msgspec.Struct) -> Any:
        """Return a response without errors."""
        return self.ask_all(key, version, [body])[0]

    def ask_all(self, key: ApiKey, version: int, bodies: Sequence[msgspec.Struct]) -> list[Any]:
        """Like `ask`, on one connection. It tries one broker after another."""
        brokers = self._deployment.brokers
        for _ in attempts(HEAL_SECONDS_MAX, PAUSE_S / len(brokers)):
            try:
                responses = _send(brokers[self._broker].address, key, version, bodies)
            except OSError as error:
                failure = repr(error)
            else:
                if not (errors := _errors(responses)):
                    return responses
                failure = ", ".join(ErrorCode(code).name for code in sorted(errors))
                if not errors <= _RETRIABLE:
                    raise CoordinatorError(f"{key.name} failed with {failure}")
            self._broker = (self._broker + 1) % len(brokers)
        raise ChaosFailed(f"{key.name} failed for {HEAL_SECONDS_MAX:g} s with {failure}")

    def start_offset(self) -> int:
        """Return the partition's first offset."""
        partition = list_offsets.ListOffsetsPartition(0, timestamp=_EARLIEST)
        topics = [list_offsets.ListOffsetsTopic(self.topic, [partition])]
        request = list_offsets.ListOffsetsRequest(replica_id=-1, topics=topics)
        return int(self.ask(ApiKey.LIST_OFFSETS, 2, request).topics[0].partitions[0].offset)

    def trim(self, fill: Callable[[], object]) -> None:
        """Call `fill` until a snapshot has replaced the partition's records."""
        start = self.start_offset()
        for _ in range(_FILLS_MAX):
            fill()
            if self.start_offset() > start:
                return
        raise ChaosFailed(f"{self.topic}-0 grows without being trimmed")


def _send(address: str, key: ApiKey, version: int, bodies: Sequence[msgspec.Struct]) -> list[Any]:
    responses: list[Any] = []
    with closing(KafkaConnection({}, *split_address(address), HEAL_SECONDS_MAX)) as connection:
        for body in bodies:
            responses += connection.pipeline(key, version, [body])
            if _errors(responses[-1:]):
                break
    return responses


def _errors(parts: Sequence[Any]) -> set[int]:
    """Return the error codes of these responses, their topics and their partitions."""
    found = set()
    for part in parts:
        found.add(getattr(part, "error_code", ErrorCode.NONE))
        found |= _errors([*getattr(part, "topics", ()), *getattr(part, "partitions", ())])
    return found - {ErrorCode.NONE}
