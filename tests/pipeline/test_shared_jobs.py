"""Generators share their Spark jobs."""

from typing import NamedTuple

import pytest
from lake_harness.inline_spark import inline_spark

from orderwire.pipeline.spark import steps
from orderwire.pipeline.spark.steps import Tasks, run_together


class Item(NamedTuple):
    size_bytes: int


@pytest.fixture
def jobs(monkeypatch):
    """The items of each task of each job."""
    seen, map_tasks = [], steps.map_tasks

    def observed(spark, function, tasks, stage):
        seen.append([[item for _, calls in bundles for _, item in calls] for bundles in tasks])
        return map_tasks(spark, function, tasks, stage)

    monkeypatch.setattr(steps, "map_tasks", observed)
    return seen


def work(*items_of_steps):
    results = []
    for items in items_of_steps:
        results += yield Tasks(str, items)
    return results


def test_the_longest_work_decides_the_number_of_jobs(jobs):
    works = [work([1, 2], [3]), work(), work([], [4, 5], []), work([6])]
    assert run_together(inline_spark(), works) == [["1", "2", "3"], [], ["4", "5"], ["6"]]
    assert len(jobs) == 2


def test_tasks_have_similar_sizes_and_small_items_share_one(jobs):
    run_together(inline_spark(), [work([Item(size << 20)]) for size in range(200)])
    sizes = [sum(item.size_bytes for item in task) for task in jobs.pop()]
    assert len(sizes) == 8
    assert max(sizes) < 1.01 * min(sizes)
    run_together(inline_spark(), [work([Item(100)]) for _ in range(20)])
    assert len(jobs.pop()) == 1


def test_locks_are_limited_and_released_after_a_failure(monkeypatch):
    monkeypatch.setattr(steps, "LOCKS_MAX", 2)
    held, counts = set(), []

    def locking(text):
        held.add(text)
        counts.append(len(held))
        try:
            yield Tasks(int, [text], holds_lock=True)
        finally:
            held.remove(text)

    works = [locking(text) for text in "12345x"]
    with pytest.raises(ValueError, match="'x'"):
        run_together(inline_spark(), works)
    assert (held, counts) == (set(), [1, 2] * 3)
