"""Lets the work on many tables share its Spark jobs.

The work on one table is a generator. It yields the `Tasks` of each step, and receives their
results. `run_together` advances all generators, and runs what they have yielded as one job. The
number of jobs is therefore that of the table with the most steps, however many tables there are.
"""

import heapq
from collections import deque
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import ExitStack, closing
from itertools import chain, islice
from math import ceil
from typing import Any, NamedTuple, TypeVar

from pyspark.sql import SparkSession

from orderwire.pipeline.spark.jobs import map_tasks, stage_of
from orderwire.pipeline.spark.sizes import TASKS_PER_CORE

TASK_BYTES = 8 << 20
"""The input that justifies a Spark task of its own."""
CALL_BYTES = 256 << 10
"""The input that takes as long as the fixed cost of one item, such as creating a file."""
LOCKS_MAX = 250
"""The most steps with a lock that share a job. Each lock is an open file."""

T = TypeVar("T")


class Tasks(NamedTuple):
    """A request for the result of `function` for each item, in their order."""

    function: Callable[[Any], Any]
    items: Sequence[Any]
    """An item may have the attribute `size_bytes`. Any other counts as `TASK_BYTES`."""
    holds_lock: bool = False
    """Whether the generator keeps a lock until it has the results."""


Steps = Generator[Tasks, list[Any], T]
Call = tuple[Callable[[Any], Any], Any]
"""A function and its item."""


class Bundle(NamedTuple):
    """Calls of one job that cost less together."""

    run: Callable[[Sequence[Call]], list[Any]]
    """Returns the same as `call_each`."""
    indexes: list[int]


FindBundles = Callable[[Sequence[Call]], list[Bundle]]
RunTask = Callable[[Sequence[Any]], list[Any]]
"""Does what `call_each` does, for the function and the calls of each bundle of a Spark task."""


def run_alone(spark: SparkSession, work: Steps[T]) -> T:
    """Run each step as a job, and return the generator's result."""
    return run_together(spark, [work])[0]


def run_together(
    spark: SparkSession,
    works: Sequence[Steps[T]],
    find_bundles: FindBundles = lambda _: [],
    *,
    run_task: RunTask | None = None,
    map_steps: Callable[[Any, Any], Iterable[Any]] = map,
) -> list[T]:
    """Return each generator's result. If one of them or a job fails, all are closed.

    A result that is an exception is raised in its generator. `map_steps` may advance several
    generators at once.
    """
    results: dict[int, T] = {}

    def advance(step: tuple[int, Any]) -> Tasks | None:
        index, response = step
        error = next((each for each in response or () if isinstance(each, Exception)), None)
        try:
            return works[index].send(response) if error is None else works[index].throw(error)
        except StopIteration as end:
            results[index] = end.value
            return None

    ready: deque[tuple[int, Any]] = deque((index, None) for index in range(len(works)))
    with ExitStack() as started:
        for work in works:
            started.enter_context(closing(work))
        while ready:
            requests: dict[int, Tasks] = {}
            locks = 0
            while ready and locks < LOCKS_MAX:
                steps = [ready.popleft() for _ in range(min(len(ready), LOCKS_MAX - locks))]
                yielded = map_steps(advance, steps)
                for (index, _), request in zip(steps, yielded, strict=True):
                    if request is not None:
                        requests[index] = request
                        locks += request.holds_lock
            responses = _run_job(spark, [*requests.values()], find_bundles, run_task or call_each)
            # These continue first, so that they release their locks.
            ready = deque([*zip(requests, responses, strict=True), *ready])
    return [results[index] for index in range(len(works))]


def _run_job(
    spark: SparkSession, requests: Sequence[Tasks], find_bundles: FindBundles, run_task: RunTask
) -> list[list[Any]]:
    """Return the results of each request. A task receives only the functions of its own items."""
    calls = [(request.function, item) for request in requests for item in request.items]
    if not calls:
        return [[] for _ in requests]
    bundles = find_bundles(calls)
    bundled = {index for bundle in bundles for index in bundle.indexes}
    bundles += [Bundle(call_each, [index]) for index in range(len(calls)) if index not in bundled]
    work = [(bundle.run, [calls[index] for index in bundle.indexes]) for bundle in bundles]
    sizes = [_cost_bytes(own) for _, own in work]
    groups = _balanced(sizes, TASKS_PER_CORE * spark.sparkContext.defaultParallelism)
    stage = stage_of(request.function for request in requests if request.items)
    tasks = [[work[number] for number in group] for group in groups]
    reports = map_tasks(spark, run_task, tasks, stage)
    results: dict[int, Any] = {}
    for number, report in zip(chain(*groups), chain(*reports), strict=True):
        results.update(zip(bundles[number].indexes, report, strict=True))
    in_order = (results[index] for index in range(len(calls)))
    return [list(islice(in_order, len(request.items))) for request in requests]


def _cost_bytes(calls: Sequence[Call]) -> int:
    return sum(CALL_BYTES + getattr(item, "size_bytes", TASK_BYTES) for _, item in calls)


def _balanced(sizes: Sequence[int], groups_max: int) -> list[list[int]]:
    """Divide indexes into groups of similar size. The largest items come first."""
    count = min(len(sizes), groups_max, ceil(sum(sizes) / TASK_BYTES))
    groups: list[list[int]] = [[] for _ in range(count)]
    loads = [(0, number) for number in range(count)]
    for index in sorted(range(len(sizes)), key=lambda each: -sizes[each]):
        load, number = loads[0]
        groups[number].append(index)
        heapq.heapreplace(loads, (load + sizes[index], number))
    return groups


def call_each(calls: Sequence[Call]) -> list[Any]:
    """Return the result of each call."""
    return [function(item) for function, item in calls]
