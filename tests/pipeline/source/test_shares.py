"""A backlog is divided among tasks by size, whatever its partitions are."""

from random import Random

import pytest

from orderwire.pipeline.log import offsets, shares
from orderwire.pipeline.log.offsets import OffsetRange

SEEDS = range(300)


def backlog(seed):
    """Return busy and quiet ranges that exceed one task, and their records' sizes."""
    rng = Random(seed)
    busy = [rng.randrange(100_001, 10 ** rng.randint(6, 7)) for _ in range(rng.randint(1, 6))]
    quiet = [rng.randint(1, rng.choice([1, 3_000])) for _ in range(rng.choice([0, 1, 3, 15, 400]))]
    kinds = [(rows, rng.choice([0, 20, 300, 9_000])) for rows in busy + quiet]
    cameras = [(rng.randint(40, 900), rng.randint(1, 8) << 20) for _ in range(rng.randint(0, 3))]
    kinds = cameras if cameras and rng.random() < 0.2 else kinds + cameras
    rng.shuffle(kinds)
    ranges, sizes = [], {}
    for number, (rows, size) in enumerate(kinds):
        start = rng.randrange(10**9)
        ranges.append(OffsetRange(f"t{number // 3:03}", number % 3, start, start + rows))
        sizes[ranges[-1].where] = size
    return ranges, sizes if seed % 4 or kinds is cameras else {}


def largest_share(tasks, ranges, sizes):
    """Return the largest task's share of the records or of the bytes."""
    total_bytes = offsets.estimated_bytes(ranges, sizes) or 1
    by_bytes = max(offsets.estimated_bytes(own, sizes) for own in tasks) / total_bytes
    return max(by_bytes, max(map(offsets.size, tasks)) / offsets.size(ranges))


def assert_in_order(tasks, ranges):
    """The tasks have each record once, and each partition's in ascending order."""
    reached = {each.where: each.start for each in ranges}
    for own in tasks:
        assert len({each.where for each in own}) == len(own) > 0
        for each in own:
            assert reached[each.where] == each.start < each.end
            reached[each.where] = each.end
    assert reached == {each.where: each.end for each in ranges}


def test_four_slots_share_any_backlog():
    for seed in SEEDS:
        ranges, sizes = backlog(seed)
        tasks = [each.ranges for each in shares.divide((), ranges, sizes, 4)]
        assert_in_order(tasks, ranges)
        assert len(tasks) == 4, seed
        assert largest_share(tasks, ranges, sizes) <= 0.3, seed


def test_min_partitions_splits_busy_partitions_among_quiet_ones():
    for seed in SEEDS:
        ranges, sizes = backlog(seed)
        tasks = [[each] for each in offsets.split(ranges, 4, sizes)]
        assert_in_order(tasks, ranges)
        assert largest_share(tasks, ranges, sizes) <= 0.3, seed


@pytest.mark.parametrize("cores", [1, 2, 7, 200])
def test_no_task_is_empty_even_with_fewer_records_than_cores(cores):
    ranges = [OffsetRange("t", number, 5, 6 + number) for number in range(3)]
    sizes = {each.where: 60 << 20 for each in ranges[1:]}
    assert_in_order([each.ranges for each in shares.divide((), ranges, sizes, cores)], ranges)


def test_a_small_batch_is_one_task():
    ranges = [OffsetRange("t", number, 0, 500) for number in range(200)]
    assert [each.ranges for each in shares.divide((), ranges, {}, 4)] == [ranges]
