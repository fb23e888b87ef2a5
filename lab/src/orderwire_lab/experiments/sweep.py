"""Runs independent rows of work on Spark, with one result row for each, even if it fails.

Each row has its own task, and runs in a process forked from Spark's worker. An exception, a timeout
or an interpreter crash thus becomes a result row, on any master and without a task retry.

Expensive rows run first, one per job; cheap rows share a job. The number of concurrent jobs is one
more than Spark's cores, and a new job starts whenever one finishes. Each job's results are saved to
Parquet immediately, and the next sweep skips the successful rows by an anti-join on their keys.
"""

import os
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from pathlib import Path

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
from msgspec.structs import replace
from pyspark.sql import SparkSession

from orderwire.base.files import replacing
from orderwire.base.pipes import wait_readable
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.shipping import prepare_executors

JOB_SECONDS = 5.0
"""Target duration of a job of cheap rows. Spark's overhead per job is a few tenths of a second."""
ROWS_PER_JOB_MAX = 64
ORPHAN_SECONDS = 1.0
"""How often a row's process checks whether its worker has exited."""
PROGRESS_SECONDS = 2.0
"""Minimum time between two progress reports."""
RESULT_BYTES_MAX = 1 << 24
ERROR_CHARACTERS_MAX = 2_000

WORK = pa.schema([("key", pa.string()), ("spec", pa.string()), ("task", pa.int32())])
RESULTS = pa.schema(
    [
        ("key", pa.string()),
        ("spec", pa.string()),
        ("status", pa.string()),
        ("error", pa.string()),
        ("seconds", pa.float64()),
        ("result", pa.string()),
        ("replay", pa.string()),
    ]
)


class SweepWork(msgspec.Struct, frozen=True, kw_only=True):
    """One row of work."""

    key: str
    """Fingerprint of everything the result depends on."""
    spec: str
    """The argument for the sweep's `run` function."""
    cost: float = 1.0
    """The estimated cost, in arbitrary units."""
    replay: str = ""
    """The command that reruns this row."""


class SweepResult(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of one row of work."""

    key: str
    spec: str
    status: str
    """`ok`, `failed` (an exception), `timeout` or `crashed`."""
    error: str
    seconds: float
    result: str
    """What the function returned; empty unless `ok`."""
    replay: str


def sweep(
    spark: SparkSession,
    work: Sequence[SweepWork],
    run: Callable[[str], str],
    folder: Path,
    *,
    limit_s: float,
    tell: Callable[[str], None] = lambda text: None,
) -> list[SweepResult]:
    """Run the rows without a successful result in `folder`; return all results in `work`'s order.

    `run` receives a row's `spec`. It must be picklable, or importable in Spark's workers.
    Orderwire, the laboratory and their libraries are shipped to other machines. Only the driver
    accesses `folder`. A row is killed after `limit_s` seconds. `tell` receives progress messages.
    """
    folder.mkdir(parents=True, exist_ok=True)
    prepare_executors(spark, "scipy", package=Path(__file__).parents[1])
    replays = {each.key: each.replay for each in work}
    cores = max(1, spark.sparkContext.defaultParallelism)
    left = _left(spark, work, folder)
    if len(left) < len(work):
        tell(f"{len(work) - len(left)} of {len(work)} rows are done already")
    progress = _Progress(left, len(work), tell)
    tag = f"orderwire-sweep-{os.getpid()}-{time.monotonic_ns()}"

    def act(job: Sequence[SweepWork]) -> list[SweepResult]:
        spark.sparkContext.addJobTag(tag)
        return _job(spark, job, run, limit_s)

    running: dict[Future[list[SweepResult]], list[SweepWork]] = {}
    with ThreadPoolExecutor(cores + 1) as pool:  # A queued job keeps the cores busy.
        try:
            while left or running:
                while left and len(running) <= cores:
                    job = progress.next_job(left)
                    running[pool.submit(act, job)] = job
                for done in wait(running, return_when=FIRST_COMPLETED).done:
                    found = done.result()
                    _append(folder, [replace(each, replay=replays[each.key]) for each in found])
                    progress.done(running.pop(done), found)
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            spark.sparkContext.cancelJobsWithTag(tag)
            raise
    kept = {each.key: each for each in results(folder)}
    return [kept[each.key] for each in work]


def results(folder: Path) -> list[SweepResult]:
    """Return each key's first successful result in this folder, or else its newest result."""
    found: dict[str, SweepResult] = {}
    for path in sorted(folder.glob("part-*.parquet")):
        for row in pq.read_table(path).to_pylist():
            each = msgspec.convert(row, SweepResult)
            if each.key not in found or found[each.key].status != "ok":
                found[each.key] = each
    return list(found.values())


class _Progress:
    """Estimates the remaining rows' duration from the finished rows' time per unit of cost."""

    def __init__(self, left: Sequence[SweepWork], total: int, tell: Callable[[str], None]) -> None:
        self._report_progress = tell
        self._total = total
        self._finished = total - len(left)
        self._cost = sum(each.cost for each in left)
        self._spent = self._seconds = 0.0
        self._began = self._reported_at = time.monotonic()

    def next_job(self, left: list[SweepWork]) -> list[SweepWork]:
        """Take about `JOB_SECONDS` of rows from `left`, and at least one row.

        Until a job has finished, one unit of cost is assumed to take `JOB_SECONDS`.
        """
        seconds = 0.0
        count = 0
        while count < min(len(left), ROWS_PER_JOB_MAX) and (not count or seconds < JOB_SECONDS):
            rate = self._seconds / self._spent if self._spent else JOB_SECONDS
            seconds += left[count].cost * rate
            count += 1
        job = left[:count]
        del left[:count]
        return job

    def done(self, job: Sequence[SweepWork], found: Sequence[SweepResult]) -> None:
        """Record a finished job, and report progress periodically and at the end."""
        self._finished += len(job)
        self._spent += sum(each.cost for each in job)
        self._seconds += sum(each.seconds for each in found)
        now = time.monotonic()
        if now - self._reported_at < PROGRESS_SECONDS and self._finished < self._total:
            return
        self._reported_at = now
        text = f"{self._finished} of {self._total} rows"
        if self._finished < self._total:
            left_s = (now - self._began) * (self._cost / self._spent - 1)
            text += f", about {_duration(left_s)} left"
        self._report_progress(text)


def _duration(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 90 else f"{seconds / 60:.0f} min"


def _left(spark: SparkSession, work: Sequence[SweepWork], folder: Path) -> list[SweepWork]:
    """Return the rows without a successful result, the most expensive first."""
    keys = {each.key for each in work}
    done = [each.key for each in results(folder) if each.status == "ok"]
    if done:
        wanted = spark.createDataFrame(pa.table({"key": [each.key for each in work]}))
        had = spark.createDataFrame(pa.table({"key": done}))
        keys = set(wanted.join(had, "key", "left_anti").toArrow()["key"].to_pylist())
    left = [each for each in work if each.key in keys]
    return sorted(left, key=lambda each: (-each.cost, each.key))


def _job(
    spark: SparkSession, job: Sequence[SweepWork], run: Callable[[str], str], limit_s: float
) -> list[SweepResult]:
    """Run these rows as one job, with one task per row."""
    table = pa.table(
        [
            [each.key for each in job],
            [each.spec for each in job],
            pa.array(range(len(job)), pa.int32()),
        ],
        schema=WORK,
    )
    rows = spark.createDataFrame(table)
    frame = compat.repartition_by_id(rows, len(job), rows["task"])

    def each_batch(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            for row in batch.to_pylist():
                found = run_apart(run, row["key"], row["spec"], limit_s)
                yield pa.RecordBatch.from_pylist([msgspec.to_builtins(found)], RESULTS)

    rows = frame.mapInArrow(each_batch, compat.spark_schema(RESULTS)).toArrow().to_pylist()
    return [msgspec.convert(row, SweepResult) for row in rows]


def _append(folder: Path, found: Sequence[SweepResult]) -> None:
    """Write a result file atomically, under a name that no other sweep uses."""
    number = len(list(folder.glob("part-*.parquet")))
    path = folder / f"part-{number:06}-{os.getpid()}.parquet"
    table = pa.Table.from_pylist([msgspec.to_builtins(each) for each in found], RESULTS)
    with replacing(path, sync=False) as temporary:
        pq.write_table(table, temporary)


def run_apart(run: Callable[[str], str], key: str, spec: str, limit_s: float) -> SweepResult:
    """Run one row in a forked process and return its outcome."""
    began = time.monotonic()
    reads, writes = os.pipe()
    parent = os.getpid()
    child = os.fork()
    if not child:
        _child(run, spec, parent, reads, writes)
    os.close(writes)
    data = _read(reads, began + limit_s)
    os.close(reads)
    if data is None:
        os.kill(child, signal.SIGKILL)
    _, how = os.waitpid(child, 0)
    if data is None:
        status = "timeout"
        text = f"took longer than {limit_s:g} s"
    elif not data or how:
        code = os.waitstatus_to_exitcode(how)
        why = f"signal {-code}" if code < 0 else f"exit status {code}"
        status = "crashed"
        text = f"the process ended by {why}"
    else:
        status = "ok" if data[:1] == b"+" else "failed"
        text = data[1:].decode()
    good = status == "ok"
    return SweepResult(
        key=key,
        spec=spec,
        status=status,
        error="" if good else text[:ERROR_CHARACTERS_MAX],
        seconds=time.monotonic() - began,
        result=text if good else "",
        replay="",
    )


def _child(run: Callable[[str], str], spec: str, parent: int, reads: int, writes: int) -> None:
    """Run the row, write the result to the pipe, and exit without running cleanup handlers."""
    os.close(reads)
    threading.Thread(target=_end_with, args=(parent,), daemon=True).start()
    try:
        answer = b"+" + run(spec).encode()
    except BaseException as error:
        answer = b"-" + f"{type(error).__name__}: {error}".encode()
    view = memoryview(answer)
    while view:
        view = view[os.write(writes, view) :]
    os._exit(0)


def _end_with(parent: int) -> None:
    """Exit when the parent has exited. Spark kills its workers, but not their children."""
    while os.getppid() == parent:
        time.sleep(ORPHAN_SECONDS)
    os._exit(1)


def _read(pipe: int, until: float) -> bytes | None:
    """Read the pipe to its end. Return None on timeout."""
    parts: list[bytes] = []
    size = 0
    while True:
        left = until - time.monotonic()
        if left <= 0 or not wait_readable(pipe, left):
            return None
        part = os.read(pipe, 1 << 16)
        if not part:
            return b"".join(parts)
        size += len(part)
        assert size <= RESULT_BYTES_MAX, f"a result of more than {RESULT_BYTES_MAX} bytes"
        parts.append(part)
