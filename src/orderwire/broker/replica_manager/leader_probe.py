"""Probes partition leaders for liveness before the broker reports them to a client.

A client requests metadata as soon as its connection to a leader breaks, and this broker may notice
the failure a moment later. A client that is sent to the dead leader retries only after its backoff,
which is 1 s in librdkafka. A leader is therefore reported only after it has responded to a new
probe, or that probe has timed out.
"""

from collections.abc import Callable

import msgspec

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.log import Refused
from orderwire.broker.metadata.cluster import Cluster, Question
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replication.view import BrokerId

HEAR_NS = 100 * NS_PER_MS
"""The timeout of a probe."""


class _Probe(msgspec.Struct):
    """A probe of one broker, which names any partition that the broker should lead."""

    topic: KafkaTopic
    index: int
    heard: list[Callable[[], None]]
    asked_at: Instant
    """When the last request joined this probe."""


class Hearing:
    """Liveness probes: at most one in flight per broker. Later requests share the next one."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._since: dict[BrokerId, Instant] = {}
        """The start time of each probe in flight."""
        self._next: dict[BrokerId, _Probe] = {}

    def is_silent(self, broker: BrokerId, now: Instant) -> bool:
        """Whether a broker's probe has timed out. No request waits for it until it responds."""
        since = self._since.get(broker)
        return since is not None and now >= since + HEAR_NS

    def ask(
        self,
        broker: BrokerId,
        topic: KafkaTopic,
        index: int,
        heard: Callable[[], None],
        now: Instant,
    ) -> None:
        """Call `heard` once a broker responds to a probe sent from now on, or is unreachable."""
        if broker not in self._since:
            self._send_probe(broker, _Probe(topic, index, [heard], now))
        elif broker in self._next:
            probe = self._next[broker]
            probe.heard.append(heard)
            probe.asked_at = now
        else:
            self._next[broker] = _Probe(topic, index, [heard], now)

    def _send_probe(self, broker: BrokerId, probe: _Probe) -> None:
        self._since[broker] = probe.asked_at

        def responded(result: int | Refused) -> None:  # any result ends the probe, even an error
            self._since.pop(broker, None)
            then = self._next.pop(broker, None)
            if then is not None:
                self._send_probe(broker, then)
            for heard in probe.heard:
                heard()

        self._cluster.ask(broker, Question.START, probe.topic, probe.index, 0, responded)
