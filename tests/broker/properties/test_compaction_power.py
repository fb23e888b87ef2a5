"""Compaction interleaved with appends, truncation, deletion, copying and disk faults."""

from collections import Counter
from contextlib import suppress
from random import Random

import pytest
from broker_harness.compacted import compact, keyed, table, visible
from broker_harness.logs import NOW_MS

from orderwire.broker.compaction.job import Compaction
from orderwire.broker.log import LogAppended, LogConfig, MemoryStorage, PartitionLog, StorageError
from orderwire.broker.log.storage import LogDamaged, LogOutdated
from orderwire.broker.wire.batch import TRANSACTIONAL
from orderwire.broker.wire.compression import Compression
from orderwire.broker.wire.marker import Marker, build_marker
from orderwire_lab.sim.faulty_storage import FaultyStorage, PowerFailure

IDEMPOTENT = 1
TRANSACTIONAL_IDS = (2, 3)


class Run:
    """A log on a faulty disk, a replica that copies it, and everything that was appended."""

    def __init__(self, seed):
        self.random = random = Random(seed)
        self.config = LogConfig(
            cleanup_policy="compact",
            retention_ms=-1,
            segment_bytes=random.choice([200, 500, 1_500]),
            index_interval_bytes=random.choice([1, 200]),
            recovery_bytes=random.choice([100, 10_000]),
            delete_retention_ms=random.choice([0, 300, 2_000]),
            min_cleanable_dirty_ratio=random.choice([0, 0.3]),
            delete_delay_ms=0,
        )
        self.now = NOW_MS
        self.storage = FaultyStorage()
        self.log = PartitionLog.open(self.storage, self.config, self.now)
        self.replica = PartitionLog.open(MemoryStorage(), self.config, self.now)
        self.history = []
        """Base offset, producer id, and the batch's records or the marker's outcome."""
        self.epoch = self.committed = 0
        self.job = self.work = self.sync_job = None
        self.seen = Counter()

    def write(self, batch, producer_id, content):
        self.history.append((self.log.end_offset, producer_id, content))
        self.log.producers.transactions.verdict = (producer_id, 0)
        done = self.log.append(batch, self.epoch, self.now, internal=isinstance(content, bool))
        assert done == LogAppended(self.history[-1][0], self.log.end_offset - 1)

    def append(self):
        random = self.random
        producer = random.choice([-1, IDEMPOTENT, *TRANSACTIONAL_IDS])
        if producer in self.log.producers.transactions.open and random.random() < 0.7:
            commit = random.random() < 0.6
            self.write(build_marker(Marker(producer, 0, commit, 0), self.now), producer, commit)
            return
        pairs = [
            f"k{random.randrange(12)}" + (f"={self.now}" if random.random() < 0.7 else "")
            for _ in range(random.randint(1, 4))
        ]
        batch = keyed(
            *pairs,
            at_ms=self.now,
            producer=(producer, 0, self.sequence(producer)) if producer > 0 else (-1, -1, -1),
            compression=random.choice(list(Compression)),
            attributes=TRANSACTIONAL if producer in TRANSACTIONAL_IDS else 0,
        )
        self.write(batch, producer, pairs)

    def sequence(self, producer):
        return sum(len(c) for _, p, c in self.history if p == producer and isinstance(c, list))

    def sync(self):
        """Run a sync in two halves, so that its checkpoint may be stale when it is written."""
        job, self.sync_job = self.sync_job, None
        if job is None:
            self.sync_job = self.log.begin_sync()
        else:
            job.run()
            self.log.end_sync(job)
            self.committed = self.log.synced_offset

    def clean(self):
        if self.job is None:
            job = Compaction(
                self.log, self.committed, self.now, keys_max=self.random.randint(2, 20)
            )
            self.job = job if job.is_due else None
        elif self.work is not None:
            work, self.work = self.work, None
            try:
                work()
            except LogDamaged:
                assert not self.job.is_valid
        else:
            self.work = self.job.step(self.now)
            if self.work is None:
                self.seen["passes"] += self.job.passes
                self.job.close()
                self.job = None

    def clean_on_a_full_disk(self):
        if self.work is not None:
            self.storage.disk.room_bytes = self.random.randrange(40)
            try:
                self.clean()
            except StorageError:
                self.storage.disk.room_bytes = None
                self.seen["full"] += 1
                self.job.close()
                self.job = None
            self.storage.disk.room_bytes = None

    def truncate(self):
        bases = [base for base, _, _ in self.history if base >= self.committed]
        if bases:
            self.log.truncate(self.random.choice(bases), self.now)
            self.forget_lost()
        self.epoch += 1

    def delete(self):
        before = min(self.log.start_offset + self.random.randrange(15), self.committed)
        self.log.delete_records(before, self.now)

    def copy(self):
        log, replica = self.log, self.replica
        if replica.end_offset <= log.start_offset:
            replica.reset(log.first_base, self.now)
        data = log.copy(max(replica.end_offset, log.start_offset), 400, self.committed)
        if not data:
            return
        try:
            replica.accept_copy(replica.end_offset, *log.compaction.marks)
        except LogOutdated:
            self.seen["outdated"] += 1
            replica.reset(0, self.now)
            return
        assert isinstance(replica.append_placed(data, self.now), LogAppended)
        if self.random.random() < 0.2:
            replica.sync()
            compact(replica, replica.end_offset, self.now)

    def schedule_crash(self):
        self.storage.disk.crash_at_step = self.storage.disk.steps + self.random.randrange(25)

    def restart(self):
        self.log.close()
        self.reopen()

    def reopen(self):
        self.job = self.work = self.sync_job = None
        self.log = PartitionLog.open(self.storage, self.config, self.now)
        assert self.log.end_offset >= self.committed
        self.forget_lost()
        self.committed = self.log.end_offset
        self.check(self.log)

    def crash(self):
        self.seen["crashes in a swap"] += self.log.compaction.state.swap is not None
        while True:
            self.storage = self.storage.after_crash(self.random)
            if self.random.random() < 0.3:
                self.schedule_crash()
            with suppress(PowerFailure):
                return self.reopen()

    def forget_lost(self):
        self.history = [each for each in self.history if each[0] < self.log.end_offset]

    def expected(self):
        """Return the records that a consumer would see without compaction."""
        records, undecided = {}, {}
        for base, producer, content in self.history:
            if isinstance(content, bool):
                ended = undecided.pop(producer, {})
                records |= ended if content else {}
            else:
                into = undecided.setdefault(producer, {}) if producer > IDEMPOTENT else records
                into.update(enumerate(content, base))
        stable = min((min(each) for each in undecided.values()), default=self.log.end_offset)
        return {at: pair for at, pair in records.items() if self.log.start_offset <= at < stable}

    def check(self, log):
        log.check(1 << 30)
        found, expected = visible(log, self.random.choice([1, 10_000])), self.expected()
        assert found.items() <= expected.items()
        assert table(found) == table(expected)
        self.seen["removed"] += len(expected) - len(found)
        last = [each for each in self.history if each[1] == IDEMPOTENT][-1:]
        for base, _, pairs in last:
            if base >= log.start_offset:
                end = self.sequence(IDEMPOTENT)
                retry = log.producers.check(IDEMPOTENT, 0, end - len(pairs), end - 1)
                assert retry == LogAppended(base, base + len(pairs) - 1, duplicate=True)

    def run(self, steps):
        weights = {
            self.append: 25,
            self.sync: 12,
            self.clean: 150,
            self.clean_on_a_full_disk: 1,
            self.copy: self.random.choice([0.5, 5]),
            self.truncate: 0.7,
            self.delete: self.random.choice([0, 0.7]),
            self.schedule_crash: 0.8,
            self.restart: 0.3,
        }
        for action in self.random.choices(list(weights), list(weights.values()), k=steps):
            self.now += self.random.randrange(5)
            try:
                action()
            except PowerFailure:
                self.crash()
        self.storage.disk.crash_at_step = None
        self.check(self.log)
        self.restart()
        for _ in range(1_000):
            if self.replica.end_offset < self.committed:
                self.copy()
        assert self.replica.end_offset == self.committed
        self.replica.delete_records(self.log.start_offset, self.now)
        self.check(self.replica)
        self.seen["purged"] += self.log.compaction.state.purged > 0


@pytest.mark.parametrize(
    "seeds",
    [
        range(12),
        *(range(at, at + 12) for at in range(12, 120, 12)),
    ],
    ids=str,
)
def test_every_key_keeps_its_last_committed_value(seeds):
    seen = Counter()
    for seed in seeds:
        run = Run(seed)
        try:
            run.run(1_500)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
        seen += run.seen
    assert seen.keys() == {"passes", "removed", "purged", "full", "outdated", "crashes in a swap"}
