"""Clients of compacted topics and transactions, which record a history for I11–I14.

Each client records a request before it sends it, and a response after it arrives. The audit draws
these conclusions from that order and from the replicas' files:

- A transaction's record or offset is read before its commit was requested: I11 is violated.
- A commit is confirmed, or any record or offset of the transaction is read: The transaction is
  committed.
- A reader passes a committed record, or a replica lacks it: I12 or I13 is violated, unless it is a
  tombstone or a newer committed record of its key had been sent.
- A replica's newest record of a key is a value, and a later tombstone is missing: I14 is violated.
"""

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import chain, count
from queue import Empty, SimpleQueue
from random import Random
from typing import Any, TypeVar

import msgspec
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition

from orderwire.audit.replicated.visibility import record_name
from orderwire.base import stream
from orderwire.trace.replication_events import (
    NO_OFFSET,
    OffsetFetched,
    OffsetStaged,
    Produced,
    Read,
    TransactionStep,
    VisibilityEvent,
)
from orderwire_lab.chaos.clients import CONSUMER_SETTINGS, PRODUCER_SETTINGS
from orderwire_lab.chaos.rounds import weighted

COMPACTED = "chaos-compacted"
TRANSACTIONAL = "chaos-transactional"
PARTITIONS = 2
CONFIGS: Mapping[str, Mapping[str, str]] = {
    COMPACTED: {
        "cleanup.policy": "compact",
        "segment.bytes": "16384",
        "segment.ms": "1000",
        "min.cleanable.dirty.ratio": "0.01",
        "delete.retention.ms": "2000",
    },
    TRANSACTIONAL: {},
}
ENDINGS = {"committed": 75, "aborted": 20, "fenced": 4, "abandoned": 1}
"""How a transaction is meant to end, with its weight."""
FINISH_SECONDS_MAX = 90.0
_TRANSACTION_TIMEOUT_MS = 8_000
_CALL_S = 10.0
_PAUSE_S = 0.25
_REWIND_S = 20.0
_HOT_KEYS = 6
_T = TypeVar("_T")


class Keys:
    """Chooses keys that are overwritten, keys that are written once, and keys deleted for good."""

    def __init__(self, owner: str, rng: Random) -> None:
        self._fresh = (f"{owner}.{number}" for number in count())
        self._rng = rng
        self._doomed: list[tuple[int, str]] = []

    def choose(self) -> tuple[int, str, bool]:
        """Return a partition, a key and whether to delete it."""
        partition, choice = self._rng.randrange(PARTITIONS), self._rng.random()
        if choice < 0.6:
            return partition, f"hot{self._rng.randrange(_HOT_KEYS)}", choice < 0.1
        if choice < 0.7:
            return partition, next(self._fresh), False
        if choice < 0.85 or not self._doomed:
            self._doomed.append((partition, next(self._fresh)))
            return *self._doomed[-1], False
        return *self._doomed.pop(0), True


class Workloads:
    """The client threads and their shared history."""

    def __init__(self, bootstrap: str, topics: Sequence[str], seed: int) -> None:
        self.topics = topics
        self.history: list[VisibilityEvent] = []
        self.errors: list[str] = []
        self.endings: Counter[str] = Counter()
        self._config = {"bootstrap.servers": bootstrap}
        self._lock = threading.Lock()
        self._names = count()
        self._stopping = threading.Event()
        self._deadline = float("inf")
        jobs: dict[str, Callable[[str, Random], None]] = {"reader": self._tail} if topics else {}
        if COMPACTED in topics:
            jobs["keyed"] = self._produce_keyed
        if TRANSACTIONAL in topics:
            jobs["txn0"] = partial(self._transact, first=("committed", "aborted", "fenced"))
            jobs["txn1"] = partial(self._transact, first=("committed", "abandoned"))
        self._threads = [
            threading.Thread(
                target=self._run, args=(job, name, stream(seed, f"chaos/{name}")), daemon=True
            )
            for name, job in jobs.items()
        ]

    def start(self) -> None:
        """Start the clients."""
        for thread in self._threads:
            thread.start()

    def finish(self) -> None:
        """Stop the clients, then read every partition from its start."""
        self._deadline = time.monotonic() + FINISH_SECONDS_MAX
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        self._deadline = time.monotonic() + FINISH_SECONDS_MAX
        if self.topics:
            self._run(self._read_all, "the final reader")

    def _run(self, job: Callable[..., None], name: str, *arguments: object) -> None:
        try:
            job(name, *arguments)
        except Exception as error:  # The run must not pass with a client missing.
            self.errors.append(f"{name} failed: {error!r}")

    def _record(self, event: VisibilityEvent) -> int:
        with self._lock:
            self.history.append(event)
            return len(self.history) - 1

    def _pause(self, rng: Random) -> bool:
        """Wait between two bursts; False when it is time to stop."""
        return not self._stopping.wait(_PAUSE_S * rng.uniform(0.2, 1.8))

    def _retry(self, call: Callable[[], _T]) -> _T:
        """Repeat through any outage, until the deadline that `finish` sets."""
        while True:
            try:
                return call()
            except KafkaException:
                if time.monotonic() > self._deadline:
                    raise
                time.sleep(0.1)

    def _producer(self, name: str, settings: Mapping[str, Any]) -> Producer:
        muted = logging.Logger(name, logging.CRITICAL + 1)  # librdkafka logs fencing at any level.
        own = {**self._config, "client.id": name, **settings}
        return Producer(PRODUCER_SETTINGS | own, logger=muted)

    def _consumer(self, name: str, isolation: str = "read_committed") -> closing[Consumer]:
        own = {"group.id": name, "isolation.level": isolation, "enable.partition.eof": True}
        return closing(Consumer(CONSUMER_SETTINGS | self._config | own))

    def _send(
        self, producer: Producer, records: list[tuple[str, int, str, bool]], transaction: str = ""
    ) -> bool:
        """Send (topic, partition, key, tombstone) records; True if all were acknowledged.

        After one failure librdkafka may duplicate the others, so their offsets are not recorded.
        """
        acknowledged: dict[int, Produced] = {}
        for topic, partition, key, tombstone in records:
            number = str(next(self._names)).encode()
            value = None if tombstone else number
            name = record_name(key.encode(), value, [number])
            event = Produced(f"{topic}-{partition}", name, key, tombstone, transaction)
            index = self._record(event)

            def done(error: object, message: Any, at: int = index, sent: Produced = event) -> None:
                if error is None:
                    offset = NO_OFFSET if message.offset() is None else message.offset()
                    acknowledged[at] = msgspec.structs.replace(sent, offset=offset)

            producer.produce(
                topic, value, key or None, partition, on_delivery=done, headers={"number": number}
            )
        producer.flush(3 * _CALL_S)
        if len(acknowledged) < len(records):
            return False
        for index, event in acknowledged.items():
            self.history[index] = event
        return True

    def _produce_keyed(self, name: str, rng: Random) -> None:
        keys = Keys(name, rng)
        while not self._stopping.is_set():
            settings = {"enable.idempotence": True, "request.timeout.ms": 3_000}
            codec = rng.choice(("none", "lz4", "zstd"))
            producer = self._producer(name, settings | {"compression.type": codec})
            with suppress(KafkaException):
                for _ in range(100):
                    burst = [(COMPACTED, *keys.choose()) for _ in range(rng.randint(1, 5))]
                    if not (self._send(producer, burst) and self._pause(rng)):
                        break

    # -- transactions -----------------------------------------------------------------------

    def _initialised(self, name: str) -> Producer:
        """Return a producer that has fenced its predecessors and ended their transaction."""

        def attempt() -> Producer:
            settings = {"transactional.id": name, "transaction.timeout.ms": _TRANSACTION_TIMEOUT_MS}
            producer = self._producer(name, settings)
            producer.init_transactions(_CALL_S)
            return producer

        return self._retry(attempt)

    def _transact(self, name: str, rng: Random, first: Sequence[str]) -> None:
        keys = Keys(name, rng)
        later = iter(lambda: weighted(rng, ENDINGS), None)
        producer = self._initialised(name)
        with self._consumer(name) as consumer:
            for number, ending in enumerate(chain(first, later), 1):
                transaction = f"{name}/{number}"
                records = [(TRANSACTIONAL, each, "", False) for each in range(PARTITIONS)]
                if COMPACTED in self.topics:
                    records += [(COMPACTED, *keys.choose()) for _ in range(rng.randint(0, 3))]
                try:
                    producer.begin_transaction()
                    if self._send(producer, records, transaction):
                        offsets = [TopicPartition(TRANSACTIONAL, 0, number)]
                        group = consumer.consumer_group_metadata()
                        _bounded(partial(producer.send_offsets_to_transaction, offsets, group))
                        self._record(OffsetStaged(transaction, name, number))
                    else:
                        ending = "aborted"
                    producer = self._end(name, producer, transaction, ending)
                except KafkaException:
                    ending = "failed"
                    producer = self._initialised(name)
                # An abandoned transaction blocks this until the coordinator times it out.
                self._record(OffsetFetched(name, self._retry(partial(_stable_offset, consumer))))
                if ending == "abandoned":
                    producer = self._initialised(name)
                with self._lock:
                    self.endings[ending] += 1
                if not self._pause(rng):
                    return

    def _end(self, name: str, producer: Producer, transaction: str, ending: str) -> Producer:
        """End a transaction as planned, and return the producer for the next one."""
        if ending == "committed":
            self._record(TransactionStep(transaction, "committing"))
            producer.commit_transaction(_CALL_S)
            self._record(TransactionStep(transaction, "committed"))
            return producer
        self._record(TransactionStep(transaction, "aborted"))
        if ending == "aborted":
            producer.abort_transaction(_CALL_S)
        if ending != "fenced":
            return producer
        successor = self._initialised(name)
        with suppress(KafkaException):
            if next(self._names) % 2:
                self._send(producer, [(TRANSACTIONAL, 0, "", False)], transaction)
            producer.commit_transaction(_CALL_S)
            self.errors.append(f"a fenced producer committed transaction {transaction}")
        return successor

    # -- consumers --------------------------------------------------------------------------

    def _partitions(self) -> list[TopicPartition]:
        return [TopicPartition(topic, at, 0) for topic in self.topics for at in range(PARTITIONS)]

    def _poll(self, name: str, consumer: Consumer) -> dict[str, tuple[int, list[tuple[int, str]]]]:
        """Return the new position and the records of each partition that made progress."""
        found: dict[str, tuple[int, list[tuple[int, str]]]] = {}
        messages: list[Any] = consumer.consume(500, 0.2)
        for message in messages:
            error, offset = message.error(), message.offset()
            if error is not None and error.code() != KafkaError._PARTITION_EOF:
                if f"{name}: {error}" not in self.errors:
                    self.errors.append(f"{name}: {error}")
                continue
            partition = f"{message.topic()}-{message.partition()}"
            _, records = found.get(partition, (0, []))
            if error is None:
                headers = [value for _, value in message.headers() or ()]
                records.append((offset, record_name(message.key(), message.value(), headers)))
            found[partition] = offset + (error is None), records
        return found

    def _tail(self, name: str, rng: Random) -> None:
        """Follow every partition, and reread the compacted ones from time to time."""
        positions: dict[str, int] = {}
        while not self._stopping.is_set():
            positions = {at: end for at, end in positions.items() if not at.startswith(COMPACTED)}
            assigned = self._partitions()
            for each in assigned:
                each.offset = positions.get(f"{each.topic}-{each.partition}", 0)
            rewind = time.monotonic() + _REWIND_S * rng.uniform(0.5, 1.5)
            with self._consumer(name) as consumer:
                consumer.assign(assigned)
                while time.monotonic() < rewind and not self._stopping.is_set():
                    for partition, (end, records) in self._poll(name, consumer).items():
                        start, positions[partition] = positions.get(partition, 0), end
                        self._record(Read(name, partition, start, end, tuple(records)))

    def _read_all(self, name: str) -> None:
        """A reader that reaches the high watermark has seen every transaction end."""
        with self._consumer("bounds", "read_uncommitted") as consumer:
            ends = {
                f"{each.topic}-{each.partition}": self._retry(
                    partial(consumer.get_watermark_offsets, each, _CALL_S)
                )[1]
                for each in self._partitions()
            }
        read: dict[str, list[tuple[int, str]]] = {partition: [] for partition in ends}
        with self._consumer("final") as consumer:
            consumer.assign(self._partitions())
            while ends and time.monotonic() < self._deadline:
                for partition, (end, records) in self._poll(name, consumer).items():
                    read[partition] += records
                    if end >= ends.get(partition, end + 1):
                        del ends[partition]
                        self._record(Read(name, partition, 0, end, tuple(read[partition]), True))
        if ends:
            self.errors.append(f"{name} did not reach the high watermarks {ends}")


def _bounded(call: Callable[[float], object]) -> None:
    """Enforce a call's timeout. librdkafka can miss it while it waits for a group coordinator."""
    outcomes: SimpleQueue[Exception | None] = SimpleQueue()

    def run() -> None:
        try:
            call(_CALL_S)
            outcomes.put(None)
        except Exception as error:
            outcomes.put(error)

    threading.Thread(target=run, daemon=True).start()
    try:
        error = outcomes.get(timeout=2 * _CALL_S)
    except Empty:
        error = KafkaException(KafkaError(KafkaError._TIMED_OUT))
    if error is not None:
        raise error


def _stable_offset(consumer: Consumer) -> int:
    (found,) = consumer.committed([TopicPartition(TRANSACTIONAL, 0)], _CALL_S)
    if found.error is not None:
        raise KafkaException(found.error)
    return max(found.offset, NO_OFFSET)
