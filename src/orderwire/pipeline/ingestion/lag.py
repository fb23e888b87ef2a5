"""Reports an ingest's position and state to the brokers, for the console and its metrics.

A thread sends the reports. It continues during a long batch, and its failures never reach the
ingest.
"""

import hashlib
import logging
import time
from collections.abc import Mapping
from contextlib import closing
from threading import Event, Thread
from typing import Self

from confluent_kafka import Consumer, KafkaError, KafkaException
from confluent_kafka import TopicPartition as ClientPartition

from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.ingestion.planner import Planner
from orderwire.pipeline.ingestion.selection import WantedTopics
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.journal.state import named
from orderwire.pipeline.log.offsets import Offsets, TopicPartition
from orderwire.records.ingest_groups import (
    GROUP_PREFIX,
    HEARTBEAT_S,
    IngestHeartbeat,
    IngestState,
)

_LOG = logging.getLogger(__name__)

LAST_REPORT_S = 3.0
"""How long an ingest that has ended waits for its last report."""
RENEWAL_S = 600.0
"""Interval at which unchanged offsets are sent again, because the brokers let them expire."""
_TOPICS_CHARACTERS_MAX = 100
_EVENTS_MAX = 1_000
_CLIENT = {
    "client.id": "orderwire-ingest",
    "enable.auto.commit": False,
    "group.protocol": "classic",
    "session.timeout.ms": 1_000,  # how long a commit waits for a coordinator
    "socket.timeout.ms": 5_000,
    "log_level": 0,
}


class LagReporter:
    """A context manager around one run of an ingest."""

    def __init__(self, source: TopicSource, poll_s: float | None, *, follows: bool) -> None:
        self._source = source
        self._poll_s = poll_s if follows else None
        self._follows = follows
        self._planners: dict[str, Planner] = {}
        self._senders: dict[str, _Sender] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        state: IngestState = "stopped" if self._follows or error else "finished"
        for sender in self._senders.values():
            sender.state = "failed" if isinstance(error, Exception) else state
            sender.ending.set()
        deadline = time.monotonic() + LAST_REPORT_S
        for sender in self._senders.values():
            sender.join(max(0, deadline - time.monotonic()))

    def watch(self, wanted: WantedTopics, planner: Planner) -> None:
        """Report on this planner, instead of that of an earlier attempt."""
        self._planners[_ingest_name(wanted, planner)] = planner

    def update(self, caught_up_at: float, outage: str) -> None:
        """Take the planners' positions for the next report. The arguments are as in `Progress`."""
        for name, planner in self._planners.items():
            surveyed = named(planner.surveyed.bounds)
            offsets = {p: planner.position(p).end for p in surveyed if p.topic in planner.states}
            if (sender := self._senders.get(name)) is not None:
                sender.offsets = offsets or sender.offsets
                sender.caught_up_at = caught_up_at
                sender.updated_at = time.monotonic()
                sender.state = "waiting" if outage else "running"
            elif offsets:
                group = GROUP_PREFIX + name
                sender = _Sender(self._source, group, offsets, caught_up_at, self._poll_s)
                sender.start()
                self._senders[name] = sender


def _ingest_name(wanted: WantedTopics, planner: Planner) -> str:
    """Name an ingest by its table. Several can write to a built-in one, from different topics."""
    journal = planner.journal
    name = str(journal.lake.root / journal.table)
    if not journal.is_typed:
        topics = ", ".join(sorted(filter(None, [*wanted.names, wanted.pattern])))
        if len(topics) > _TOPICS_CHARACTERS_MAX:
            digest = hashlib.sha256(topics.encode(errors="replace")).hexdigest()
            topics = f"{topics[:_TOPICS_CHARACTERS_MAX]}~{digest[:8]}"
        name += f" ({topics})"
    return name.encode(errors="replace").decode()


class _Sender(Thread):
    """Commits its public attributes to one group: at once, then periodically, and at the end."""

    def __init__(
        self,
        source: TopicSource,
        group: str,
        offsets: Offsets,
        caught_up_at: float,
        poll_s: float | None,
    ) -> None:
        super().__init__(name="orderwire-ingest-lag", daemon=True)
        self.offsets = offsets
        self.caught_up_at = caught_up_at
        self.updated_at = time.monotonic()
        self.state: IngestState = "running"
        self.ending = Event()
        self._source = source
        self._group_id = group
        self._poll_s = poll_s
        self._started_ms = int(time.time() * 1_000)
        self._number = 0
        self._sent: Mapping[TopicPartition, int] = {}
        self._renew_at = 0.0
        self._has_warned = False

    def run(self) -> None:
        try:
            settings = {**self._source.native_settings(), **_CLIENT, "group.id": self._group_id}
            consumer = Consumer(settings)
        except (KafkaException, OptionError, ValueError) as error:
            self._warn(str(error))
            return
        with closing(consumer):
            while not self.ending.is_set():
                self._send(consumer)
                self.ending.wait(HEARTBEAT_S)
            self._send(consumer)

    def _heartbeat(self) -> IngestHeartbeat:
        now = time.time()
        self._number += 1
        behind_ms = max(0, int((now - self.caught_up_at) * 1_000))
        idle_s = 0 if self._poll_s is None else time.monotonic() - self.updated_at
        return IngestHeartbeat(
            1,
            self._started_ms,
            self._number,
            int(now * 1_000),
            behind_ms,
            self.state,
            interval_ms=int((self._poll_s or 0) * 1_000),
            idle_ms=int(idle_s * 1_000),
        )

    def _send(self, consumer: Consumer) -> None:
        if time.monotonic() >= self._renew_at:
            self._sent, self._renew_at = {}, time.monotonic() + RENEWAL_S
        metadata, offsets = self._heartbeat().encode(), self.offsets
        changed = [where for where, offset in offsets.items() if self._sent.get(where) != offset]
        # An idle ingest needs only one partition to carry the heartbeat.
        partitions = [ClientPartition(*p, offsets[p], metadata) for p in changed or [min(offsets)]]
        try:
            results = consumer.commit(offsets=partitions, asynchronous=False)
            errors = [each.error for each in results if each.error]
        except KafkaException as failure:
            errors = [failure.args[0]]
        self._sent = {} if errors else offsets
        # A refusal to name the coordinator arrives as an event.
        errors += filter(None, (event.error() for event in consumer.consume(_EVENTS_MAX, 0)))
        if any(error.code() == KafkaError.GROUP_AUTHORIZATION_FAILED for error in errors):
            self._warn(f"grant its user Read on the groups with the prefix {GROUP_PREFIX!r}")
        elif errors:
            _LOG.debug("cannot report the lag: %s", errors[0])

    def _warn(self, reason: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            _LOG.warning("the ingest continues, but the console cannot show its lag: %s", reason)
