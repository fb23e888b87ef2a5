"""A seeded model of any ingest: each record is one row, one dead letter, or in one reported gap.

Faults strike before or after a random call to the brokers or the lake. Locks exclude no writer.
`FleetModel` adds what concerns tables that share their jobs and their commit records.
`PlatformModel` adds another program that changes the tables while an ingest follows its topics.
"""

import os
import re
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from decimal import Decimal
from functools import partial
from random import Random
from unittest.mock import patch

import pyarrow as pa
from confluent_kafka import KafkaError, KafkaException

from lake_harness.plant import Polls, expired_leases
from lake_harness.recorders import totals
from orderwire.pipeline import DataLossError, Lake, Recovery, optimize, vacuum
from orderwire.pipeline.account.lakes import find_gaps
from orderwire.pipeline.errors import LakeError, WriterConflictError
from orderwire.pipeline.ingestion.fleet.table import FleetTable
from orderwire.pipeline.ingestion.typed.task import DecodeTask
from orderwire.pipeline.journal.records import SharedRecords, batch_in
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.storage import checkpoints, commits, delta_log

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
    calls = CALLS

    def __init__(self, plant, seed):
        self.plant, self.rng = plant, Random(seed)
        self.steps, self.skipped, self.expired = [], [], set()
        self.strikes = 0
        """How many faults have reached their random point."""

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
        owner, name = self.rng.choice(list(self.calls))
        left, original = self.rng.randrange(self.calls[owner, name]), getattr(owner, name)
        self.steps.append(f"({name} {left})")

        def point(subject):
            nonlocal left
            left -= 1
            if left == -1:
                self.strikes += 1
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


class FleetModel(Model):
    """Types also widen, dead letters are retried, and the tables' Delta logs expire."""

    calls = CALLS | {
        (DecodeTask, "__call__"): 4,
        (SharedRecords, "batches"): 6,
        (SharedRecords, "create"): 2,
        (SharedRecords, "remove_superseded"): 2,
        (FleetTable, "append"): 4,
    }

    def run(self, count=3):
        self.plant.fields["level"] = 1
        self.plant.write(self.plant.add_topic())
        super().run(count)
        self.check_files()

    def write(self):
        if self.rng.random() < 0.2:
            self.plant.fields["level"] = 1.5
        return super().write()

    def ingest(self, stop=None):
        rows_max, retry = self.rng.choice([None, None, 3]), self.rng.random() < 0.3
        self.plant.ingest(stop, rows_max=rows_max, retry_dead_letters=retry)

    def maintain(self):
        super().maintain()
        if self.rng.random() < 0.3:
            self.steps.append("(logs expire)")
            lake = Lake(self.plant.root)
            for table in lake.tables():
                expire_history(lake, table)

    def check_files(self):
        """After one more batch and a vacuum, the faults have left nothing in the tables."""
        for where in self.plant.logs:
            self.plant.write(where)
            self.plant.write(where, undecodable=True)
        self.check()
        lake = Lake(self.plant.root)
        for table in lake.tables():
            vacuum(lake, table, 0)
            stored = lake.path(table).glob("data/ingest/*/*")
            assert set(map(str, stored)) <= set(lake.files(table)), self.steps
            assert not (lake.path(table) / "_ingest").exists()
        assert len(SharedRecords(lake).batches()) == 1, self.steps
        assert not list(lake.root.glob("_fleet/staged/*")), self.steps


def expire_history(lake, table):
    """Leave a checkpoint, and one commit that is not the ingest's."""
    newest = lake.set_properties(table, lake.existing(table), {"owner.team": "lake"}).version()
    checkpoints.checkpoint(lake.path(table), newest)
    for version in range(newest):
        for suffix in ("json", "checkpoint.parquet"):
            delta_log.log_file(lake.path(table), version, suffix).unlink(missing_ok=True)


ACTIONS = ("optimize", "vacuum", "delete", "restore", "comment", "set_property", "add_column")
MOMENTS = ("between polls", "after decoding", "after the checks", "at a random call")
PROPERTIES = {
    "owner.team": "platform",
    "delta.checkpointInterval": "3",
    "delta.enableDeletionVectors": "true",
    "delta.logRetentionDuration": "interval 90 days",
    "delta.setTransactionRetentionDuration": "interval 0 seconds",
}
ADDED_TYPES = {
    "decimal(9,2)": (pa.decimal128(9, 2), 1.5, Decimal("1.50")),
    "float": (pa.float32(), 1.5, 1.5),
    "short": (pa.int16(), 7, 7),
    "double": (pa.float64(), 7, 7.0),
}
"""For each type that the platform chooses: its Arrow type, a value as sent, and as stored."""
ADVICE_MAX = 4


class PlatformModel(Model):
    """The ingest continues with the right rows, or stops before it commits with advice that works.

    Only a deletion may stop it. `platform` is from `platforms`.
    """

    def __init__(self, plant, seed, platform):
        super().__init__(plant, seed)
        self.platform, self.lake = platform, Lake(plant.root)
        self.key = "key" if plant.kind == "raw" else "_key"
        self.oldest = {}
        """Per table, the oldest version that no vacuum has made incomplete."""
        self.blocked = None
        """The table and the version of a change after which the ingest must not commit."""
        self.deleted, self.ever_deleted = set(), set()
        """The numbers that must be missing, and those that may be after a restore."""
        self.chosen, self.comments = {}, {}
        """The type and the comment per table and column."""

    def run(self, count=5, script=None):
        """Take random steps, or those of a list of actions, moments and further arguments."""
        rng = self.rng
        script = script or [(rng.choice(ACTIONS), rng.choice(MOMENTS)) for _ in range(count)]
        with expired_leases():
            self.plant.write(self.plant.add_topic(), 3)
            self.plant.ingest()
            for action, moment, *arguments in script:
                self.steps.append(f"{action} {moment};")
                self.follow(getattr(self, action)(*arguments), moment)
                if rng.random() < 0.2:
                    self.write()
                    self.kill()
            self.settle(self.plant.ingest)

    def follow(self, act, moment):
        """Let the platform act once on a table while the ingest follows."""
        pending = [act]

        def strike(table=None):
            if pending:
                pending.pop()(table or self.rng.choice(self.tables()))

        def polls():
            self.write()
            with self.interrupted(moment, strike):
                yield
            strike()
            self.write()
            yield
            if self.plant.kind == "fleet":  # it notices a change when the table next gets rows
                for where in self.plant.logs:
                    self.plant.write(where)
                yield

        with closing(polls()) as steps:
            self.settle(partial(self.ingest, Polls(steps)))

    def interrupted(self, moment, strike):
        if moment == "between polls":
            return nullcontext()
        if moment == "at a random call":
            return self.fault(lambda _: strike())
        owner, name = (Lake, "_commit") if moment == "after decoding" else (commits, "commit")
        original = getattr(owner, name)

        def observed(*arguments, **options):
            table = arguments[1] if owner is Lake else arguments[0].root.name
            if table in self.tables():
                strike(table)
            return original(*arguments, **options)

        return patch.object(owner, name, observed)

    def settle(self, attempt):
        """Run an ingest, and follow its advice until the lake can be compared with the topics."""
        for _ in range(ADVICE_MAX):
            try:
                attempt()
                assert not self.blocked, f"it continued after {' '.join(self.steps)}"
                return self.compare()
            except LakeError as error:
                attempt = self.take_advice(str(error))
        raise AssertionError(f"the advice did not work after {' '.join(self.steps)}")

    def take_advice(self, message):
        """Do what an error recommends, and return how to run the ingest then."""
        self.steps.append(f"[{message}]")
        accepting = partial(self.plant.ingest, recovery=Recovery(accept_deleted_rows=True))
        if statement := re.search("REORG TABLE .*", message):
            self.platform.run(statement[0])
            return accepting
        assert self.blocked, " ".join(self.steps)
        self.check_uncommitted()
        (table, version), self.blocked = self.blocked, None
        if "Restore the table to the version before" in message and self.prefers_restore():
            self.platform.restore(self.lake.path(table), version - 1)
            self.deleted -= self.numbers(table)
            self.ever_deleted -= self.numbers(table)
            return self.plant.ingest
        assert "pass --accept-deleted-rows" in message
        return accepting

    def prefers_restore(self):
        return self.rng.random() < 0.5

    def check_uncommitted(self):
        table, version = self.blocked
        later = [info for info in self.lake.history(table) if info["version"] > version]
        assert all(batch_in(info) is None for info in later), " ".join(self.steps)

    def tables(self):
        return [name for name in self.lake.tables() if not name.endswith("_dead_letters")]

    def numbers(self, table):
        return set(map(int, self.lake.read_arrow(table)[self.key].to_pylist()))

    def optimize(self):
        return lambda table: self.platform.optimize(self.lake.path(table))

    def vacuum(self):
        def act(table):
            self.oldest[table] = self.lake.version(table)
            self.platform.vacuum(self.lake.path(table))

        return act

    def delete(self):
        def act(table):
            if self.lake.rows(table):
                number = self.rng.choice(sorted(self.numbers(table)))
                self.platform.delete(self.lake.path(table), self.key, str(number).encode())
                self.blocked = table, self.lake.version(table)
                self.deleted.add(number)
                self.ever_deleted.add(number)

        return act

    def restore(self):
        def act(table):
            if not (versions := self.restorable(table)):
                return
            version = self.rng.choice(versions)
            self.steps.append(f"(to {version} of {self.lake.version(table)})")
            self.platform.restore(self.lake.path(table), version)
            self.deleted.clear()
            self.chosen.pop(table, None)
            self.comments.pop(table, None)

        return act

    def restorable(self, table):
        """Return recent versions that an ingest committed, since the last vacuum and restore."""
        versions = []
        for info in self.lake.history(table):
            if info["version"] < self.oldest.get(table, 0) or info["operation"] == "RESTORE":
                break
            if batch_in(info) is not None and info["version"] < self.lake.version(table):
                versions.append(info["version"])
        return versions[:4]

    def comment(self):
        def act(table):
            column, text = self.rng.choice(self.lake.schema(table).names), f"c{len(self.steps)}"
            self.platform.comment(self.lake.path(table), column, text)
            self.comments.setdefault(table, {})[column] = text

        return act

    def set_property(self, key=None):
        key = key or self.rng.choice(list(PROPERTIES))
        self.steps.append(f"({key})")
        return lambda table: self.platform.set_property(self.lake.path(table), key, PROPERTIES[key])

    def add_column(self, kind=None):
        """The devices already send the field, so a batch may have guessed another type."""
        column, kind = f"added{len(self.steps)}", kind or self.rng.choice(list(ADDED_TYPES))
        is_early = self.rng.random() < 0.5
        if is_early:
            self.plant.fields[column] = ADDED_TYPES[kind][1]

        def act(table):
            if column not in self.lake.existing(table).columns.names:
                self.platform.add_column(self.lake.path(table), column, kind)
                self.chosen.setdefault(table, {})[column] = kind, self.plant.count
            self.plant.fields[column] = ADDED_TYPES[kind][1]

        return act

    def compare(self):
        steps, found = " ".join(self.steps), Counter(self.plant.stored())
        missing = set(range(self.plant.count)) - found.keys()
        assert max(found.values(), default=1) == 1, f"repeated rows after {steps}"
        assert self.deleted <= missing, f"deleted rows are back after {steps}"
        assert missing <= self.ever_deleted, f"lost {missing - self.ever_deleted} after {steps}"
        for table in self.tables():
            self.compare_columns(table)
        if not self.ever_deleted:
            self.compare_account()
        elif self.plant.kind != "upsert":  # whose rows do not show which records are missing
            assert sum(totals(find_gaps(self.lake))[:2]) == len(found), steps

    def compare_columns(self, table):
        columns = self.lake.existing(table).columns
        for column, text in self.comments.get(table, {}).items():
            assert columns.field(column).metadata[b"comment"] == text.encode(), self.steps
        for column, (kind, first) in self.chosen.get(table, {}).items():
            arrow_type, _, value = ADDED_TYPES[kind]
            assert columns.field(column).type == arrow_type, self.steps
            if self.plant.kind != "raw":
                rows = self.lake.read_arrow(table).to_pylist()
                assert all(row[column] == value for row in rows if row["n"] >= first), self.steps
