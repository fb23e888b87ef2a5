"""Producers and consumers that record every request and response.

Each message has a unique name, made of its producer's name and a number. Producers without
idempotence do not retry, because a duplicate could not be identified. However, librdkafka resends a
message in flight to a broker that has left the cluster, as if it could not have been stored. Its
log reports such a resend, and the broker that each message went to. The broker matters because
without idempotence a session is one connection: nothing orders the messages sent to one broker
relative to those sent to the next.
"""

import contextlib
import logging
import re
import threading
import time
from random import Random
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition

from orderwire.demo.history import NOT_TOLD, Moved, ProducedMessage
from orderwire_lab.chaos.journal import LogListener

PADDING = 60
"""Bytes of padding after each message's name."""
CLIENT_SETTINGS: dict[str, Any] = {
    "log_level": 0,
    "reconnect.backoff.ms": 20,
    "reconnect.backoff.max.ms": 200,
    "topic.metadata.refresh.fast.interval.ms": 50,
    "topic.metadata.refresh.interval.ms": 5_000,
    "socket.timeout.ms": 5_000,
}
PRODUCER_SETTINGS = CLIENT_SETTINGS | {
    "linger.ms": 1,
    "retry.backoff.ms": 20,
    "retry.backoff.max.ms": 200,
}
CONSUMER_SETTINGS = CLIENT_SETTINGS | {
    "enable.auto.commit": False,
    "auto.offset.reset": "error",
    "fetch.wait.max.ms": 100,
    "fetch.error.backoff.ms": 50,
}
_SENT_AGAIN = "encountered error: Local: Broker handle destroyed"
_SENT_TO = re.compile(r"/(\d+): \S+ \[\d+\]: Produce MessageSet")
"""Patterns in librdkafka's log: a resend, and the broker that a message was sent to."""
_BURST_MAX = 4
_CONSUMED_MAX = 500


class _Client(threading.Thread):
    def __init__(self, name: str, bootstrap: str, topic: str) -> None:
        super().__init__(name=name, daemon=True)
        self._servers = bootstrap
        self._topic = topic
        self._stopping = threading.Event()

    def stop(self) -> None:
        """Ask the thread to stop."""
        self._stopping.set()


class Producing(_Client):
    """A producer thread. It runs until `stop`, then waits for its outstanding acknowledgements."""

    def __init__(
        self,
        name: str,
        bootstrap: str,
        topic: str,
        partitions: int,
        draw: Random,
        *,
        acks: int,
        idempotent: bool,
        pause_s: float,
    ) -> None:
        super().__init__(name, bootstrap, topic)
        self.sent: list[ProducedMessage] = []
        self._partitions = partitions
        self._draw = draw
        self._acks = acks
        self._idempotent = idempotent
        self._pause_s = pause_s
        self._incarnation = 0
        self._fresh: dict[int, int] = {}
        """By partition, how many times a new session has begun."""
        self._brokers: dict[int, str] = {}
        """By partition, the broker that the last message was sent to."""

    def run(self) -> None:
        """Produce. A client that raises an error is replaced."""
        producer = self._connect()
        while not self._stopping.is_set():
            try:
                self._send_some(producer)
            except (KafkaException, BufferError):
                self._settle(producer)
                producer = self._connect()
            self._stopping.wait(self._pause_s * self._draw.uniform(0.2, 1.8))
        self._settle(producer)

    def _connect(self) -> Producer:
        self._incarnation += 1
        settings: dict[str, Any] = {
            "bootstrap.servers": self._servers,
            "client.id": f"{self.name}-{self._incarnation}",
            "acks": self._acks,
            "message.timeout.ms": 120_000 if self._idempotent else 5_000,
            "request.timeout.ms": 3_000,
            **PRODUCER_SETTINGS,
        }
        if self._idempotent:
            settings["enable.idempotence"] = True
            return Producer(settings)
        settings |= {
            "message.send.max.retries": 0,
            "max.in.flight.requests.per.connection": 1,
            "log_level": 7,
            "debug": "msg",
        }
        log = logging.Logger(self.name)
        log.addHandler(LogListener(self._on_log_line))  # It is called while the client is polled.
        return Producer(settings, logger=log)

    def _on_log_line(self, line: str) -> None:
        """Handle a log line. It concerns the last message, because only one is in flight."""
        one = self.sent[-1]
        if _SENT_AGAIN in line:
            one.sent_again = True
        elif (found := _SENT_TO.search(line)) is not None:
            broker = found.group(1)
            if self._brokers.setdefault(one.partition, broker) != broker:
                self._brokers[one.partition] = broker
                self._begin_session(one.partition)
                one.session = self._session(one.partition)

    def _session(self, partition: int) -> str:
        return f"{self.name}.{self._incarnation}.{partition}.{self._fresh.get(partition, 0)}"

    def _begin_session(self, partition: int) -> None:
        self._fresh[partition] = self._fresh.get(partition, 0) + 1

    def _send_some(self, producer: Producer) -> None:
        partition = self._draw.randrange(self._partitions)
        for _ in range(self._draw.randint(1, _BURST_MAX)):
            one = ProducedMessage(
                f"{self.name}-{len(self.sent)}",
                partition,
                self._session(partition),
                self._acks,
                time.monotonic(),
            )
            self.sent.append(one)
            value = f"<{one.name}>".encode() + b"." * PADDING

            def on_delivery(
                error: KafkaError | None, message: Any, one: ProducedMessage = one
            ) -> None:
                one.answered_s = time.monotonic()
                if error is None:
                    offset = message.offset()
                    one.offset = NOT_TOLD if offset is None else offset
                else:
                    one.error = str(error.name())
                    # The failed message may still be stored, even after later ones.
                    self._begin_session(one.partition)

            producer.produce(self._topic, value, partition=partition, on_delivery=on_delivery)
            if not self._idempotent:
                producer.flush(10)
        producer.poll(0)

    def _settle(self, producer: Producer) -> None:
        producer.flush(30)
        with contextlib.suppress(KafkaException):
            producer.purge()
            producer.flush(1)


class Consuming(_Client):
    """One consumer that reads all partitions from their start, without a group."""

    def __init__(self, name: str, bootstrap: str, topic: str, partitions: int) -> None:
        super().__init__(name, bootstrap, topic)
        self.moved: list[Moved] = []
        self.errors: list[str] = []
        self.positions = dict.fromkeys(range(partitions), 0)

    def run(self) -> None:
        """Consume."""
        own = {"bootstrap.servers": self._servers, "client.id": self.name, "group.id": self.name}
        with contextlib.closing(Consumer(CONSUMER_SETTINGS | own)) as consumer:
            consumer.assign([TopicPartition(self._topic, each, 0) for each in self.positions])
            while not self._stopping.is_set():
                self._take(consumer.consume(_CONSUMED_MAX, 0.1))

    def _take(self, messages: list[Any]) -> None:
        taken: dict[int, list[tuple[int, str]]] = {}
        for message in messages:
            error = message.error()
            if error is not None:
                self.errors.append(str(error))
                continue
            name = message.value().partition(b">")[0][1:].decode()
            taken.setdefault(message.partition(), []).append((message.offset(), name))
        for partition, records in taken.items():
            position, end = self.positions[partition], records[-1][0] + 1
            self.positions[partition] = end
            self.moved.append(Moved(self.name, partition, position, end, tuple(records)))
