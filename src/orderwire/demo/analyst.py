"""The demo's Spark process: ingests the topics, audits the traces and writes the report."""

import io
import os
import queue
import shutil
import sys
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import msgspec

from orderwire.audit.pages.discovery_figure import known_of
from orderwire.audit.pages.space_time import Inversion, MessageKey, clearest_inversion
from orderwire.base import ms
from orderwire.demo.cell.incident import investigate
from orderwire.demo.cell.messages import Shift
from orderwire.demo.chat_log import ChatContents, chat_summary
from orderwire.demo.chat_order import chat_order
from orderwire.demo.children import Parent
from orderwire.demo.findings import DemoFindings, Told, count_file, order_violations, summary
from orderwire.demo.floor import floor_told
from orderwire.demo.page import write_page
from orderwire.demo.replicas import replicas_told
from orderwire.demo.script import read_text
from orderwire.demo.settings import (
    BOOK,
    CHAT_TOPIC,
    CONTROL,
    DISCOVERY,
    GUEST,
    LIFETIME_MS,
    ORDERED,
    SHIFT_SECONDS_MAX,
    TEXT_TOPIC,
    TRACE_TOPIC,
    AnalystSettings,
)
from orderwire.pipeline.analysis.audit.audited_ingest import start_audited_ingest
from orderwire.pipeline.analysis.audit.jobs import audit_files, audit_source
from orderwire.pipeline.analysis.audit.live import LiveAudit
from orderwire.pipeline.analysis.audit.logs import audit_log
from orderwire.pipeline.analysis.audit.replication import findings_of, history_frame, report_of
from orderwire.pipeline.analysis.audit.rounds import SparkAudit
from orderwire.pipeline.analysis.excerpts import delay_histogram, excerpt, news_of_discovery
from orderwire.pipeline.analysis.metrics import run_metrics
from orderwire.pipeline.analysis.metrics_model import metric_rows
from orderwire.pipeline.analysis.text import TextResult, count_topic
from orderwire.pipeline.ingestion.builtin import ingest, landed_messages
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.spark.failures import cause_of
from orderwire.pipeline.spark.session import SessionSettings, spark_session
from orderwire.pipeline.storage.lake import Lake
from orderwire.trace.events import Event

APPLICATION = "demo"
LIVE_INTERVAL = "2 seconds"
LIVE_SECONDS_MAX = 300
REPLICAS_SECONDS_MAX = 120
"""How long to wait for the parent's report on the replicas, after the ingest."""
GROUPS = (ORDERED, CONTROL)
RUNS = (*GROUPS, DISCOVERY)
SESSION_MEMORY_MIB = 640
_CANDIDATES = 50
"""Violations among which the report's example is chosen."""


def main() -> None:
    """Run the analysis with the parent's settings. Exit at once if the parent is gone."""
    # Not sys.stdin: the reading thread would hold its lock during interpreter shutdown.
    told = open(os.dup(sys.stdin.fileno()), "rb")  # noqa: SIM115
    settings = msgspec.json.decode(told.readline(), type=AnalystSettings)
    orders: queue.SimpleQueue[bytes] = queue.SimpleQueue()
    threading.Thread(target=_follow_leader, args=(told, orders), daemon=True).start()
    try:
        found = analyse(settings, orders)
    except Exception as error:
        traceback.print_exc()
        # The demo shows the end of this log, where a JVM stack trace would hide the cause.
        sys.exit("{}: {}".format(*cause_of(error)))
    _stage("writing the report")
    page = write_page(Path(settings.folder), settings, found)
    Parent.say("found", found=summary(found, page))


def analyse(settings: AnalystSettings, orders: queue.SimpleQueue[bytes]) -> DemoFindings:
    """Audit live until every member has left, then read everything back and check it.

    `orders` receives JSON from the parent: the cell's `Shift` if there is a cell, and a `Told`
    after this process has reported `ingested`.
    """
    folder = Path(settings.folder)
    source = TopicSource(bootstrap=settings.brokers)
    lake = Lake(folder / "lake")
    scratch = folder / "spark"
    session = SessionSettings(
        name="orderwire demo", memory_mib=SESSION_MEMORY_MIB, scratch=str(scratch)
    )
    _stage("starting Spark")
    # The jobs are small and mostly wait for planning, so independent ones run in a second thread.
    with (
        ThreadPoolExecutor(1) as background,
        spark_session(session) as spark,
        closing(source.probe(spark, TRACE_TOPIC)) as probe,
    ):
        _stage("streaming the trace into the lake and through the audit")
        live = LiveAudit(folder / "live", runs_expected=len(RUNS))
        records = source.stream(spark, TRACE_TOPIC)
        running = start_audited_ingest(records, live, lake, every=LIVE_INTERVAL, probe=probe)
        Parent.say("listening")

        def ingest_text() -> TextResult:
            ingest(spark, source, lake, topics=[TEXT_TOPIC])
            return count_topic(landed_messages(spark, lake, TEXT_TOPIC))

        def ingest_chat() -> ChatContents:
            ingest(spark, source, lake, topics=[CHAT_TOPIC])
            chat = landed_messages(spark, lake, CHAT_TOPIC)
            return ChatContents(*chat.selectExpr("count(*)", "sum(crc32(value))").collect()[0])

        text_job = background.submit(ingest_text)
        seen_live = running.finish(LIVE_SECONDS_MAX)
        chat_job = background.submit(ingest_chat)
        _stage(f"auditing {lake.rows('events'):,} events in the lake")
        events = lake.read(spark, "events")
        with audit_files(spark, lake.files("events"), versioned=False) as audited:
            report = audited.report
            lake.append_batch("violations", audited.violations, APPLICATION, 0)
            control = f"{settings.run}/{CONTROL}"
            inversion, around = _example(audited, control, partial(excerpt, events, control))
        _stage("ingesting the members' log, and auditing it against the trace")
        discovery = f"{settings.run}/{DISCOVERY}"
        metrics_job = background.submit(run_metrics, events.where(events.run_id != discovery))
        log_audit = audit_log(lake, settings.brokers, spark=spark)
        text, chat = text_job.result(), chat_job.result()
        Parent.say("ingested")
        incident_job = order_job = None
        if settings.has_cell:
            shift = msgspec.json.decode(orders.get(timeout=SHIFT_SECONDS_MAX), type=Shift)
            incident_job = background.submit(investigate, spark, lake, shift, folder)
        else:
            landed = landed_messages(spark, lake, CHAT_TOPIC)
            order_job = background.submit(chat_order, landed, chat.messages)
        delays = {_group(run): buckets for run, buckets in delay_histogram(events).items()}
        names = dict(enumerate([*settings.members, GUEST]))
        known = known_of(news_of_discovery(events, discovery), discovery, names)
        told = msgspec.json.decode(orders.get(timeout=REPLICAS_SECONDS_MAX), type=Told)
        _stage("auditing replication and the order book")
        with history_frame(spark, told.replicas.history) as history:
            replicas = replicas_told(told.replicas, report_of(findings_of(history)))
        with audit_source(spark, told.floor.trace) as audited:
            run = next(run for run in audited.report.runs if _group(run.run_id) == BOOK)
            book = floor_told(told.floor, run)
        _stage("querying causes; measuring latency and overhead")
        runs = metrics_job.result()
        incident = incident_job.result() if incident_job else None
        order = order_job.result() if order_job else None
        lake.append_table("metrics", metric_rows(runs), APPLICATION, 0)
        metrics = {_group(run.run_id): run for run in runs}
    shutil.rmtree(scratch, ignore_errors=True)
    original = read_text(None if settings.text_path is None else Path(settings.text_path))
    return DemoFindings(
        audit=report,
        metrics=metrics,
        delays={group: delays.get(group, []) for group in GROUPS},
        text=text,
        file=count_file(original),
        live_violations={
            group: sum(check.violations for check in run.checks)
            if group == DISCOVERY
            else order_violations(run)
            for run in seen_live.runs
            for group in [_group(run.run_id)]
        },
        known=known,
        records=lake.rows("raw_messages"),
        inversion=inversion,
        around=around,
        replicas=replicas,
        floor=told.floor,
        book=book,
        received=told.received,
        log=chat_summary(told.chat, chat, log_audit) if told.chat else None,
        chat_order=order,
        incident=incident,
    )


def _example(
    audited: SparkAudit, run_id: str, events_between: Callable[[int, int], list[Event]]
) -> tuple[Inversion | None, list[Event]]:
    """Return a causal order violation to draw, and the events around it."""
    found = audited.violations
    same_sender = found.source == found.witness_source
    rows = (
        found.where((found.run_id == run_id) & (found.check == "O1"))
        .orderBy(same_sender | (found.process == found.witness_source), "time_ns")
        .limit(_CANDIDATES)
        .collect()
    )
    if not rows:
        return None, []
    first_ns, last_ns = rows[0].time_ns - ms(2 * LIFETIME_MS), max(row.time_ns for row in rows)
    around = events_between(first_ns, last_ns)
    candidates = [
        Inversion(
            row.process,
            MessageKey(row.source, row.number),
            MessageKey(row.witness_source, row.witness_number),
        )
        for row in rows
    ]
    return clearest_inversion(around, candidates), around


def _group(run_id: str) -> str:
    return run_id.rpartition("/")[2]


def _stage(text: str) -> None:
    Parent.say("stage", text=text)


def _follow_leader(told: io.BufferedReader, orders: queue.SimpleQueue[bytes]) -> None:
    """Queue the parent's commands, and exit when it closes standard input."""
    while line := told.readline():
        orders.put(line)
    os._exit(1)


if __name__ == "__main__":
    main()
