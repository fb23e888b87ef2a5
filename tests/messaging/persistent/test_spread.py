"""The merge of streams that are spread over partitions, without a broker."""

from copy import copy
from random import Random

from orderwire.records.entries import Entry, MergeLimits
from orderwire.records.merge import Merge
from orderwire.records.records import Cause
from orderwire.records.routing import Router


class Log:
    """Partitions that writers fill through the real router. A key is its partition's number."""

    def __init__(self, count):
        self.partitions = [[] for _ in range(count)]
        self._routers, self._written, self._stamp = {}, {}, 0

    def write(self, stream, key, *, kept=True, source=None, stamp=None):
        router = self._routers.setdefault(stream, Router(lambda key, _: key[0], 0))
        router.partitions = len(self.partitions)
        self._written[stream] = sequence = self._written.get(stream, 0) + 1
        self._stamp += 1
        stamp, sample = stamp or self._stamp, (stream, sequence)
        spread = router.route(bytes([key]), 1, stamp, (), 0).spread
        log = self.partitions[key]
        entry = Entry(*sample, "t", source or str(stream), stamp, (), 1, len(log), sample, spread)
        log.append(entry if kept else None)

    def open(self, **limits):
        self.merge = merge = Merge(lambda _: True, MergeLimits(**limits))
        for log in self.partitions:
            merge.add_partition(0, len(log), next(iter(merge.partitions), None))
        merge.attached = True
        self.fetched = self.most_held = 0

    def read(self):
        merge, found, busy = self.merge, [], True
        while busy:
            busy = False
            for partition, log in zip(merge.partitions, self.partitions, strict=True):
                if not partition.queue and (some := log[partition.fetched :][:20]):
                    partition.extend([copy(it) for it in some if it], partition.fetched + len(some))
                    self.fetched, busy = self.fetched + len(some), True
            taken = merge.take(50, 50)
            found += [each.sample for each in taken]
            busy |= bool(taken) or any(each.fetched < each.end for each in merge.partitions)
            self.most_held = max(self.most_held, merge._held_size)
        return found

    def time_out(self):
        ends = {each: each.end for each in self.merge.partitions}
        for now in (0, 10**10):
            self.merge.probed(now, ends)
        return self.read()


def test_a_newer_value_waits_behind_another_writers_gap():
    log = Log(2)
    log.write(1, 1, kept=False)
    log.write(1, 0)
    log.write(2, 0)
    log.open()
    assert log.read() == []
    assert log.time_out() == [(1, 2), (2, 1)]


def test_a_live_sample_fills_the_gap_of_a_slow_partition():
    log = Log(2)
    for key in (0, 1, 0):
        log.write(1, key)
    late = log.partitions[1].pop()
    log.open()
    assert log.read() == [(1, 1)]
    log.merge.replaying = False
    log.merge.defer(copy(late), 0)
    assert log.read() == [(1, 2), (1, 3)]
    log.partitions[1].append(late)
    assert (log.read(), log.merge.lost, log.merge.out_of_order) == ([], 0, 0)


def test_a_restarted_writer_follows_records_that_a_fast_clock_hides():
    log = Log(2)
    log.write(1, 0, source="ana")
    log.write(3, 1, stamp=100)
    log.write(1, 1, source="ana")
    log.write(2, 0, source="ana")
    log.open()
    assert [each for each in log.read() if each[0] != 3] == [(1, 1), (1, 2), (2, 1)]


def test_a_compacted_log_is_replayed_in_order_in_bounded_memory_and_few_passes():
    log, rng, expected = Log(4), Random(1), []
    for number in range(8_000):
        stream, kept = 1 + number // 1_000, rng.random() < 0.5 or number % 1_000 > 950
        log.write(stream, rng.randrange(2 + stream % 3), kept=kept)
        expected += [(stream, number % 1_000 + 1)] * kept
    log.open(stream_bytes=50, held_bytes=100)
    assert log.read() == expected
    assert log.most_held <= 100 + 8 * 4
    assert log.fetched < 3 * 8_000


def test_a_record_has_the_causes_of_samples_in_other_partitions():
    router = Router(lambda key, _: key[0], 0)
    router.partitions = 2
    old, new, other = Cause(7, 1, "t", 0), Cause(7, 2, "t", 0), Cause(8, 1, "t", 0)
    writes = [(0, (old, other)), (0, (new,)), (1, ()), (1, ()), (0, ())]
    routes = [router.route(bytes([key]), 1, 0, causes, 0) for key, causes in writes]
    assert [set(each.causes) for each in routes[2:]] == [{new, other}, set(), set()]
