"""A seeded model of any ingest: each record is one row, one dead letter, or in one reported gap.

Faults strike before or after a random call to the brokers or the lake. Locks exclude no writer.
"""

import os
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from random import Random
from unittest.mock import patch

from confluent_kafka import KafkaError, KafkaException

from lake_harness.plant import Polls, expired_leases
from lake_harness.recorders import totals
from orderwire.pipeline import DataLossError, Lake, optimize, vacuum
from orderwire.pipeline.account.lakes import find_gaps
from orderwire.pipeline.errors import WriterConflictError
from orderwire.pipeline.source.kafka_client import KafkaClient

CALLS = {
    (KafkaClient, "bounds"): 2,
    (KafkaClient, "topic_ids"): 4,
    (Lake, "recorded"): 30,
    (Lake, "batch_folder"): 10,
    (Lake, "_commit"): 5,
    (os, "link"): 8,
}
"""Where faults strike, and about how many opportunities each call gives in one batch."""
STORE_IS_AWAY = "AWS Error NETWORK_CONNECTION during PutObject operation: curlCode: 7"


class Killed(BaseException):
    pass


class Model:
    def __init__(self, plant, seed):
        self.plant, self.rng = plant, Random(seed)
        self.steps, self.skipped, self.expired = [], [], set()

    def run(self, count=2, steps=("takeover", "takeover", "kill", "outage", "retention")):
        with expired_leases():
            self.plant.add_topic()
            if self.rng.random() < 0.7:
                self.write()
            self.plant.ingest()
            for step in self.rng.choices(steps, k=count):
                self.steps.append(step)
                self.write()
                getattr(self, step)()
                self.maintain()
            self.check()

    def write(self):
        """Log some records, perhaps to a new topic or partition. Return the last one's."""
        plant, rng = self.plant, self.rng
        for _ in range(2):
            where, choice = rng.choice(list(plant.logs)), rng.random()
            if choice < 0.2:
                where = plant.add_topic()
            elif choice < 0.3:
                where = plant.add_partition(where[0])
            plant.write(where, rng.randint(1, 3), undecodable=rng.random() < 0.2)
        return where

    def ingest(self, stop=None):
        self.plant.ingest(stop, rows_max=self.rng.choice([None, None, 3]))

    @contextmanager
    def fault(self, strike):
        """Call `strike` once, at a random point, with the first argument of the call there."""
        owner, name = self.rng.choice(list(CALLS))
        left, original = self.rng.randrange(CALLS[owner, name]), getattr(owner, name)
        self.steps.append(f"({name} {left})")

        def point(subject):
            nonlocal left
            left -= 1
            if left == -1:
                strike(subject)

        def observed(subject, *arguments, **options):
            point(subject)
            result = original(subject, *arguments, **options)
            point(subject)
            return result

        with patch.object(owner, name, observed):
            yield

    def kill(self):
        def die(_):
            raise Killed

        with self.fault(die), suppress(Killed):
            self.ingest()

    def takeover(self):
        """An ingest stalls, another one runs, and the first resumes."""

        def stall(_):
            if self.rng.random() < 0.5:
                self.write()
            self.rng.choice([self.ingest, self.ingest, self.kill])()
            self.maintain()
            self.write()

        with self.fault(stall), suppress(WriterConflictError):
            self.ingest()

    def outage(self):
        """A following ingest catches up by itself, even if the request that failed took effect."""

        def fail(subject):
            if isinstance(subject, KafkaClient):
                error = KafkaException(KafkaError(KafkaError._TRANSPORT))
                raise subject._unreachable("metadata", error)
            raise OSError(STORE_IS_AWAY)

        def polls():
            faults.close()
            self.write()
            yield

        with ExitStack() as faults:
            faults.enter_context(self.fault(fail))
            self.ingest(Polls(polls()))
        self.compare()

    def retention(self):
        where = self.write()
        log = self.plant.logs[where]
        offset = self.rng.randint(max(1, len(log) - 4), len(log))
        self.plant.expire(where, offset)
        self.expired.update(log[:offset])
        self.check()

    def maintain(self):
        if self.rng.random() < 0.15:
            for lake in (Lake(self.plant.root), Lake(self.plant.root / "_fleet")):
                for table in lake.tables():
                    optimize(lake, table)
                    vacuum(lake, table, 0)

    def check(self):
        try:
            self.plant.ingest()
        except DataLossError:
            gaps = self.plant.ingest(skip_gaps=True).skipped
            assert gaps
            for gap in gaps:
                self.skipped += self.plant.logs[gap.topic, gap.partition][gap.start : gap.end]
        self.compare()

    def compare(self):
        found, written = (
            Counter(self.plant.stored() + self.skipped),
            Counter(range(self.plant.count)),
        )
        lost, repeated = sorted(written - found), sorted(found - written)
        assert found == written, f"lost {lost}, repeated {repeated} after {' '.join(self.steps)}"
        assert self.expired.issuperset(self.skipped)
        if self.plant.kind != "trace":
            self.compare_account()

    def compare_account(self):
        lake = Lake(self.plant.root)
        letters = sum(lake.rows(name) for name in lake.tables() if name.endswith("_dead_letters"))
        report, lost = find_gaps(lake), len(self.skipped)
        assert totals(report) == (self.plant.count - letters - lost, letters, lost, 0), self.steps
        assert {gap.reason for gap in report.gaps if gap.state != "dead_letter"} <= {"expired"}
        assert not report.warnings
