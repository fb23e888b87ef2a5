"""The metrics job: computes each run's delay, waiting time, control bytes and loss from its trace.

A copy is one message for one destination. Percentiles of runs and members are exact; those of
windows are estimated from mergeable KLL sketches.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
from pyspark.sql import Column, DataFrame, Row
from pyspark.sql import functions as F

from orderwire.audit.kernels.columns import NEEDED, columns_of
from orderwire.audit.kernels.matching import match
from orderwire.audit.kernels.waiting import waits
from orderwire.audit.kernels.wellformed import drop_repeats
from orderwire.base.parsing import UNREADABLE
from orderwire.pipeline.analysis.metrics_model import (
    DurationSpread,
    MessageCounts,
    MetricsWindow,
    RunMetrics,
    WaitingTime,
    nice_window_ns,
)
from orderwire.pipeline.ingestion.trace_records import set_bits
from orderwire.pipeline.spark import compat
from orderwire.trace.events import RunSettings

_WINDOW_QUANTILES = {"delay_p50_us": 0.5, "delay_p99_us": 0.99}
QUANTILES = (0.5, 0.9, 0.99)
_US_PER_MS = 1_000
_NS_PER_MS = 1_000_000

DROPS = ("late", "expired", "overtaken")
"""Discard reasons that are final: the copy is never delivered, even if it arrives again."""
_SUMS = (
    "messages", "copies", "deliveries", "lost_reported", "duplicates", "future", "full",
    "control_bytes_sent", "payload_bytes_sent", "payload_bytes", "control_bytes_received",
    "payload_bytes_received", "held",
)  # fmt: skip


def run_metrics(
    events: DataFrame, *, window_ns: int | None = None, waiting: bool = False
) -> list[RunMetrics]:
    """Measure every run of a trace. Without `window_ns`, the longest run gets about 60 windows.

    `waiting` also measures how much waiting causal order required, which reads each run in a single
    task.
    """
    steps = event_steps(events).persist()
    try:
        return _measure(events, steps, window_ns, waiting)
    finally:
        steps.unpersist()


def event_steps(events: DataFrame, *keep: str) -> DataFrame:
    """Return a row per relevant event, with the metrics' input columns and those in `keep`."""
    kind = F.col("kind")
    others = F.col("source") != F.col("process")
    delivery = (kind == "deliver") & others
    return events.where(kind.isin("send", "deliver", "discard", "lost")).select(
        *keep,
        "run_id",
        "process",
        "kind",
        "reason",
        "time_ns",
        "source",
        "number",
        "stamp_ns",
        "control_bytes",
        "payload_bytes",
        bit_count(F.col("destinations")).alias("copies"),
        F.when(delivery & (F.col("stamp_ns") >= 0), F.expr("(clock_ns - stamp_ns) div 1000"))
        .alias("delay_us"),
        F.when(delivery & (F.col("arrived_ns") >= 0), F.expr("(clock_ns - arrived_ns) div 1000"))
        .alias("hold_us"),
    )  # fmt: skip


def bit_count(mask: Column) -> Column:
    """How many bits are set in a binary column."""
    weights = F.translate(F.hex(mask), "0123456789ABCDEF", "0112122312232334")
    total = F.lit(0)
    for weight in (1, 2, 3, 4):
        found = F.length(weights) - F.length(F.replace(weights, F.lit(str(weight)), F.lit("")))
        total = total + found * weight
    return total


def totals(steps: DataFrame) -> DataFrame:
    """Sums and exact percentiles of each run (`process` null) and of each member."""
    kind = F.col("kind")
    reason = F.col("reason")
    sent = kind == "send"
    delivered = kind == "deliver"
    dropped = kind == "discard"

    def add(when: Column, value: Column) -> Column:
        return F.coalesce(F.sum(F.when(when, value.cast("bigint"))), F.lit(0))

    control = F.col("control_bytes")
    payload = F.col("payload_bytes")
    copies = F.col("copies")
    sums = {
        "messages": F.count_if(sent),
        "copies": add(sent, copies),
        "deliveries": F.count_if(delivered),
        "duplicates": F.count_if(dropped & (reason == "duplicate")),
        "future": F.count_if(dropped & (reason == "future")),
        "full": F.count_if(dropped & (reason == "full")),
        "lost_reported": add(kind == "lost", F.col("number")),
        "control_bytes_sent": add(sent, control),
        "payload_bytes_sent": add(sent, payload.cast("bigint") * copies),
        "payload_bytes": add(sent, payload),
        "control_bytes_received": add(delivered | dropped, control),
        "payload_bytes_received": add(delivered, payload),
        "held": F.count_if(F.col("hold_us") > 0),
        "first_ns": F.min("time_ns"),
        "last_ns": F.max("time_ns"),
    }
    columns = [column.alias(name) for name, column in sums.items()]
    for name in ("delay", "hold"):
        column = F.col(f"{name}_us")
        columns += [
            F.count(column).alias(f"{name}_samples"),
            F.min(column).alias(f"{name}_min"),
            F.max(column).alias(f"{name}_max"),
            F.avg(column).alias(f"{name}_mean"),
            F.percentile(column, list(QUANTILES)).alias(f"{name}_quantiles"),
        ]
    sets = [[F.col("run_id"), F.col("process")], [F.col("run_id")]]
    return steps.groupingSets(sets, "run_id", "process").agg(*columns)


def settled_copies(steps: DataFrame) -> DataFrame:
    """Count each member's distinct delivered copies, and discarded-only ones by first reason."""
    delivery = F.col("kind") == "deliver"
    return (
        steps.where(delivery | ((F.col("kind") == "discard") & F.col("reason").isin(*DROPS)))
        .groupBy("run_id", "process", "source", "number", "stamp_ns")
        .agg(F.bool_or(delivery).alias("given"), F.min_by("reason", "time_ns").alias("drop"))
        .groupBy("run_id", "process")
        .agg(
            F.count_if("given").alias("delivered"),
            *(F.count_if(~F.col("given") & (F.col("drop") == drop)).alias(drop) for drop in DROPS),
        )
    )


def written_copies(events: DataFrame) -> DataFrame:
    """Count the copies addressed to each member of each run."""
    sends = events.where((F.col("kind") == "send") & (F.length("destinations") > 0))
    parts = sends.select("run_id", "destinations").mapInArrow(
        count_destinations, "run_id string, process int, written bigint"
    )
    return parts.groupBy("run_id", "process").agg(F.sum("written").alias("written"))


def count_destinations(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Count the members in destination masks, yielding a row per batch, run and member."""
    for batch in batches:
        runs = batch.column("run_id").dictionary_encode()
        row, member = set_bits(batch.column("destinations"))
        if not len(row):
            continue
        members = int(member.max()) + 1
        codes = runs.indices.to_numpy(zero_copy_only=False)[row].astype(np.int64)
        counts = np.bincount(codes * members + member)
        found = np.flatnonzero(counts)
        yield pa.RecordBatch.from_arrays(
            [
                runs.dictionary.take(pa.array(found // members)),
                pa.array((found % members).astype(np.int32)),
                pa.array(counts[found]),
            ],
            names=["run_id", "process", "written"],
        )


def window_totals(steps: DataFrame, window_ns: int) -> DataFrame:
    """Sums of each run over windows of time, with a sketch of the delays."""
    start = F.col("time_ns") - F.pmod(F.col("time_ns"), F.lit(window_ns))
    return with_quantiles(
        steps.groupBy("run_id", start.alias("window_start_ns")).agg(*window_columns())
    )


def window_columns() -> list[Column]:
    """Return a window's aggregates. Their sums and sketches can be merged into longer windows."""
    sent = F.col("kind") == "send"
    copies = F.col("copies").cast("bigint")

    def add(value: Column) -> Column:
        return F.coalesce(F.sum(F.when(sent, value)), F.lit(0).cast("bigint"))

    return [
        F.count_if(sent).alias("messages"),
        add(copies).alias("copies"),
        add(F.col("control_bytes").cast("bigint")).alias("control_bytes"),
        add(F.col("payload_bytes").cast("bigint") * copies).alias("payload_bytes"),
        F.count("delay_us").alias("delays"),
        F.count_if(F.col("kind") == "deliver").alias("delivered"),
        *(
            F.count_if((F.col("kind") == "discard") & (F.col("reason") == drop)).alias(drop)
            for drop in DROPS
        ),
        *compat.quantile_aggregates("delay_us", _WINDOW_QUANTILES),
    ]


def with_quantiles(windows: DataFrame) -> DataFrame:
    """Add the quantiles of each window's sketch, in microseconds; null where it is empty."""
    for name, rank in _WINDOW_QUANTILES.items():
        quantile = compat.quantile(name, rank)
        windows = windows.withColumn(name, F.when(F.col("delays") > 0, quantile))
    return windows


def run_waiting(events: DataFrame) -> dict[str, WaitingTime]:
    """Return each run's forced and avoidable waiting times."""
    runs = events.select(*dict.fromkeys((*NEEDED, "detail"))).groupBy("run_id")
    rows = runs.applyInArrow(measure_waiting, "run_id string, waiting binary").collect()
    return {row.run_id: msgspec.json.decode(row.waiting, type=WaitingTime) for row in rows}


def measure_waiting(table: pa.Table) -> pa.Table:
    """Measure one run, and return its `WaitingTime` as JSON."""
    run_id = table.column("run_id")[0].as_py()
    details = [d for d in table.column("detail").to_pylist() if d]
    settings = _settings(details)
    if settings is None:
        members = int(max(table.column("process").to_pylist())) + 1
        settings = RunSettings(algorithm="", members=members)
    columns, _ = drop_repeats(run_id, columns_of(table.select(list(NEEDED))))
    found = waits(columns, match(columns, settings.members), settings)
    avoidable = np.maximum(found.avoidable, 0)
    count = len(found.rows)
    waiting = WaitingTime(
        deliveries=count,
        forced_mean_ms=_ms(found.forced.mean(), _NS_PER_MS) if count else 0.0,
        forced_max_ms=_ms(int(found.forced.max(initial=0)), _NS_PER_MS),
        avoidable_mean_ms=_ms(avoidable.mean(), _NS_PER_MS) if count else 0.0,
        avoidable_max_ms=_ms(int(avoidable.max(initial=0)), _NS_PER_MS),
        premature=int(np.count_nonzero(found.avoidable < 0)),
    )
    return pa.table({"run_id": [run_id], "waiting": [msgspec.json.encode(waiting)]})


def _measure(
    events: DataFrame, steps: DataFrame, window_ns: int | None, waiting: bool
) -> list[RunMetrics]:
    rows = totals(steps).collect()
    of_run = {row.run_id: row for row in rows if row.process is None}
    written: dict[str, dict[int, int]] = {}
    for row in written_copies(events).collect():
        written.setdefault(row.run_id, {})[row.process] = row.written
    settled: dict[str, dict[int, Counter[str]]] = {run_id: {} for run_id in of_run}
    for row in settled_copies(steps).collect():
        counts = Counter({name: row[name] for name in ("delivered", *DROPS)})
        settled[row.run_id][row.process] = counts
    members: dict[str, dict[int, MessageCounts]] = {run_id: {} for run_id in of_run}
    for row in rows:
        if row.process is not None:
            meant = written.get(row.run_id, {}).pop(row.process, 0)
            became = settled[row.run_id].get(row.process, Counter())
            members[row.run_id][row.process] = _counts(row, meant, became)
    settings = {
        row.run_id: _settings([row.detail])
        for row in events.where("kind = 'start'").select("run_id", "detail").distinct().collect()
    }
    longest = max((row.last_ns - row.first_ns for row in of_run.values()), default=0)
    window_ns = window_ns or nice_window_ns(longest)
    windows: dict[str, list[MetricsWindow]] = {run_id: [] for run_id in of_run}
    for row in window_totals(steps, window_ns).orderBy("window_start_ns").collect():
        windows[row.run_id].append(_window(row))
    waited = run_waiting(events) if waiting else {}
    return [
        RunMetrics(
            run_id=run_id,
            algorithm=known.algorithm if (known := settings.get(run_id)) else "",
            lifetime_ms=known.lifetime_ns / _NS_PER_MS if known and known.lifetime_ns else None,
            first_ns=row.first_ns,
            last_ns=row.last_ns,
            total=_counts(
                row,
                sum(counts.written for counts in members[run_id].values())
                + sum(written.get(run_id, {}).values()),  # members that left no trace
                sum(settled[run_id].values(), Counter()),
            ),
            members=members[run_id]
            | {
                member: _untraced_counts(meant) for member, meant in written.get(run_id, {}).items()
            },
            window_ns=window_ns,
            windows=windows[run_id],
            waiting=waited.get(run_id),
        )
        for run_id, row in sorted(of_run.items())
    ]


def _counts(row: Row, written: int, settled: Counter[str]) -> MessageCounts:
    return MessageCounts(
        **{name: row[name] for name in _SUMS if name != "deliveries"},
        **{name: settled[name] for name in ("delivered", *DROPS)},
        written=written,
        delivered_again=row.deliveries - settled["delivered"],
        lost=written - settled.total(),
        delay_ms=_spread(row, "delay"),
        hold_ms=_spread(row, "hold"),
    )


def _untraced_counts(written: int) -> MessageCounts:
    """Return the counts of a member that was sent copies but has no trace."""
    zero: dict[str, Any] = dict.fromkeys(MessageCounts.__struct_fields__, 0)
    zero |= {"written": written, "lost": written, "delay_ms": None, "hold_ms": None}
    return MessageCounts(**zero)


def _spread(row: Row, name: str) -> DurationSpread | None:
    if not row[f"{name}_samples"]:
        return None
    ms = partial(_ms, per=_US_PER_MS)
    p50, p90, p99 = (ms(value) for value in row[f"{name}_quantiles"])
    return DurationSpread(
        samples=row[f"{name}_samples"],
        min=ms(row[f"{name}_min"]),
        p50=p50,
        p90=p90,
        p99=p99,
        max=ms(row[f"{name}_max"]),
        mean=ms(row[f"{name}_mean"]),
    )


def _window(row: Row) -> MetricsWindow:
    counts = ("messages", "copies", "control_bytes", "payload_bytes", "delivered", *DROPS)
    return MetricsWindow(
        start_ns=row.window_start_ns,
        **{name: row[name] for name in counts},
        delay_p50_ms=None if row.delay_p50_us is None else _ms(row.delay_p50_us, _US_PER_MS),
        delay_p99_ms=None if row.delay_p99_us is None else _ms(row.delay_p99_us, _US_PER_MS),
        sketch=bytes(row.sketch) if row.delays and row.sketch else None,
    )


def _ms(value: float, per: int) -> float:
    return round(float(value) / per, 6)


def _settings(details: Iterable[str]) -> RunSettings | None:
    for detail in details:
        try:
            return msgspec.json.decode(detail, type=RunSettings)
        except UNREADABLE:
            continue
    return None
