"""The streaming audit: each micro-batch is audited up to the time that all processes have reached.

Memory and disk use are bounded by the message lifetime Δ.

It uses no Spark streaming state. A batch's tasks read the previous batch's state files and write
new ones, and the driver records the last batch in one small file. Replays are idempotent: a
replayed batch finds either its original input files, or its own number in that file.
"""

import hashlib
import time
import uuid
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from pyspark.sql.streaming.query import StreamingQuery

from orderwire.audit.batch.audit import AuditOptions
from orderwire.audit.kernels.violations import merge
from orderwire.audit.report import AuditReport, combine
from orderwire.audit.streaming.audit import LiveRun
from orderwire.base import NS_PER_S
from orderwire.base.parsing import UNREADABLE
from orderwire.base.tabular.locations import Location, locate, open_input, put, remove_folder
from orderwire.pipeline.errors import PipelineError
from orderwire.pipeline.log.arrays import pack, unpack
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.shipping import prepare_executors
from orderwire.pipeline.storage.hadoop import hadoop_path
from orderwire.pipeline.storage.parts import parquet_bytes
from orderwire.trace.reader import read_record

_POLL_SECONDS = 0.2
_STEP = pa.schema(
    [
        ("run_id", pa.string()),
        ("state", pa.string()),
        ("finished", pa.bool_()),
        ("left_behind", pa.bool_()),
        ("silent", pa.list_(pa.int32())),
        ("late", pa.int64()),
        ("held", pa.int64()),
        ("violations", pa.binary()),
    ]
)


class RunProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of one run's audit."""

    state: str
    """The path of the run's state file, relative to the audit's folder."""
    finished: bool
    left_behind: bool
    """Whether only unresponsive members have not ended."""
    silent: list[int]
    """Unresponsive members: they have no END, and send no events while the others continue."""
    late: int
    """Events that arrived after their time range was checked. With any, the run is never VALID."""
    held: int
    """Events kept until the next batch."""


class AuditProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The audit's progress after the last batch."""

    batch: int = -1
    runs: dict[str, RunProgress] = {}
    cursor: dict[str, Any] | None = None
    """The position of `follow_audit` in its topic. A Spark query has its own checkpoint."""


class LiveAudit:
    """The state of a streaming audit, in a folder that the driver and the workers share.

    Pass `take` to `foreachBatch`, or call it along with other processing of a batch of trace
    records.
    """

    def __init__(
        self, folder: Location | str, options: AuditOptions | None = None, *, runs_expected: int = 1
    ) -> None:
        options = options or AuditOptions()
        if options.waiting or options.clocks:
            raise ValueError("waiting and clocks need a whole trace: audit it when it has ended")
        self.folder = locate(folder).absolute()
        self._options = options
        self._runs_expected = runs_expected
        if isinstance(self.folder, Path):
            self.folder.mkdir(parents=True, exist_ok=True)

    @property
    def ended(self) -> bool:
        """Whether all expected runs have ended and been checked."""
        return self._all_ended(self.progress())

    @property
    def silence_ns(self) -> int:
        """How long the audit waits for an unresponsive member."""
        return self._options.silence_ns

    def left_behind(self, progress: AuditProgress) -> bool:
        """Return whether only unresponsive members keep the expected runs from finishing."""
        runs = progress.runs.values()
        all_there = len(runs) >= self._runs_expected
        return (
            all_there
            and all(about.finished or about.left_behind for about in runs)
            and any(about.left_behind for about in runs)
        )

    def progress(self) -> AuditProgress:
        """Read the audit's stored progress."""
        try:
            return msgspec.json.decode(
                (self.folder / "progress.json").read_bytes(), type=AuditProgress
            )
        except FileNotFoundError:
            return AuditProgress()
        except UNREADABLE as error:
            raise _corrupt(self.folder / "progress.json", error) from None

    def take(self, messages: DataFrame, batch: int) -> None:
        """Audit a micro-batch of a trace topic, which must have the columns `key` and `value`."""
        before = self.progress()
        if before.cursor is not None:
            raise PipelineError(
                f"{self.folder} is a checkpoint of `orderwire audit --follow`, which a Spark query "
                "cannot continue; choose another folder"
            )
        if batch <= before.batch or self._all_ended(before):
            return
        states = {run: about.state for run, about in before.runs.items()}
        work = partial(
            audit_records,
            folder=str(self.folder),
            batch=batch,
            states=states,
            options=self._options,
        )
        # The key is RUN/PROCESS. All records of a run go to one task, in any order.
        run = F.expr("substring_index(cast(key as string), '/', 1)")
        steps = (
            messages.select("key", "value")
            .repartition(run)
            .mapInArrow(work, compat.spark_schema(_STEP))
        )
        done = steps.toArrow()
        found = [unpack(payload) for payload in done.column("violations").to_pylist()]
        self.commit(AuditProgress(batch=batch, runs=before.runs | _progress_of(done)), found)

    def commit(self, after: AuditProgress, found: list[pa.Table]) -> None:
        """Store a batch's violations, and make its states the current ones atomically."""
        self._write_violations(after.batch, found)
        put(self.folder / "progress.json", msgspec.json.encode(after), sync=True)
        self._forget(after)

    def load(self, run_id: str, about: RunProgress | None) -> LiveRun:
        """Return the stored audit of a run, or a new one."""
        return _load(self.folder, run_id, about.state if about else None, self._options)

    def report(self) -> AuditReport:
        """Return the report on the events so far. A run that has not ended is never VALID."""
        return combine([self.load(*run).report() for run in sorted(self.progress().runs.items())])

    def conclude(self) -> None:
        """Finish the runs in which only unresponsive members remain. No query may be running.

        Any further events from those members count as late.
        """
        before = self.progress()
        runs = dict(before.runs)
        found = []
        for run_id, about in before.runs.items():
            if about.left_behind:
                live = self.load(run_id, about)
                found.append(live.conclude())
                state = Path(about.state).with_suffix(".concluded")
                put(self.folder / state, live.dump(), sync=False)
                runs[run_id] = RunProgress(state=str(state), **_about(live))
        if found:
            earlier = self.folder / "violations" / f"{before.batch}.parquet"
            if earlier.exists():
                found.append(pq.read_table(open_input(earlier), partitioning=None))
            self._write_violations(before.batch, found)
        after = AuditProgress(batch=before.batch, runs=runs)
        put(self.folder / "progress.json", msgspec.json.encode(after), sync=False)

    def violations(self) -> pa.Table:
        """Return every violation found so far, as rows."""
        last = self.progress().batch
        files = [path for path in self._violation_files() if int(path.stem) <= last]
        return merge([pq.read_table(open_input(path), partitioning=None) for path in files])

    def _write_violations(self, batch: int, found: list[pa.Table]) -> None:
        rows = merge(found)
        path = self.folder / "violations" / f"{batch}.parquet"
        if rows.num_rows:
            put(path, parquet_bytes(rows), sync=True)
        else:
            path.unlink(missing_ok=True)

    def _violation_files(self) -> list[Location]:
        files: Iterable[Location] = (self.folder / "violations").glob("*.parquet")
        return sorted(files, key=lambda path: int(path.stem))

    def _forget(self, progress: AuditProgress) -> None:
        """Remove the states that no run refers to any more."""
        used = {Path(about.state).parts[1] for about in progress.runs.values()}
        for folder in (self.folder / "states").glob("*"):  # none before the first event
            if folder.name not in used:
                with suppress(OSError):
                    remove_folder(folder)

    def _all_ended(self, progress: AuditProgress) -> bool:
        finished = [about.finished for about in progress.runs.values()]
        return len(finished) >= self._runs_expected and all(finished)


class AuditTimeout:
    """The timeout for runs in which only unresponsive members remain."""

    def __init__(self, audit: LiveAudit) -> None:
        self._audit = audit
        self._seen: AuditProgress | None = None
        self._since_s = 0.0

    def over(self, now_s: float) -> bool:
        """Return whether only unresponsive members remain and progress stopped for `silence_ns`."""
        progress = self._audit.progress()
        if self._seen is None or progress.runs != self._seen.runs:
            self._seen = progress
            self._since_s = now_s
        waited_ns = (now_s - self._since_s) * NS_PER_S
        return self._audit.left_behind(progress) and waited_ns >= self._audit.silence_ns


class RunningAudit:
    """A streaming audit and its query."""

    def __init__(self, audit: LiveAudit, query: StreamingQuery) -> None:
        self.audit = audit
        self.query = query

    def finish(self, seconds: float) -> AuditReport:
        """Wait until all expected runs or the query have ended; then stop the query and report.

        If a member lagged by `AuditOptions.silence_ns` when the others ended, wait that long again
        after the last batch, by this machine's clock. Raises PipelineError on timeout, or the
        query's error if it fails.
        """
        deadline = time.monotonic() + seconds
        patience = AuditTimeout(self.audit)
        try:
            while not self.audit.ended:
                time.sleep(_POLL_SECONDS)
                if patience.over(time.monotonic()):
                    break
                if not self.query.isActive:
                    self.query.awaitTermination()  # raises the query's error
                    break
                if time.monotonic() > deadline:
                    progress = self.audit.progress()
                    left = [run for run, about in progress.runs.items() if not about.finished]
                    raise PipelineError(
                        f"the audit has not ended within {seconds} s: "
                        f"{len(progress.runs)} runs seen, unfinished: {left[:5]}"
                    )
        finally:
            self.query.stop()
        if patience.over(time.monotonic()):
            self.audit.conclude()
        return self.audit.report()


def start_live_audit(
    messages: DataFrame, audit: LiveAudit, *, every: str | None = None
) -> RunningAudit:
    """Start the audit of a stream of trace records.

    `every` is the interval between micro-batches (`"1 second"`). With None, the query ends when it
    has read the records that existed at its start. A restart with the same folder resumes the
    audit.
    """
    prepare_executors(messages.sparkSession, "scipy")
    checkpoint = audit.folder / "checkpoint"
    writer = messages.writeStream.queryName("live audit").foreachBatch(audit.take)
    writer = writer.option("checkpointLocation", hadoop_path(messages.sparkSession, checkpoint))
    if every is None:
        compat.require_available_now(messages.sparkSession)
        writer = writer.trigger(availableNow=True)
    else:
        writer = writer.trigger(processingTime=every)
    return RunningAudit(audit, writer.start())


def audit_records(
    batches: Iterable[pa.RecordBatch],
    folder: str,
    batch: int,
    states: Mapping[str, str],
    options: AuditOptions,
) -> Iterator[pa.RecordBatch]:
    """Feed a task's records to their runs, write each run's new state, and yield its findings."""
    values = (value for part in batches for value in part.column("value"))
    tables = [read_record(value.as_buffer()) for value in values if value.is_valid]
    if not tables:
        return
    events = pa.concat_tables(tables)
    for run_id in sorted(pc.unique(events.column("run_id")).to_pylist()):
        live = _load(locate(folder), run_id, states.get(run_id), options)
        found = live.feed(events.filter(pc.equal(events.column("run_id"), run_id)))
        about = msgspec.structs.asdict(save_run(locate(folder), batch, live))
        row = {"run_id": run_id, "violations": pack(found), **about}
        yield pa.RecordBatch.from_pylist([row], schema=_STEP)


def save_run(folder: Location, batch: int, live: LiveRun) -> RunProgress:
    """Write a run's state, which takes effect when its batch is committed."""
    name = hashlib.sha256(live.run_id.encode()).hexdigest()[:16]
    # Two attempts of a task may run at once; only the successful one reports its file.
    state = Path("states") / str(batch) / f"{name}-{uuid.uuid4().hex[:8]}.state"
    put(folder / state, live.dump(), sync=True)
    return RunProgress(state=str(state), **_about(live))


def _load(folder: Location, run_id: str, state: str | None, options: AuditOptions) -> LiveRun:
    if state is None:
        return LiveRun(run_id, options)
    try:
        return LiveRun.load(run_id, (folder / state).read_bytes(), options)
    except (FileNotFoundError, ValueError, *UNREADABLE) as error:
        raise _corrupt(folder / state, error) from None


def _corrupt(file: Location, error: Exception) -> PipelineError:
    return PipelineError(
        f"the audit's state {file} is missing or corrupt ({error}); use a new checkpoint folder to "
        "audit the topic from its start"
    )


def _about(live: LiveRun) -> dict[str, Any]:
    return {
        "finished": live.finished,
        "left_behind": live.left_behind,
        "silent": live.state.silent,
        "late": sum(live.state.late.values()),
        "held": live.held,
    }


def _progress_of(done: pa.Table) -> dict[str, RunProgress]:
    rows = done.drop_columns("violations").to_pylist()
    return {row.pop("run_id"): RunProgress(**row) for row in rows}
