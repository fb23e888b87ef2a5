"""A total order survives late, reordered and repeated records, and never hides a missing one."""

from copy import copy
from random import Random

import pytest

from orderwire.base import NS_PER_S
from orderwire.messaging.persistent.agreed import recent
from orderwire.records.entries import Entry, MergeLimits
from orderwire.records.journal import RECENT_STREAMS, ReaderJournal
from orderwire.records.marks import LOST_CAUSE, Needed, decode_marks, encode_marks
from orderwire.records.past import Past
from orderwire.records.records import StreamSpread
from orderwire.records.tokens import decode_token
from orderwire.records.total_merge import MergeHole, TotalMerge

SEEDS = [*range(30), 297]


def agreed(streams):
    """Return the entries of a group that delivers samples of these streams in this order."""
    past, last, entries = Past(), {}, []
    for at, stream in enumerate(streams):
        last[stream], stamp = last.get(stream, 0) + 1, (at + 1) * NS_PER_S
        causes = past.causes(stream)
        entries.append(Entry(stream, last[stream], "t", "client", stamp, causes, 1, 0, at))
        past.add(stream, last[stream], "t", stamp)
    return entries


def disordered(rng, entries, partitions, without=None):
    """Return the records of each partition, with some of them late or repeated."""
    counts, timed = {}, []
    for entry in entries:
        number = rng.randrange(partitions)
        index = counts[entry.stream, number] = counts.get((entry.stream, number), 0) + 1
        entry.spread = StreamSpread(index, 0, partitions, 1) if partitions > 1 else None
        for _ in range(0 if entry.sample == without else rng.choice([1, 1, 2])):
            timed.append((entry.sample + rng.choice([0, 0, 30]) * rng.random(), number, entry))
    timed.sort(key=lambda each: each[0])
    return [[entry for _, at, entry in timed if at == number] for number in range(partitions)]


class Replay:
    """Plays the runtime's part for one reader."""

    def __init__(self, log, token=None, position=None, since=None, **limits):
        self.log, self.now, self.tokens, self.entries = log, 0, [], []
        self.merge = merge = TotalMerge(lambda _: True, MergeLimits(**limits), since=since)
        self.journal = ReaderJournal(merge, "t", since)
        offsets = [each[0] for each in position] if position else [0] * len(log)
        if token:
            merge.restore_token(token)
            offsets = [each.offset for each in token.partitions]
        for number, offset in enumerate(offsets):
            partition = merge.add_partition(offset, len(log[number]), merge.homes.get("t"))
            partition.partial = bool(token and token.is_partial)
            merge.homes.setdefault("t", partition)
            self.journal.add_partition("t", number, partition)
        if token:
            self.journal.inherit(token.marks)
        if position:
            needed = Needed(ahead={LOST_CAUSE})
            marks = [decode_marks(encode_marks(*each[1:], needed=needed))[1] for each in position]
            merge.restore(dict(zip(merge.partitions, marks, strict=True)), "t")
        merge.attached = True

    def step(self):
        merge, progress = self.merge, False
        for partition, records in zip(merge.partitions, self.log, strict=True):
            batch = list(map(copy, records[partition.fetched : partition.fetched + 5]))
            for offset, entry in enumerate(batch, partition.fetched):
                entry.offset = offset
            partition.rewound = False
            partition.extend(batch, partition.fetched + len(batch))
            progress |= bool(partition.queue)
        self.journal.turn_page()
        bounds = merge.bounds()
        for entry in merge.take(7, 1_000):
            entry.bounds, progress = bounds, True
            index = self.journal.add(entry.stream, entry.sequence, entry.sequence)
            self.tokens.append((self.journal.page, index, entry.sequence, entry.stamp))
            self.entries.append(entry)
        return progress

    def run(self, seconds=0, reachable=True):
        for _ in range(seconds + 1):
            while self.step():
                pass
            self.now += NS_PER_S
            ends = dict(zip(self.merge.partitions, map(len, self.log), strict=True))
            self.merge.probed(self.now, ends if reachable else None)
        assert (self.merge.lost, self.merge.out_of_order) == (0, 0)
        return ["hole" if type(each.sample) is MergeHole else each.sample for each in self.entries]

    def after(self, count):
        """Return the two ways to continue after this many entries."""
        page, *cursor = self.tokens[count - 1]
        checkpoint = self.merge.checkpoint(self.entries[count:])
        position = [checkpoint.of(each, {"t"}) for each in self.merge.partitions]
        token = decode_token(page.token(*cursor), "t")
        return Replay(self.log, token=token), Replay(self.log, position=position)


@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.parametrize("has_hole", [False, True])
def test_readers_tokens_and_positions_follow_the_agreed_order(partitions, has_hole):
    for seed in SEEDS:
        rng = Random(seed)
        entries = agreed(rng.choices(range(1, rng.randint(2, 8)), k=40))
        hole = rng.randrange(1, 39) if has_hole else None
        expected = ["hole" if each == hole else each for each in range(40)]
        log = disordered(rng, entries, partitions, hole)
        reader = Replay(log, stream_bytes=rng.choice([2, 1_000]))
        seconds = 12 * has_hole
        assert reader.run() == expected[:hole], seed
        assert reader.run(seconds) == expected, seed
        count = rng.choice([hole or 1, rng.randint(1, 40)])
        for successor in reader.after(count):
            assert successor.run(seconds) == expected[count:], seed


@pytest.mark.parametrize("since", [None, 1, 4 * NS_PER_S])
def test_what_an_excluded_reader_missed_precedes_newer_live_samples(since):
    for seed in SEEDS:
        rng = Random(seed)
        entries = agreed([*rng.choices([1, 2], k=10), *rng.choices([1, 2, 3, 4], k=20)])
        reader = Replay([entries[:10]], since=since)
        before = reader.run()
        for entry in entries[20:]:
            assert not reader.merge.advance(entry.stream, entry.sequence, entry.causes, 0)
            reader.merge.defer(copy(entry), entry.stamp - 1)
        assert reader.run(20) == before, seed
        reader.log[0] += disordered(rng, entries[10:20], 1)[0]
        assert reader.run() == [*before, *range(10, 30)], seed


def test_a_slow_or_unreachable_log_has_no_hole():
    entries = agreed([1] * 10 + [2])
    reader = Replay([entries[-1:]])
    assert reader.run(60, reachable=False) == []
    reader.merge.is_pending = lambda stream, sequence: True
    assert reader.run(60) == []
    reader.merge.is_pending = lambda stream, sequence: False
    for entry in entries[:-1]:
        reader.run(2)
        reader.log[0].append(entry)
    assert reader.run() == list(range(11))


@pytest.mark.parametrize("lost", [None, 0, 2])
def test_streams_that_a_token_or_position_omits(lost):
    count = RECENT_STREAMS + 40
    old = [2**62 + each for each in range(count)]
    entries = agreed([*old, 1, old[0], 2, 2])
    reader = Replay([entries[:count]])
    reader.run()
    new = [each for each in entries[count:] if each.sample - count != lost]
    reader.log[0] += [*entries[:3], *reversed(new)]
    expected = ["hole" if each == lost else count + each for each in range(4)]
    for successor in reader.after(count):
        assert old[2] not in successor.merge.delivered
        assert successor.run(0 if lost is None else 12) == expected


def test_compaction_leaves_no_hole():
    reader = Replay([agreed([1] * 6)[2::3]])
    reader.merge.partitions[0].absent = 4
    assert reader.run() == [2, 5]


@pytest.mark.parametrize("partitions", [1, 2])
def test_clients_that_come_and_go_are_forgotten(monkeypatch, partitions):
    monkeypatch.setattr("orderwire.records.total_merge.STREAMS_KEPT", 80)
    entries = agreed([*range(1, 400), 5, 5, 400, 401, 402])
    for entry in entries:
        entry.causes, entry.source = recent(entry.causes), f"client {entry.stream}"
        entry.spread = StreamSpread(entry.sequence, 0, 2, 1) if partitions > 1 else None
    assert len(entries[-1].causes) == 64
    log = [*entries[:-3], entries[9], entries[-3], entries[-1]]
    reader = Replay(
        [[it for it in log if it.stream % partitions == at] for at in range(partitions)]
    )
    assert reader.run(20) == [*range(402), "hole", 403]
    assert max(len(each) for each in vars(reader.merge).values() if isinstance(each, dict)) < 200
