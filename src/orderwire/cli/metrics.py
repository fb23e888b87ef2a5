"""`orderwire metrics`: delay, waiting, control bytes and loss of a trace."""

from contextlib import closing
from typing import TYPE_CHECKING, Any

import click
from rich.table import Table

from orderwire.cli.options.address import source_argument
from orderwire.cli.options.client_config import CLIENT_CONFIG, named
from orderwire.cli.options.paths import StoragePath
from orderwire.cli.options.spark import JSON, MASTER, session
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import emit_json, plain_console, progress
from orderwire.cli.shell.running import become_permanent

if TYPE_CHECKING:
    from orderwire.pipeline.analysis.metrics_model import DurationSpread, MessageCounts, RunMetrics
    from orderwire.pipeline.storage.lake import Lake

_NS_PER_MS = 1_000_000
_APPLICATION = "metrics"
_LOCK_SECONDS = 60.0
_MEMBERS_SHOWN_MAX = 40


@click.command(cls=SectionedCommand)
@source_argument
@click.option(
    "--window-ms",
    type=click.IntRange(1),
    help="Window length in milliseconds. Default: about 60 windows per run; 1000 with --follow.",
)
@click.option(
    "--waiting", is_flag=True, help="Also split hold-back time into required and avoidable waiting."
)
@click.option(
    "--lake",
    "lake_path",
    type=StoragePath(file_okay=False),
    help="Also append the result to table metrics of the lake in this folder or s3:// URL.",
)
@click.option(
    "--follow", is_flag=True, help="Append windows to the lake as they close, until Ctrl-C."
)
@CLIENT_CONFIG
@MASTER
@JSON
def command(
    source: str,
    window_ms: int | None,
    waiting: bool,
    lake_path: str | None,
    follow: bool,
    client_config: dict[str, str],
    master: str,
    as_json: bool,
) -> None:
    """Report latency, loss and overhead for each run of a trace, per member and over time.

    SOURCE is a trace file (.arrow, .parquet) or a folder of them, a lake or its table `events`, or
    TOPIC@HOST:PORT. Latencies are exact to a microsecond; per-window quantiles are estimates.

    Exit status: 0 on success, 1 on failure, 2 on a usage error.

    \b
    Example: orderwire metrics runs/demo/lake --json
             orderwire metrics trace@localhost:9092
    """
    if follow and lake_path is None:
        raise click.UsageError("--follow needs --lake to store the windows in")
    if follow:
        become_permanent()
    with session("metrics", master) as spark:
        from orderwire.pipeline.analysis.event_source import open_events, stream_events
        from orderwire.pipeline.analysis.metrics import run_metrics
        from orderwire.pipeline.analysis.metrics_model import as_json as document
        from orderwire.pipeline.storage.lake import Lake
        from orderwire.trace.errors import TraceError

        with reported_as(click.UsageError, TraceError):
            found = named(source, client_config)
            if follow and lake_path is not None:
                _follow(stream_events(spark, found), Lake(lake_path), found, window_ms)
                return
            events = open_events(spark, found)
        window_ns = None if window_ms is None else window_ms * _NS_PER_MS
        runs = run_metrics(events, window_ns=window_ns, waiting=waiting)
        if lake_path is not None:
            _keep(Lake(lake_path), runs)
    if as_json:
        emit_json(document(runs))
    else:
        for run in runs:
            _print(run)


def _keep(lake: "Lake", runs: "list[RunMetrics]") -> None:
    from orderwire.pipeline.analysis.metrics_model import metric_rows

    with lake.lock(_APPLICATION, "metrics command", _LOCK_SECONDS):
        last = lake.recorded("metrics", _APPLICATION)
        lake.append_table(
            "metrics", metric_rows(runs), _APPLICATION, 0 if last is None else last + 1
        )


def _follow(events: Any, lake: "Lake", source: Any, window_ms: int | None) -> None:
    """Run the stream of windows until it fails or is interrupted."""
    from orderwire.pipeline.analysis.event_source import topic_source
    from orderwire.pipeline.analysis.metrics_stream import start_window_metrics
    from orderwire.pipeline.ingestion.checkpoints import CHECKPOINTS

    checkpoint = lake.root / CHECKPOINTS / f"metrics.{source.topic}"
    window = f"{window_ms or 1_000} milliseconds"
    with closing(topic_source(source).probe(events.sparkSession, source.topic)) as probe:
        query = start_window_metrics(
            events, lake, checkpoint, window=window, every="1 second", probe=probe
        )
        progress(f"following {source}; press Ctrl-C to stop")
        try:
            query.awaitTermination()
        finally:
            query.stop()


def _print(run: "RunMetrics") -> None:
    console = plain_console()
    total = run.total
    lifetime = "no lifetime" if run.lifetime_ms is None else f"Δ {run.lifetime_ms:g} ms"
    seconds = (run.last_ns - run.first_ns) / 1e9
    table = Table(
        "member", "sent", "expected", "delivered", "late", "lost", "delay p50", "p99", "held",
        "control bytes per destination", "payload bytes per message",
        title=f"{run.run_id}: {run.algorithm or 'unknown algorithm'}, {lifetime}, {seconds:.1f} s",
        title_justify="left",
    )  # fmt: skip
    for member, counts in sorted(run.members.items())[:_MEMBERS_SHOWN_MAX]:
        table.add_row(str(member), *_cells(counts))
    table.add_section()
    table.add_row("total", *_cells(total))
    console.print(table)
    if total.expired or total.overtaken:
        console.print(
            f"discarded: {total.expired:,} past their own lifetime, {total.overtaken:,} "
            "overtaken by a message with an earlier deadline"
        )
    if total.duplicates or total.future or total.full or total.delivered_again:
        console.print(
            f"discarded: {total.duplicates:,} duplicate, {total.future:,} with a future timestamp, "
            f"{total.full:,} on a full buffer; redelivered: {total.delivered_again:,}"
        )
    if run.waiting is not None:
        console.print(
            f"waiting: {run.waiting.forced_mean_ms:.3f} ms required and "
            f"{run.waiting.avoidable_mean_ms:.3f} ms avoidable on average, "
            f"{run.waiting.premature:,} premature deliveries"
        )
    if len(run.members) > _MEMBERS_SHOWN_MAX:
        console.print(f"{len(run.members) - _MEMBERS_SHOWN_MAX} more members; see --json")


def _cells(counts: "MessageCounts") -> tuple[str, ...]:
    return (
        f"{counts.messages:,}",
        f"{counts.written:,}",
        f"{counts.delivered:,}",
        f"{counts.late:,}",
        f"{counts.lost:,}",
        _ms(counts.delay_ms, "p50"),
        _ms(counts.delay_ms, "p99"),
        "–" if counts.held_share is None else f"{100 * counts.held_share:.1f} %",
        _bytes(counts.control_bytes_per_copy),
        _bytes(counts.payload_bytes_per_message),
    )


def _ms(spread: "DurationSpread | None", part: str) -> str:
    return "–" if spread is None else f"{getattr(spread, part):.3f} ms"


def _bytes(value: float | None) -> str:
    return "–" if value is None else f"{value:.1f}"
