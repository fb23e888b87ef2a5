"""Delays requests briefly while a metadata update that they depend on is pending.

A client requests metadata as soon as its connection to a leader breaks, and may use a new topic
before every broker knows it. After an error, some clients back off for a whole second.

A request therefore waits in up to three steps. If it names an unknown topic, the broker refreshes
its topics from ZooKeeper. If it looks up leaders, the broker probes them. If a partition has no
leader, or this broker leads it and is still recovering, the request waits until a leader is ready.
"""

from collections.abc import Callable, Collection, Sequence
from typing import TypeAlias

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.broker.metadata.cluster import live_brokers
from orderwire.broker.metadata.topics import KafkaTopic, TopicStore
from orderwire.broker.ports import (
    ClusterAccess,
    PartitionLookup,
)
from orderwire.broker.replica_manager.leader_probe import HEAR_NS, Hearing
from orderwire.broker.replication.settings import Mode
from orderwire.broker.replication.view import BrokerId

HOLD_NS = NS_PER_S
"""The longest wait for ZooKeeper, and for a leader. The wait for a leader counts from when the
partition was first found leaderless, and does not restart with each request."""
HELD_MAX = 10_000
"""The most requests that wait at once. Further ones are served without delay."""
HELD_BYTES_MAX = 64 << 20
"""The limit on the total size of the waiting requests."""
_POLL_NS = 25 * NS_PER_MS
"""The polling interval while requests wait, since no event reports a peer's liveness."""

_LANES = Mode.ACTIVE_ACTIVE_LANES.value

_Key: TypeAlias = tuple[bytes, int, bool]
"""A topic id, a partition index and the value of `Named.here`."""


class Named(msgspec.Struct, frozen=True, gc=False):
    """A topic that a request refers to, by name or id, and the partitions concerned."""

    topic: str | bytes
    indexes: Collection[int] | None = ()
    """None means all partitions."""
    anew: bool = False
    """Whether to refresh the topic from ZooKeeper even if it is known, as it may have changed."""
    here: bool = True
    """True if the request is for the leader, so a local leader must be ready to serve it. False if
    the client only looks up the leader."""


def has_lanes(topics: TopicStore, topic: KafkaTopic) -> bool:
    """Whether a topic uses replication lanes, where each in-sync replica leads some clients."""
    return topics.config(topic, "orderwire.mode") == _LANES


class Lack:
    """The metadata and leaders that a request must wait for. False if there are none."""

    __slots__ = ("bytes_held", "leaders", "leading", "missing", "named", "news", "unknown")

    def __init__(
        self, named: Sequence[Named], bytes_held: int, leading: set[BrokerId], news: int
    ) -> None:
        self.named = named
        self.bytes_held = bytes_held
        self.leading = leading
        """The brokers that were alive at the time of the check."""
        self.news = news
        """The count of partition updates at the time of the check."""
        self.unknown = False
        """Whether topics must be refreshed from ZooKeeper."""
        self.leaders: dict[BrokerId, tuple[KafkaTopic, int]] = {}
        """The leaders to probe, each with one partition that it should lead."""
        self.missing: set[_Key] = set()
        """The partitions without a ready leader whose `HOLD_NS` has not expired."""

    def __bool__(self) -> bool:
        return self.unknown or bool(self.leaders) or bool(self.missing)


class _Waiting:
    """A delayed request, with the callback that resumes it."""

    __slots__ = ("is_over", "lack", "missing", "silent", "then", "until")

    def __init__(self, lack: Lack, then: Callable[[Instant], None], until: Instant) -> None:
        self.lack = lack
        self.then = then
        self.until = until
        """The deadline of the current refresh or probes."""
        self.silent: set[BrokerId] = set()
        """Leaders that have not answered yet."""
        self.missing: set[_Key] = set()
        self.is_over = False


class Settling:
    """The requests that wait for a metadata update at this broker."""

    def __init__(self, broker: PartitionLookup, replicas: ClusterAccess) -> None:
        self._broker = broker
        self._replicas = replicas
        self._leaderless_since: dict[_Key, Instant] = {}
        """When each partition was first found without a ready leader."""
        self._waiting: dict[_Key, list[_Waiting]] = {}
        self._awaiting_next_refresh: list[_Waiting] = []
        """The requests that wait for the next refresh from ZooKeeper."""
        self._awaiting_refresh: list[_Waiting] = []
        """The requests that wait for the refresh in flight."""
        self._refresh_started_at: Instant | None = None
        self._probes = Hearing(replicas.cluster)
        self._awaiting_probes: dict[_Waiting, None] = {}
        """The requests that wait for leader probes."""
        self._count = 0
        self._bytes = 0
        self._poll_at: Instant | None = None
        self._update_count = 0
        """Counts the partition updates received."""

    def lack(self, named: Sequence[Named], now: Instant, bytes_held: int = 0) -> Lack | None:
        """Return what a request must wait for; None if nothing, or if a limit is reached."""
        if self._count >= HELD_MAX or self._bytes + bytes_held > HELD_BYTES_MAX:
            return None
        return self._find_missing(named, now, bytes_held) or None

    def wait(
        self,
        named: Sequence[Named],
        then: Callable[[Instant], None],
        now: Instant,
        bytes_held: int = 0,
    ) -> bool:
        """Call `then` once the topics are known and their partitions have leaders, or on timeout.

        `then` may run before this returns. Returns False, and never calls it, if there is nothing
        to wait for or a limit on waiting requests is reached.
        """
        lack = self.lack(named, now, bytes_held)
        if lack is not None:
            self.wait_for(lack, then, now)
        return lack is not None

    def wait_for(self, lack: Lack, then: Callable[[Instant], None], now: Instant) -> None:
        """Like `wait`, with a result that `lack` has just returned."""
        waiting = _Waiting(lack, then, Instant(now + HOLD_NS))
        self._hold(waiting, now)
        if not lack.unknown:
            self._probe_leaders(waiting, now)
            return
        self._awaiting_next_refresh.append(waiting)
        if self._refresh_started_at is None:
            self._refresh_topics(now)

    def _hold(self, waiting: _Waiting, now: Instant) -> None:
        self._count += 1
        self._bytes += waiting.lack.bytes_held
        due = Instant(now + _POLL_NS)
        self._poll_at = due if self._poll_at is None else min(self._poll_at, due)

    def _resume(self, waiting: _Waiting, now: Instant) -> None:
        if not waiting.is_over:
            waiting.is_over = True
            self._count -= 1
            self._bytes -= waiting.lack.bytes_held
            waiting.then(now)

    # -- topics -----------------------------------------------------------------------------

    def _topic(self, named: str | bytes) -> KafkaTopic | None:
        topics = self._broker.topics
        return topics.get(named) if isinstance(named, str) else topics.by_id(named)

    def _is_known(self, one: Named, topic: KafkaTopic | None) -> bool:
        if topic is None or not one.indexes:
            return topic is not None
        return all(index < topic.partitions for index in one.indexes)

    def _may_refresh(self, now: Instant) -> bool:
        """Whether ZooKeeper seems available: no refresh has been in flight for `HOLD_NS`."""
        return self._refresh_started_at is None or now < self._refresh_started_at + HOLD_NS

    def _refresh_topics(self, now: Instant) -> None:
        """Start a refresh from ZooKeeper. Requests that arrive meanwhile need the next one."""
        self._refresh_started_at = now
        self._awaiting_refresh, self._awaiting_next_refresh = self._awaiting_next_refresh, []
        names = {
            one.topic
            for waiting in self._awaiting_refresh
            for one in waiting.lack.named
            if isinstance(one.topic, str)
            and (one.anew or not self._is_known(one, self._topic(one.topic)))
        }
        self._replicas.cluster.learn(sorted(names), self._topics_refreshed)

    def _topics_refreshed(self, now: Instant) -> None:
        """Continue after a refresh, whose topic updates have already been applied."""
        self._refresh_started_at = None
        refreshed, self._awaiting_refresh = self._awaiting_refresh, []
        if self._awaiting_next_refresh:
            self._refresh_topics(now)
        for waiting in refreshed:
            if not waiting.is_over:
                waiting.lack = self._recheck(waiting.lack, now)
                self._probe_leaders(waiting, now)

    # -- brokers ----------------------------------------------------------------------------

    def _probe_leaders(self, waiting: _Waiting, now: Instant) -> None:
        """Probe the brokers that the response would report as leaders."""
        lack = waiting.lack
        if not lack.leaders:
            self._await_leaders(waiting, lack.missing, now)
            return
        waiting.silent = set(lack.leaders)
        waiting.until = Instant(now + HEAR_NS)
        self._awaiting_probes[waiting] = None
        for broker, (topic, index) in sorted(lack.leaders.items()):

            def responded(broker: BrokerId = broker) -> None:
                waiting.silent.discard(broker)
                if not waiting.silent and waiting in self._awaiting_probes:
                    del self._awaiting_probes[waiting]
                    self._probes_finished(waiting, now)

            self._probes.ask(broker, topic, index, responded, now)

    def _probes_finished(self, waiting: _Waiting, now: Instant) -> None:
        """Wait for the leaderless partitions. Usually nothing has changed, which saves a check."""
        lack = waiting.lack
        if (
            lack.missing
            or lack.news != self._update_count
            or lack.leading != live_brokers(self._replicas.cluster)
        ):
            lack = self._recheck(lack, now)
        self._await_leaders(waiting, lack.missing, now)

    # -- partitions -------------------------------------------------------------------------

    def _find_missing(self, named: Sequence[Named], now: Instant, bytes_held: int = 0) -> Lack:
        """Check all topics in one pass, since a Metadata request can name hundreds."""
        leading = live_brokers(self._replicas.cluster)
        lack = Lack(named, bytes_held, leading, self._update_count)
        leaders: dict[BrokerId, tuple[KafkaTopic, int]] = {}
        for one in named:
            topic = self._topic(one.topic)
            if one.anew or not self._is_known(one, topic):
                lack.unknown = True
            if topic is None:
                continue
            lanes = has_lanes(self._broker.topics, topic)
            for index in range(topic.partitions) if one.indexes is None else one.indexes:
                if not 0 <= index < topic.partitions:
                    continue
                found = self._leaders(topic, index, leading, lanes=lanes)
                if not one.here:
                    for broker in found:
                        if broker not in leaders:
                            leaders[broker] = topic, index
                if not self._is_ready(topic, index, found, here=one.here or not lanes):
                    key = topic.topic_id, index, one.here
                    if now < self._leaderless_since.setdefault(key, now) + HOLD_NS:
                        lack.missing.add(key)
        lack.unknown = lack.unknown and self._may_refresh(now)
        lack.leaders = {
            broker: place
            for broker, place in leaders.items()
            if broker != self._replicas.me and not self._probes.is_silent(broker, now)
        }
        return lack

    def _recheck(self, lack: Lack, now: Instant) -> Lack:
        return self._find_missing(lack.named, now, lack.bytes_held)

    def _leaders(
        self, topic: KafkaTopic, index: int, leading: set[BrokerId], *, lanes: bool
    ) -> Sequence[BrokerId]:
        """Return the live brokers that may be reported to clients as the leader."""
        view = self._replicas.cluster.view(topic, index)
        if view is None or view.original is None:
            return ()
        if lanes:
            return [member for member in view.isr if member in leading]
        return (view.original,) if view.original in leading else ()

    def _is_ready(
        self, topic: KafkaTopic, index: int, leaders: Sequence[BrokerId], *, here: bool
    ) -> bool:
        """Whether a partition has a leader. With `here`, a local leader must accept writes."""
        if not here or self._replicas.me not in leaders:
            return bool(leaders)
        partition = self._broker.partition(topic.name, index)
        return (
            partition is not None
            and partition.replica is not None
            and partition.replica.takes_produce
        )

    def _is_led(self, topic: KafkaTopic, index: int, *, here: bool) -> bool:
        lanes = has_lanes(self._broker.topics, topic)
        leaders = self._leaders(topic, index, live_brokers(self._replicas.cluster), lanes=lanes)
        return self._is_ready(topic, index, leaders, here=here or not lanes)

    def _await_leaders(self, waiting: _Waiting, missing: set[_Key], now: Instant) -> None:
        if not missing:
            self._resume(waiting, now)
            return
        waiting.missing = missing
        for key in missing:
            self._waiting.setdefault(key, []).append(waiting)

    @property
    def holds_any(self) -> bool:
        """Whether any request is waiting."""
        return self._count > 0

    @property
    def misses_any(self) -> bool:
        """Whether any partition is tracked as leaderless, so that `look` has work to do."""
        return bool(self._leaderless_since)

    def look(self, topic_id: bytes, index: int, now: Instant) -> None:
        """Check a partition whose leader may have changed, and resume its requests."""
        self._update_count += 1
        for here in (False, True):
            self._check_partition((topic_id, index, here), now)

    def _check_partition(self, key: _Key, now: Instant) -> None:
        topic_id, index, here = key
        since = self._leaderless_since.get(key)
        if since is None:
            return
        topic = self._broker.topics.by_id(topic_id)
        is_led = topic is None or self._is_led(topic, index, here=here)
        if is_led:
            del self._leaderless_since[key]
        elif now < since + HOLD_NS:
            return
        for waiting in self._waiting.pop(key, ()):
            waiting.missing.discard(key)
            if not waiting.missing:
                self._resume(waiting, now)

    # -- time -------------------------------------------------------------------------------

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        return self._poll_at

    def wake(self, now: Instant) -> None:
        """Poll the leaderless partitions, and resume the requests that have timed out."""
        if self._poll_at is None or now < self._poll_at:
            return
        for key in list(self._leaderless_since):
            self._check_partition(key, now)
        for waiting in [*self._awaiting_refresh, *self._awaiting_next_refresh]:
            if now >= waiting.until:
                self._resume(waiting, now)
        for waiting in [each for each in self._awaiting_probes if now >= each.until]:
            del self._awaiting_probes[waiting]
            self._probes_finished(waiting, now)
        self._poll_at = None
        if self._count or self._leaderless_since:
            self._poll_at = Instant(now + (_POLL_NS if self._count else HOLD_NS))
