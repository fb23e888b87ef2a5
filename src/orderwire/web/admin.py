"""The admin requests of one poll. A request that fails leaves a warning instead of a result."""

import importlib
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

from confluent_kafka import ConsumerGroupTopicPartitions, KafkaException, TopicPartition

from orderwire.kernel import OrderwireError
from orderwire.web.client import REQUEST_S, Client
from orderwire.web.direct_requests import Commit, UnsupportedMechanismError, commits
from orderwire.web.log import Partition

GROUPS_MAX = 1_000

kafka_admin: Any = importlib.import_module("confluent_kafka.admin")

K = TypeVar("K")


class Requests:
    """Every method blocks."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._admin = client.api
        self.warnings: dict[str, None] = {}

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
        names: list[str] = []
        listing = self._admin.list_consumer_groups(request_timeout=REQUEST_S)
        for _, result in self._results("groups", {None: listing}):
            listed = {each.group_id for each in result.valid if each.group_id}
            names = sorted(name for name in listed if name.startswith(prefix))
            for error in result.errors:
                self.warn(f"Cannot list some groups: {error.str()}")
        if len(names) > GROUPS_MAX:
            self.warn(f"Only {GROUPS_MAX:,} of {len(names):,} groups are shown")
        return names[:GROUPS_MAX]

    def describe_groups(self, names: list[str]) -> dict[str, Any]:
        """Return the groups' descriptions."""
        if not names:
            return {}
        describing = self._admin.describe_consumer_groups(names, request_timeout=REQUEST_S)
        return dict(self._results("groups", describing))

    def commits(self, described: Mapping[str, Any]) -> dict[str, dict[Partition, Commit]]:
        """Request the offsets of groups from their coordinators."""
        served: defaultdict[tuple[str, int], list[str]] = defaultdict(list)
        for name, group in described.items():
            served[group.coordinator.host, group.coordinator.port].append(name)
        with ThreadPoolExecutor() as pool:
            requests = [
                pool.submit(commits, self._client.settings, *address, names)
                for address, names in served.items()
            ]
        found: dict[str, dict[Partition, Commit]] = {}
        reason = "a coordinator has moved or is loading"
        for request in requests:
            try:
                found |= request.result()
            except UnsupportedMechanismError:
                return self._commits_by_admin(list(described))
            except (OrderwireError, OSError, ValueError) as error:
                reason = str(error)
        if len(found) < len(described):
            self.warn(f"Cannot read some committed offsets: {reason}")
        return found

    def _commits_by_admin(self, names: list[str]) -> dict[str, dict[Partition, Commit]]:
        fetching = {
            name: self._admin.list_consumer_group_offsets(
                [ConsumerGroupTopicPartitions(name)], request_timeout=REQUEST_S
            )[name]
            for name in names
        }
        return {
            name: {
                (each.topic, each.partition): Commit(each.offset, each.metadata)
                for each in result.topic_partitions
            }
            for name, result in self._results("committed offsets", fetching)
        }

    def _results(self, what: str, futures: Mapping[K, Future[Any]]) -> Iterator[tuple[K, Any]]:
        deadline = time.monotonic() + 2 * REQUEST_S
        for key, future in futures.items():
            try:
                yield key, future.result(max(0, deadline - time.monotonic()))
            except KafkaException as error:
                self.warn(f"Cannot read some {what}: {error.args[0].str()}")
            except TimeoutError:
                self.warn(f"Cannot read some {what}: timed out")
