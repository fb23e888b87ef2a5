"""Brokers, partitions and consumer groups, read with Kafka's admin API."""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeAlias

from orderwire.base import OrderwireError
from orderwire.records.names import ALIASES_TOPIC
from orderwire.server.console.admin import AdminRequests, kafka_admin
from orderwire.server.console.client import REQUEST_S, ConsoleBrokers, ConsoleClient
from orderwire.server.console.direct_requests import log_sizes
from orderwire.server.console.log import opened
from orderwire.server.console.messages import MessageSelection, names_of
from orderwire.server.console.polling import PollResult, Row, UnavailableError

WARNINGS_MAX = 5
SIZES_S = 30.0
"""Sizes are requested when offsets have changed, and otherwise at this interval."""

_SOURCES = {
    kafka_admin.ConfigSource.DYNAMIC_TOPIC_CONFIG.value: "topic",
    kafka_admin.ConfigSource.DEFAULT_CONFIG.value: "default",
}

_STATES = {
    "PreparingRebalance": "preparing rebalancing",
    "CompletingRebalance": "completing rebalancing",
}

_Partition: TypeAlias = tuple[str, int]


class ClusterOverview:
    """The state of the brokers."""

    def __init__(self, brokers: ConsoleBrokers) -> None:
        self._brokers = brokers
        self._client: ConsoleClient | None = None
        self._previous: tuple[float, dict[_Partition, int]] = 0.0, {}
        """The monotonic time and the end offsets of the last poll, for the rates."""
        self._names: tuple[int | None, dict[str, list[str]]] = None, {}
        """The end offset of the aliases, and the names that they give each Kafka topic."""
        self._sizes: dict[int, dict[_Partition, int]] = {}
        """By broker, the bytes of each of its replicas."""
        self._sized: tuple[float, object] = 0.0, None
        """When the sizes were requested, and the brokers, leaders and offsets at that time."""
        self._sizes_error = ""

    async def poll(self) -> PollResult:
        """Describe the cluster. Raises UnavailableError."""
        client = self._client or ConsoleClient(
            kafka_admin.AdminClient, await self._brokers.settings()
        )
        self._client = None  # after a failure, look the brokers up again
        snapshot = await asyncio.to_thread(self._snapshot, client)
        self._client = client
        return snapshot

    async def disconnect(self) -> None:
        """Close the admin client."""
        self._client, self._previous = None, (0.0, {})

    def _snapshot(self, client: ConsoleClient) -> PollResult:
        requests, metadata = AdminRequests(client), client.metadata()
        client.api.poll(0)
        # Committed offsets are read before the log ends, so that lag is never negative.
        groups, positions = self._groups(requests)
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
        ends = self._add_offsets(requests, metadata, partitions)
        self._update_names(client, requests, ends.get((ALIASES_TOPIC, 0)))
        self._update_sizes(client, metadata, partitions)
        names = {name: names_of(name, {}) for name in metadata.topics} | self._names[1]
        for row in partitions:
            row["names"] = names[row["topic"]]
            row["bytes"] = self._sizes.get(row["leader"], {}).get((row["topic"], row["partition"]))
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
        for row in brokers:
            sizes = self._sizes.get(row["broker"])
            row["bytes"] = None if sizes is None else sum(sizes.values())
        states = Counter(row["state"] for row in partitions)
        summary = {
            "brokers": len(brokers),
            "brokers_up": len(metadata.brokers),
            "topics": len(topics),
            "partitions": len(partitions),
            "offline": states["offline"],
            "under_replicated": states["under-replicated"],
            "bytes": _sum([row["bytes"] for row in brokers if row["state"] == "up"]),
            "bytes_error": self._sizes_error,
            "groups": len(groups),
            "members": sum(row["members"] or 0 for row in groups),
            "lag": sum(row["lag"] or 0 for row in groups),
            "warnings": list(requests.warnings)[:WARNINGS_MAX],
        }
        tables = {"brokers": brokers, "topics": topics, "partitions": partitions}
        return PollResult(summary, tables | {"groups": groups, "positions": positions})

    def _update_names(
        self, client: ConsoleClient, requests: AdminRequests, end: int | None
    ) -> None:
        if end is None or end == self._names[0]:
            return
        by_topic: defaultdict[str, dict[str, str]] = defaultdict(dict)
        try:
            with opened(client.settings, ALIASES_TOPIC) as log:
                for alias, topic in log.aliases().items():
                    by_topic[topic][alias] = topic
        except UnavailableError as error:
            requests.warn(f"Some topic names are missing: {error}")
            return
        self._names = end, {topic: names_of(topic, own) for topic, own in by_topic.items()}

    def _update_sizes(self, client: ConsoleClient, metadata: Any, partitions: list[Row]) -> None:
        now = time.monotonic()
        state = [*metadata.brokers, *((r["leader"], r["start"], r["end"]) for r in partitions)]
        if now < self._sized[0] + SIZES_S and state == self._sized[1]:
            return
        with ThreadPoolExecutor() as pool:
            requests = {
                broker: pool.submit(log_sizes, client.settings, each.host, each.port)
                for broker, each in metadata.brokers.items()
            }
        self._sizes, self._sized, self._sizes_error = {}, (now, state), ""
        for broker, request in requests.items():
            try:
                self._sizes[broker] = request.result()
            except (OrderwireError, OSError, ValueError) as error:
                self._sizes_error = f"Broker {broker} reports no sizes: {error}"

    def _add_offsets(
        self, requests: AdminRequests, metadata: Any, partitions: list[Row]
    ) -> dict[_Partition, int]:
        now, spec = time.monotonic(), kafka_admin.OffsetSpec
        starts, ends = requests.offsets(metadata, metadata.topics, spec.earliest(), spec.latest())
        (then, before), self._previous = self._previous, (now, ends)
        for row in partitions:
            key = row["topic"], row["partition"]
            start, end, earlier = starts.get(key), ends.get(key), before.get(key)
            row["start"], row["end"] = start, end
            row["size"] = None if start is None or end is None else max(0, end - start)
            unknown = end is None or earlier is None
            row["rate"] = None if unknown else max(0, ends[key] - before[key]) / (now - then)
        return ends

    def _groups(self, requests: AdminRequests) -> tuple[list[Row], list[Row]]:
        """Return the groups, and their partitions with committed offset and assigned member."""
        names = requests.group_names()
        described = requests.descriptions(names)
        fetched = requests.commits(names)
        groups, positions = [], []
        for name in names:
            group = described.get(name)
            offsets = {key: at for key, (at, _) in fetched.get(name, {}).items() if at >= 0}
            owners = {
                each: f"{member.client_id} ({member.host.lstrip('/')})"
                for member in (group.members if group else ())
                for each in member.partitions
            }
            keys = sorted(offsets.keys() | owners.keys())
            groups.append(
                {
                    "group": name,
                    "state": _STATES.get(group.state, group.state.lower()) if group else None,
                    "protocol": group.protocol if group else None,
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


def read_settings(settings: Mapping[str, Any], selection: MessageSelection) -> Row:
    """Return a topic's settings, its own ones first. Blocks. Raises OrderwireError."""
    with opened(settings, selection.topic) as log:
        topic = log.find(selection.topic).topic
        admin, resource = (
            ConsoleClient(kafka_admin.AdminClient, settings),
            kafka_admin.ConfigResource("topic", topic),
        )
        entries = admin.api.describe_configs([resource], request_timeout=REQUEST_S)[
            resource
        ].result()
    rows = [
        {"name": name, "value": each.value, "source": _SOURCES.get(each.source, "broker")}
        for name, each in entries.items()
    ]
    rows.sort(key=lambda row: (row["source"] != "topic", row["name"]))
    return {"topic": topic, "rows": rows}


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
            "names": rows[0]["names"],
            "bytes": _sum([row["bytes"] for row in rows]),
            "partitions": len(rows),
            "replication": max(len(row["replicas"]) for row in rows),
            "size": _sum([row["size"] for row in rows]),
            "rate": _sum([row["rate"] for row in rows]),
            "unhealthy": sum(row["problem"] for row in rows),
        }
        for topic, rows in by_topic.items()
    ]
