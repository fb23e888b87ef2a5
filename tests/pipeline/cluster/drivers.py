"""The driver programs of test_spark_cluster.py."""

import json
import os
import shlex
import signal
import sys
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from unittest.mock import patch

from click.testing import CliRunner
from pyspark import TaskContext
from pyspark.sql.streaming.query import StreamingQuery

from orderwire.base.tabular.locations import locate, put
from orderwire.cli.main import main
from orderwire.pipeline import causal_past, ingest_fleet, replay_order
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.ingestion.typed.ingest import ingest_table
from orderwire.pipeline.log import shares
from orderwire.pipeline.maintenance import compaction
from orderwire.pipeline.maintenance.upkeep import Upkeep
from orderwire.pipeline.spark import jobs, session
from orderwire.pipeline.storage.lake import Lake


def gated_ingest(master, servers, topic, lake, gates):
    """Each task reports `PARTITION.OFFSET` of its first row, and waits until that gate opens."""

    def wait(batches):
        for batch in batches:
            gate = f"{gates}/{batch['_partition'][0]}.{batch['_offset'][0]}"
            put(locate(gate), b"waiting", sync=False)
            while not locate(f"{gate}.open").exists():
                time.sleep(0.2)
            yield batch

    shares.ONE_TASK_ROWS_MAX = 0  # every batch has a task per partition, like a large one
    with session.spark_session(session.SessionSettings(master=master)) as spark:
        ingest_table(
            spark,
            TopicSource(bootstrap=servers, rows_max=100),
            Lake(lake),
            topics=topic,
            table="orders",
            transform=lambda rows: rows.mapInArrow(wait, rows.schema),
        )


def stalling_fleet(master, address, client, options, rows_max, lake, reports):
    """One task of a batch and one of a merge write their files, and then wait to be killed.

    Each reports itself as `KIND.stalled`. A task that runs again adds `STAGE.PARTITION.repeated`.
    """
    run_task = jobs.run_task

    def stall_once(task, item):
        result = run_task(task, item)
        context = TaskContext.get()
        name = f"{context.stageId()}.{context.partitionId()}"
        is_merge = "maintenance of tables" in context.getLocalProperty("spark.job.description")
        report = Path(reports, "merge.stalled" if is_merge else "batch.stalled")
        if context.attemptNumber():
            Path(reports, f"{name}.repeated").touch()
        elif any(Path(lake).glob("[!_]*/**/*.parquet")):
            with suppress(FileExistsError):
                report.symlink_to(f"{name} {os.getpid()}")
                signal.pause()
        return result

    jobs.run_task = stall_once
    compaction.TIER_FILES_MIN = compaction.TIER_FILES_MAX = 2
    source = TopicSource(bootstrap=address, client=json.loads(client), rows_max=int(rows_max))
    with session.spark_session(session.SessionSettings(master=master)) as spark:
        ingest_fleet(spark, source, Lake(lake), **json.loads(options))
        names = [path.name for path in Path(lake).iterdir() if _has_two_batches(path)]
        Upkeep(spark=spark).finish([(Lake(lake), name) for name in names], (), lambda: True)


def _has_two_batches(table):
    return (table / f"_delta_log/{2:020}.json").exists()


def commands():
    """In one session, answer each file `NAME.request` with a file `NAME.result`, until killed."""
    with session.spark_session() as spark:
        session.spark_session = lambda _: nullcontext(spark)
        while True:
            for request in Path().glob("*.request"):
                name, *arguments = words = shlex.split(request.read_text())
                result = _past(spark, *arguments) if name == "past" else _command(words)
                request.write_text(json.dumps(result))
                request.rename(request.with_suffix(".result"))
            time.sleep(0.1)


def _command(words):
    """With --follow, stop when the query has caught up."""
    caught_up = patch.object(StreamingQuery, "awaitTermination", StreamingQuery.processAllAvailable)
    with caught_up if "--follow" in words else nullcontext():
        result = CliRunner().invoke(main, [*words, "--json"], catch_exceptions=False)
    return result.exit_code, result.stdout, result.stderr


def _past(spark, lake, table):
    past = replay_order(causal_past(Lake(lake).read(spark, table), "n = 2"))
    return [row.n for row in past.collect()]


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
