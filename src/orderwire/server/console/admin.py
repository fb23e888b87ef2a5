"""The admin requests of one poll. A request that fails leaves a warning instead of a result."""

import importlib
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future
from typing import Any, TypeVar

from confluent_kafka import KafkaException, TopicPartition

from orderwire.kafka.clients.groups import GroupOffset, GroupResults, GroupRoster
from orderwire.server.console.client import REQUEST_S, ConsoleClient
from orderwire.server.console.log import Partition
from orderwire.spool.upload.brokers import answered

GROUPS_MAX = 1_000

kafka_admin: Any = importlib.import_module("confluent_kafka.admin")

K = TypeVar("K")


class AdminRequests:
    """Every method blocks."""

    def __init__(self, client: ConsoleClient) -> None:
        self._groups = client.groups
        self._admin = client.api
        self.warnings: dict[str, None] = {}
        """An ordered set."""

    def warn(self, text: str) -> None:
        """Keep a warning, once."""
        self.warnings[text] = None

    def offsets(
        self, metadata: Any, topics: Iterable[str], *specs: Any
    ) -> list[dict[Partition, int]]:
        """Return, for each `OffsetSpec`, the offsets of the partitions that have a leader."""
        led: defaultdict[int, list[TopicPartition]] = defaultdict(list)
        for topic in topics:
            for index, each in metadata.topics[topic].partitions.items():
                if each.leader in metadata.brokers:
                    led[each.leader].append(TopicPartition(topic, index))
        # One request per leader, so that a failed broker hides only its own partitions.
        requests = [
            {
                (each.topic, each.partition): future
                for own in led.values()
                for each, future in self._admin.list_offsets(
                    dict.fromkeys(own, spec), request_timeout=REQUEST_S
                ).items()
            }
            for spec in specs
        ]
        return [
            {key: result.offset for key, result in self._results("offsets", futures)}
            for futures in requests
        ]

    def group_names(self, prefix: str = "") -> list[str]:
        """List the consumer groups with this prefix."""
        listed = self._found("groups", self._groups.list_all())
        names = sorted(name for name in listed if name.startswith(prefix))
        if len(names) > GROUPS_MAX:
            self.warn(f"Only {GROUPS_MAX:,} of {len(names):,} groups are shown")
        return names[:GROUPS_MAX]

    def descriptions(self, names: list[str]) -> dict[str, GroupRoster]:
        """Return the groups' descriptions."""
        return self._found("groups", self._groups.describe(names))

    def commits(self, names: list[str]) -> dict[str, dict[Partition, GroupOffset]]:
        """Return the groups' offsets."""
        return self._found("committed offsets", self._groups.commits(names))

    def _found(self, what: str, outcome: GroupResults[K]) -> dict[str, K]:
        if outcome.errors:
            self.warn(f"Cannot read some {what}: {outcome.errors[0]}")
        return outcome.found

    def _results(self, what: str, futures: Mapping[K, Future[Any]]) -> Iterator[tuple[K, Any]]:
        deadline = time.monotonic() + 2 * REQUEST_S
        for key, future in futures.items():
            try:
                yield key, answered(future.result(max(0, deadline - time.monotonic())))
            except KafkaException as error:
                self.warn(f"Cannot read some {what}: {error.args[0].str()}")
            except TimeoutError:
                self.warn(f"Cannot read some {what}: timed out")
