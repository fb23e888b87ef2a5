"""An ingest as a service: its metrics and readiness, and stopping it between two batches."""

import asyncio
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

import click

from orderwire.cli.options.server import monitor
from orderwire.cli.shell import output
from orderwire.cli.shell.running import become_permanent, end_with_input, is_tied
from orderwire.net.monitoring.families import Family, MetricSource, by, counter, gauge

if TYPE_CHECKING:
    from orderwire.pipeline.ingestion.progress import Progress


class IngestService:
    """The state that the ingest's thread shares with that of --http."""

    def __init__(self) -> None:
        self.stop = threading.Event()
        self.has_ended = False
        """Spark may take long to stop afterwards."""
        self.progress: Progress | None = None

    def report(self, progress: "Progress") -> None:
        """Take the ingest's latest state."""
        self.progress = progress

    def stop_on_interrupt(self) -> None:
        """Let the first Ctrl-C set `stop`. Call this once Spark has installed its own handler."""
        if threading.current_thread() is not threading.main_thread():
            return
        previous = signal.getsignal(signal.SIGINT)

        def request_stop() -> None:
            self.stop.set()
            output.progress("committing the waiting records; press Ctrl-C again to skip that")

        def on_interrupt(*_: object) -> None:
            signal.signal(signal.SIGINT, previous)
            threading.Thread(target=request_stop).start()  # this thread may hold the event's lock

        signal.signal(signal.SIGINT, on_interrupt)
        click.get_current_context().call_on_close(lambda: signal.signal(signal.SIGINT, previous))

    def unready(self) -> list[str]:
        """Return why records do not reach their tables."""
        if self.has_ended:
            return ["stopping"]
        if (progress := self.progress) is None:
            return ["starting"]
        tables = (f"table {name} gets no rows: {why}" for name, why in progress.suspended.items())
        return [*filter(None, [progress.outage]), *tables]

    def metrics(self) -> list[Family]:
        """Return the lag and the totals of this run, once they are known."""
        if (progress := self.progress) is None:
            return []
        from orderwire.pipeline.ingestion.typed.dead_letters import SUFFIX  # imports Spark

        tables = sorted({name.removesuffix(SUFFIX) for name in progress.rows})
        rows = {name: progress.rows.get(name, 0) for name in tables}
        dead = {name: progress.rows.get(name + SUFFIX, 0) for name in tables}
        strays = {name: progress.strays.get(name, 0) for name in tables}
        untimed = {name: progress.untimed.get(name, 0) for name in tables}
        skipped = {"gap": 0, "bad_record": 0, "corrupt": 0}
        for each in progress.skipped:
            skipped[each.reason] += each.records
        lag_s = max(0.0, time.time() - progress.caught_up_at)
        return [
            gauge("ingest_lag_records", "Offsets not committed yet.", progress.lag_records),
            gauge("ingest_lag_seconds", "Time since the tables were last complete.", lag_s),
            gauge("ingest_suspended_tables", "Tables that get no rows.", len(progress.suspended)),
            counter("ingest_rows", "Rows added.", by("table", rows)),
            counter("ingest_dead_letters", "Undecodable records.", by("table", dead)),
            counter("ingest_stray_values", "Values beside their column.", by("table", strays)),
            counter("ingest_untimed_rows", "Rows without a usable time.", by("table", untimed)),
            counter("ingest_skipped_records", "Records left out.", by("reason", skipped)),
            counter("ingest_expired_rows", "Rows removed by age.", by("table", progress.expired)),
            counter("ingest_batches", "Batches committed.", progress.batches),
        ]


@contextmanager
def serving(*, follow: bool) -> Iterator[IngestService]:
    """Serve --http from a thread. With `follow`, the first SIGTERM sets the service's `stop`.

    So does the end of standard input with --end-with-input, which first prints one line of JSON.
    """
    if follow:
        become_permanent()
    service = IngestService()
    context = click.get_current_context()
    loop = asyncio.new_event_loop()
    stopping = asyncio.Event()

    async def attach() -> dict[str, str]:
        with context.scope(cleanup=False):
            end_with_input(loop, stopping)
            return monitor(MetricSource(service.metrics, service.unready), stopping)

    def run_loop() -> None:
        loop.run_until_complete(stopping.wait())
        service.stop.set()

    def on_sigterm(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        loop.call_soon_threadsafe(stopping.set)

    with ExitStack() as held:
        held.callback(loop.close)
        addresses = loop.run_until_complete(attach())
        thread = threading.Thread(target=run_loop, name="orderwire-ingest-service", daemon=True)
        thread.start()
        held.callback(thread.join)
        held.callback(loop.call_soon_threadsafe, stopping.set)
        if follow and threading.current_thread() is threading.main_thread():
            held.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, on_sigterm))
        if is_tied():
            output.emit_json({"pid": os.getpid(), **addresses})
        yield service
