"""The time and the requests of a fleet's ingest with a given number of tables."""

import json
import time
import uuid
from typing import NamedTuple

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from polling import DEADLINE_S

from lake_harness.plant import Polls
from orderwire.pipeline import Lake, TopicSource, ingest_fleet


class Cost(NamedTuple):
    seconds: float
    requests: list[str]


class Tables:
    """Topics with a table each. The lake is reached through `proxy`, if it is in a store."""

    def __init__(self, spark, servers, root, proxy, count, rows=1):
        self._spark, self._servers, self.root, self._proxy = spark, servers, root, proxy
        self._rows = rows
        self._site = f"s{uuid.uuid4().hex[:8]}"
        self.names = [f"{self._site}.t{number:03}" for number in range(count)]
        settings = {"bootstrap.servers": servers, "log_level": 0}
        admin = AdminClient(settings)
        for created in admin.create_topics([NewTopic(n, 1, 1) for n in self.names]).values():
            created.result(DEADLINE_S)
        self._producer = Producer(settings)
        self._producer.list_topics(timeout=DEADLINE_S)
        self.written = 0

    def follow(self, batches):
        """Log records for the first few tables before each poll. Return the cost of each poll.

        It includes the maintenance after the batch. The first one includes the start.
        """
        costs = []

        def polls():
            nonlocal began
            for count in batches[1:]:
                costs.append(self._cost_since(began))
                self._write(count)
                began = self._begin()
                yield
            costs.append(self._cost_since(began))

        self._write(batches[0])
        began = self._begin()
        given = self._spark, TopicSource(bootstrap=self._servers), Lake(self.root)
        ingest_fleet(*given, topics=f"{self._site}/#", interval_s=1e-3, stop=Polls(polls()))
        return costs

    def cost_of(self, work):
        """Run a function of the lake."""
        began = self._begin()
        work(Lake(self.root))
        return self._cost_since(began)

    def _write(self, count):
        for topic in self.names[:count]:
            for _ in range(self._rows):
                self._producer.produce(topic, json.dumps({"n": self.written, "state": "on"}))
                self.written += 1
        assert self._producer.flush(DEADLINE_S) == 0

    def _begin(self):
        self._proxy.clear()
        return time.perf_counter()

    def _cost_since(self, began):
        return Cost(time.perf_counter() - began, self._proxy.requests())
