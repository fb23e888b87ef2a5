"""Polls the brokers of a chaos run for the state of their partitions."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, TypeAlias

from orderwire.broker.cluster.status import ask_status
from orderwire.demo.history import WatermarkSample
from orderwire_lab.chaos.cluster_process import ClusterProcess
from orderwire_lab.chaos.errors import ChaosFailed
from orderwire_lab.chaos.wires import Wires
from orderwire_lab.chaos.workloads import COMPACTED

HEAL_SECONDS_MAX = 60.0
"""Every replica must be in the ISR this long after a fault; longer is a violation of I8."""
_FLAPPING_SECONDS_MAX = 300.0
_POLL_S = 0.15
_SHOWN = (
    "epoch",
    "original",
    "replicas",
    "isr",
    "role",
    "high_watermark",
    "end_offset",
    "orphans",
    "damaged",
)
_REOPENINGS_MAX = 100_000

Place: TypeAlias = tuple[str, int]
"""A topic and a partition."""
Replicas: TypeAlias = Mapping[int, Mapping[str, Any]]
"""The status of one partition, by broker."""


class ClusterStatus:
    """The latest status of every partition, and the high watermarks seen of one topic."""

    def __init__(
        self,
        cluster: ClusterProcess,
        wires: Wires | None,
        topic: str,
        report: Callable[[str], None],
    ) -> None:
        """`report` receives anomalies."""
        self.partitions: dict[Place, Replicas] = {}
        self.samples: list[WatermarkSample] = []
        self.exit_expected = False
        """Whether the last fault may make a broker stop itself, however late."""
        self._cluster = cluster
        self._wires = wires
        self._topic = topic
        self._report = report
        self._ignored: set[str] = set()
        self._reopening: int | None = None
        self._unresponsive: dict[int, str] = {}
        self._latest: dict[tuple[int, int], WatermarkSample] = {}
        self._removals: Counter[tuple[int, int]] = Counter()
        """By broker and partition. A replica that is assigned again starts from offset 0."""

    def poll(self) -> None:
        """Query every broker."""
        brokers = self._cluster.brokers

        async def query_all() -> list[dict[str, Any] | BaseException]:
            asked = [ask_status(each.internal) for each in brokers]
            return await asyncio.gather(*asked, return_exceptions=True)

        found: dict[Place, dict[int, Mapping[str, Any]]] = {place: {} for place in self.partitions}
        self._unresponsive = {}
        for broker, status in enumerate(asyncio.run(query_all())):
            if isinstance(status, BaseException):
                self._unresponsive[broker] = repr(status)
                continue
            for each in status["partitions"]:
                found.setdefault((each["topic"], each["partition"]), {})[broker] = each
            for (topic, partition), replicas in found.items():
                if topic == self._topic:
                    self._sample(broker, partition, replicas.get(broker))
        self.partitions = {at: each for at, each in found.items() if at[0] not in self._ignored}

    def ignore(self, topic: str) -> None:
        """Leave a topic out from the next poll on."""
        self._ignored.add(topic)

    @contextmanager
    def reopening(self, broker: int) -> Iterator[None]:
        """Within this block, a broker may close and reopen its replicas between two polls.

        As after a restart, a reopened replica begins at the last high watermark that it stored.
        """
        self._reopening = broker
        try:
            yield
        finally:
            self._reopening = None

    def _sample(self, broker: int, partition: int, status: Mapping[str, Any] | None) -> None:
        key = broker, partition
        if status is None or broker == self._reopening:
            self._removals[key] += self._latest.pop(key, None) is not None
            return
        life = self._cluster.brokers[broker].pid * _REOPENINGS_MAX + self._removals[key]
        sample = WatermarkSample(partition, broker, life, status["high_watermark"])
        if sample != self._latest.get(key):
            self._latest[key] = sample
            self.samples.append(sample)

    def wait(self, holds: Callable[[Place, Replicas], bool] | None = None) -> None:
        """Wait until each partition has a leader and a full ISR, and satisfies `holds`.

        Restarts brokers that exit. Raises ChaosFailed if one partition is stuck. Partitions that
        recover but fail again, as on an overloaded machine, get more time.
        """
        began = time.monotonic()
        recovered: dict[Place, float] = {}
        while True:
            self.poll()
            waiting = {
                place: {at: {key: one.get(key) for key in _SHOWN} for at, one in replicas.items()}
                for place, replicas in self.partitions.items()
                if not (is_healthy(replicas) and (holds is None or holds(place, replicas)))
            }
            if not (waiting or self._unresponsive):
                return
            now = time.monotonic()
            recovered |= dict.fromkeys(self.partitions.keys() - waiting.keys(), now)
            since = min((recovered.get(place, began) for place in waiting), default=began)
            if now - since > HEAL_SECONDS_MAX or now - began > _FLAPPING_SECONDS_MAX:
                absent = f"; no status from {self._unresponsive}" if self._unresponsive else ""
                raise ChaosFailed(
                    f"the cluster did not recover within {HEAL_SECONDS_MAX:g} s: {waiting}{absent}"
                )
            for index, broker in enumerate(self._cluster.brokers):
                if not broker.is_running:
                    if not self.exit_expected:
                        self._report(f"broker {index} exited unexpectedly")
                    self.restart(index)
            time.sleep(_POLL_S)

    def restart(self, broker: int) -> None:
        """Start a broker that has exited, and its proxy."""
        self._cluster.restart(broker)
        if self._wires is not None:
            self._wires.reopen(broker)

    def newest(self, place: Place) -> Mapping[str, Any]:
        """Return a partition's status at the replica with the highest epoch."""
        absent = {"isr": (), "replicas": (), "original": None}
        return max(self.partitions[place].values(), key=lambda one: one["epoch"], default=absent)


def is_healthy(replicas: Replicas) -> bool:
    """Exactly the assigned brokers hold it, and they agree on the epoch and a full ISR."""
    return len({one["epoch"] for one in replicas.values()}) == 1 and all(
        one["original"] is not None and {*one["isr"]} == {*one["replicas"]} == {*replicas}
        for one in replicas.values()
    )


def is_quiescent(place: Place, replicas: Replicas) -> bool:
    """Whether all replicas hold the same records and have no orphan left to publish."""
    marks = {(one["high_watermark"], one["end_offset"]) for one in replicas.values()}
    orphans = any(one.get("orphans") for one in replicas.values())
    return len(marks) == 1 and (place[0] == COMPACTED or not orphans)  # Those stay quarantined.
