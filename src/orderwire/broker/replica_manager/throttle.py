"""Limits the rate at which replicas outside the ISR catch up, as Kafka's replication quotas do.

In every mode a follower's request or acknowledgement triggers the next records. Records are charged
to a token bucket, and those messages are delayed while it is empty. The replicas see only latency.
"""

from collections.abc import Callable

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.broker.metadata.topic_config import list_items
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.partitions import Partition
from orderwire.broker.ports import ReplicaHost
from orderwire.broker.replication.active.messages import RejoinFetch
from orderwire.broker.replication.lanes.messages import LaneFetch
from orderwire.broker.replication.settings import THROTTLED_BYTES
from orderwire.broker.replication.standby.messages import Stored
from orderwire.broker.replication.view import BrokerId

Deliver = Callable[[Instant], None]
_REQUESTS = (Stored, RejoinFetch, LaneFetch)
"""Each supersedes the previous one, so only the newest is kept."""
_TICK_NS = 20 * NS_PER_MS
_BURST_NS = NS_PER_S // 4
"""An idle bucket saves up this much of its rate."""


class _Quota:
    """The rate of one broker as leader, or as follower."""

    def __init__(self, role: str) -> None:
        self.rate_key = f"{role}.replication.throttled.rate"
        self.replicas_key = f"{role}.replication.throttled.replicas"
        self.partitions: dict[bytes, set[int]] = {}
        self.delayed: dict[tuple[Partition, BrokerId], Deliver] = {}
        self.credit = 0.0
        """Bytes; negative while requests must wait."""
        self._filled_at = 0

    def covers(self, partition: Partition) -> bool:
        return partition.index in self.partitions.get(partition.topic_id, ())

    def refill(self, rate: int, now: Instant) -> None:
        earned = rate * max(now - self._filled_at, 0) / NS_PER_S
        self.credit = min(self.credit + earned, rate * _BURST_NS / NS_PER_S)
        self._filled_at = max(now, self._filled_at)


class Throttle:
    """The replication quotas of one broker."""

    def __init__(self, broker: ReplicaHost, me: BrokerId) -> None:
        self.active = False
        """False while no message needs to be passed to `delays`."""
        self.due: Instant | None = None
        """When to call `wake`."""
        self._broker = broker
        self._me = me
        self._leader, self._follower = self._quotas = _Quota("leader"), _Quota("follower")

    def configure(self, topic: KafkaTopic) -> None:
        """Read which of a topic's replicas on this broker are throttled."""
        for quota in self._quotas:
            quota.partitions.pop(topic.topic_id, None)
            listed = set(list_items(topic.configs.get(quota.replicas_key, "")))
            if listed:
                quota.partitions[topic.topic_id] = {
                    index
                    for index in range(topic.partitions)
                    if "*" in listed or f"{index}:{self._me}" in listed
                }
        self._update()

    def forget(self, topic_id: bytes) -> None:
        """Forget a deleted topic."""
        for quota in self._quotas:
            quota.partitions.pop(topic_id, None)
        self._update()

    def disconnected(self, peer: BrokerId) -> None:
        """Drop the delayed messages of a broken connection."""
        for quota in self._quotas:
            quota.delayed = {key: each for key, each in quota.delayed.items() if key[1] != peer}

    def delays(
        self,
        partition: Partition,
        peer: BrokerId,
        message: msgspec.Struct,
        deliver: Deliver,
        now: Instant,
        *,
        outgoing: bool,
    ) -> bool:
        """Account for a message to or from `peer`. If True, `deliver` passes it on later."""
        if records := getattr(message, "records", None) or getattr(message, "data", None):
            paying = self._leader if outgoing else self._follower
            if self._applies(paying, partition, peer):
                self._refill(paying, now)
                paying.credit -= len(records)
        quota, key = self._follower if outgoing else self._leader, (partition, peer)
        if isinstance(message, _REQUESTS) and self._applies(quota, partition, peer):
            self._refill(quota, now)
            if quota.delayed or quota.credit < 0:
                quota.delayed[key] = deliver
                self.due = self.due or Instant(now + _TICK_NS)
                return True
        if earlier := quota.delayed.pop(key, None):  # Keep the order of messages.
            earlier(now)
        return False

    def wake(self, now: Instant) -> None:
        """Pass on the oldest delayed messages, as far as the rates allow."""
        if self.due is None or now < self.due:
            return
        for quota in self._quotas:
            self._refill(quota, now)
            # A follower is charged only when the records arrive.
            allowance = quota.credit
            for key in list(quota.delayed):
                if not self._broker.has(key[0]):
                    quota.delayed.pop(key, None)
                elif min(allowance, quota.credit) >= 0 or not self._applies(quota, *key):
                    allowance -= THROTTLED_BYTES
                    if deliver := quota.delayed.pop(key, None):
                        deliver(now)
        waiting = any(quota.delayed for quota in self._quotas)
        self.due = Instant(now + _TICK_NS) if waiting else None
        self._update()

    def _applies(self, quota: _Quota, partition: Partition, peer: BrokerId) -> bool:
        view = None if partition.replica is None else partition.replica.view
        follower = peer if quota is self._leader else self._me
        return view is not None and follower not in view.isr and quota.covers(partition)

    def _refill(self, quota: _Quota, now: Instant) -> None:
        quota.refill(int(self._broker.dynamic.value(quota.rate_key, self._me)), now)

    def _update(self) -> None:
        self.active = any(quota.partitions or quota.delayed for quota in self._quotas)

    def limits(self, topic: KafkaTopic) -> bool:
        """Whether a topic lists any throttled replica, on any broker."""
        return any(topic.configs.get(quota.replicas_key) for quota in self._quotas)
