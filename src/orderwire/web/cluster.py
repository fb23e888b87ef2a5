"""Brokers, partitions and consumer groups, read with Kafka's admin API."""

import asyncio
import importlib
import logging
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, TypeAlias, TypeVar

from confluent_kafka import ConsumerGroupTopicPartitions, KafkaError, KafkaException, TopicPartition

from orderwire.aio.discovery.local import local_deployment
from orderwire.aio.net.deployment import DEFAULT_DOMAIN, resolve
from orderwire.web.polling import Row, Snapshot, UnavailableError

REQUEST_S = 5.0
GROUPS_MAX = 1_000
WARNINGS_MAX = 5
_RESOLVE_S = 1.0

_CLIENT_LOG = logging.getLogger(f"{__name__}.librdkafka")
_CLIENT_LOG.disabled = True  # it repeats every failed connection, which the page shows
_admin: Any = importlib.import_module("confluent_kafka.admin")

K = TypeVar("K")
_Partition: TypeAlias = tuple[str, int]


class Brokers:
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
                servers = (await resolve(address, _RESOLVE_S)).brokers
        if not servers:
            raise UnavailableError(
                "no brokers are known; run `orderwire up`, or start the console with --brokers"
            )
        return {
            "client.id": "orderwire-console",
            **self._config,
            "bootstrap.servers": servers,
            "allow.auto.create.topics": False,
            "logger": _CLIENT_LOG,
        }


class Client:
    """A librdkafka client that remembers why its connections fail."""

    def __init__(self, kind: Callable[..., Any], settings: Mapping[str, Any]) -> None:
        self.servers = settings["bootstrap.servers"]
        self._cause = ""
        try:
            self.api = kind({**settings, "error_cb": self._failed})
        except KafkaException as error:
            raise UnavailableError(f"--client-config: {error.args[0].str()}") from None

    def _failed(self, error: KafkaError) -> None:
        if error.code() != KafkaError._ALL_BROKERS_DOWN:
            self._cause = error.str()

    def metadata(self, topic: str | None = None) -> Any:
        """Return the metadata of one topic or all. Raises UnavailableError."""
        try:
            return self.api.list_topics(topic, timeout=REQUEST_S)
        except KafkaException as error:
            self.api.poll(0)
            raise UnavailableError(
                f"cannot reach the brokers at {self.servers}: {self._cause or error.args[0].str()}"
            ) from None


class Cluster:
    """The state of the brokers."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._client: Client | None = None
        self._previous: tuple[float, dict[_Partition, int]] = 0.0, {}
        self._warnings: dict[str, None] = {}

    async def poll(self) -> Snapshot:
        """Describe the cluster. Raises UnavailableError."""
        client = self._client or Client(_admin.AdminClient, await self._brokers.settings())
        self._client = None  # after a failure, look the brokers up again
        snapshot = await asyncio.to_thread(self._snapshot, client)
        self._client = client
        return snapshot

    async def disconnect(self) -> None:
        """Close the admin client."""
        self._client, self._previous = None, (0.0, {})

    def _snapshot(self, client: Client) -> Snapshot:
        self._warnings = {}
        admin, metadata = client.api, client.metadata()
        admin.poll(0)
        # Committed offsets are read before the log ends, so that lag is never negative.
        groups, positions = self._groups(admin)
        partitions = [
            {
                "topic": name,
                "partition": index,
                "leader": each.leader if each.leader in metadata.brokers else None,
                "replicas": each.replicas,
                "isr": each.isrs,
                # An idle partition may keep a failed broker in its ISR.
                "behind": [
                    broker
                    for broker in each.replicas
                    if broker not in each.isrs or broker not in metadata.brokers
                ],
            }
            for name, topic in sorted(metadata.topics.items(), key=lambda t: (t[0][0] == "_", t[0]))
            for index, each in sorted(topic.partitions.items())
        ]
        ends = self._add_offsets(admin, partitions)
        for row in partitions:
            row["state"] = _state(row)
            row["problem"] = row["state"] != "in sync"
        lags: defaultdict[str, list[int | None]] = defaultdict(list)
        for row in positions:
            end = row["end"] = ends.get((row["topic"], row["partition"]))
            row["lag"] = None if None in (end, row["committed"]) else max(0, end - row["committed"])
            if row["committed"] is not None:
                lags[row["group"]].append(row["lag"])
        for row in groups:
            row["lag"] = _sum(lags[row["group"]])
        brokers, topics = _brokers(metadata, partitions), _topics(partitions)
        states = Counter(row["state"] for row in partitions)
        summary = {
            "brokers": len(brokers),
            "brokers_up": len(metadata.brokers),
            "topics": len(topics),
            "partitions": len(partitions),
            "offline": states["offline"],
            "under_replicated": states["under-replicated"],
            "groups": len(groups),
            "members": sum(row["members"] or 0 for row in groups),
            "lag": sum(row["lag"] or 0 for row in groups),
            "warnings": list(self._warnings)[:WARNINGS_MAX],
        }
        tables = {"brokers": brokers, "topics": topics, "partitions": partitions}
        return Snapshot(summary, tables | {"groups": groups, "positions": positions})

    def _results(self, what: str, futures: Mapping[K, Future[Any]]) -> Iterator[tuple[K, Any]]:
        """Yield the results of the requests that succeed, and keep a warning for the others."""
        deadline = time.monotonic() + 2 * REQUEST_S
        for key, future in futures.items():
            try:
                yield key, future.result(max(0, deadline - time.monotonic()))
            except KafkaException as error:
                self._warnings[f"Cannot read some {what}: {error.args[0].str()}"] = None
            except TimeoutError:
                self._warnings[f"Cannot read some {what}: timed out"] = None

    def _add_offsets(self, admin: Any, partitions: list[Row]) -> dict[_Partition, int]:
        led: defaultdict[int, list[TopicPartition]] = defaultdict(list)
        for row in partitions:
            if row["leader"] is not None:
                led[row["leader"]].append(TopicPartition(row["topic"], row["partition"]))
        # One request per leader, so that a failed broker hides only its own partitions.
        requests = [
            {
                (each.topic, each.partition): future
                for own in led.values()
                for each, future in admin.list_offsets(
                    dict.fromkeys(own, spec), request_timeout=REQUEST_S
                ).items()
            }
            for spec in (_admin.OffsetSpec.earliest(), _admin.OffsetSpec.latest())
        ]
        now = time.monotonic()
        starts, ends = (
            {key: result.offset for key, result in self._results("offsets", futures)}
            for futures in requests
        )
        (then, before), self._previous = self._previous, (now, ends)
        for row in partitions:
            key = row["topic"], row["partition"]
            start, end, earlier = starts.get(key), ends.get(key), before.get(key)
            row["start"], row["end"] = start, end
            row["size"] = None if start is None or end is None else max(0, end - start)
            unknown = end is None or earlier is None
            row["rate"] = None if unknown else max(0, ends[key] - before[key]) / (now - then)
        return ends

    def _groups(self, admin: Any) -> tuple[list[Row], list[Row]]:
        """Return the groups, and their partitions with committed offset and assigned member."""
        names: list[str] = []
        listing = admin.list_consumer_groups(request_timeout=REQUEST_S)
        for _, result in self._results("groups", {None: listing}):
            names = sorted({each.group_id for each in result.valid if each.group_id})
            for error in result.errors:
                self._warnings[f"Cannot list some groups: {error.str()}"] = None
        if len(names) > GROUPS_MAX:
            self._warnings[f"Only {GROUPS_MAX:,} of {len(names):,} groups are shown"] = None
            del names[GROUPS_MAX:]
        if not names:
            return [], []
        describing = admin.describe_consumer_groups(names, request_timeout=REQUEST_S)
        fetching = {
            name: admin.list_consumer_group_offsets(
                [ConsumerGroupTopicPartitions(name)], request_timeout=REQUEST_S
            )[name]
            for name in names
        }
        described = dict(self._results("groups", describing))
        fetched = dict(self._results("committed offsets", fetching))
        groups, positions = [], []
        for name in names:
            group = described.get(name)
            offsets = {
                (each.topic, each.partition): each.offset
                for each in (fetched[name].topic_partitions if name in fetched else ())
                if each.offset >= 0
            }
            owners = {
                (each.topic, each.partition): f"{member.client_id} ({member.host.lstrip('/')})"
                for member in (group.members if group else ())
                for each in (member.assignment.topic_partitions if member.assignment else ())
            }
            keys = sorted(offsets.keys() | owners.keys())
            groups.append(
                {
                    "group": name,
                    "state": _label(getattr(group, "state", None)),
                    "protocol": _label(getattr(group, "type", None)),
                    "members": len(group.members) if group else None,
                    "topics": sorted({topic for topic, _ in keys}),
                }
            )
            positions += [
                {
                    "group": name,
                    "topic": key[0],
                    "partition": key[1],
                    "committed": offsets.get(key),
                    "member": owners.get(key),
                }
                for key in keys
            ]
        return groups, positions


def _label(value: Any) -> str | None:
    name = getattr(value, "name", "UNKNOWN")
    return None if name == "UNKNOWN" else name.lower().replace("_", " ")


def _sum(values: list[Any]) -> Any:
    """Return the sum, or None if a part is unknown."""
    return sum(values) if values and None not in values else None


def _state(partition: Row) -> str:
    if partition["leader"] is None:
        return "offline"
    return "under-replicated" if partition["behind"] else "in sync"


def _brokers(metadata: Any, partitions: list[Row]) -> list[Row]:
    """List the live brokers, and the failed ones that hold replicas."""
    leaders = Counter(row["leader"] for row in partitions)
    replicas = Counter(broker for row in partitions for broker in row["replicas"])
    behind = Counter(broker for row in partitions for broker in row["behind"])
    return [
        {
            "broker": broker,
            "address": f"{live.host}:{live.port}" if live else None,
            "state": "up" if live else "down",
            "leaders": leaders[broker],
            "replicas": replicas[broker],
            "out_of_sync": behind[broker],
        }
        for broker in sorted(metadata.brokers.keys() | replicas.keys())
        for live in [metadata.brokers.get(broker)]
    ]


def _topics(partitions: list[Row]) -> list[Row]:
    by_topic: defaultdict[str, list[Row]] = defaultdict(list)
    for row in partitions:
        by_topic[row["topic"]].append(row)
    return [
        {
            "topic": topic,
            "partitions": len(rows),
            "replication": max(len(row["replicas"]) for row in rows),
            "size": _sum([row["size"] for row in rows]),
            "rate": _sum([row["rate"] for row in rows]),
            "unhealthy": sum(row["problem"] for row in rows),
        }
        for topic, rows in by_topic.items()
    ]
