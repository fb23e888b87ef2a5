"""Spark's tasks decode every batch, however small, and its UI names the jobs."""

import sys
import threading
import zipfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from lake_harness.plant import Plant, Polls
from polling import DEADLINE_S
from pyspark import TaskContext

from orderwire.pipeline.log.offsets import OffsetRange, describe_offsets
from orderwire.pipeline.spark.jobs import described, map_tasks

TITLES = {
    "typed": "table plant",
    "raw": "table raw_messages",
    "upsert": "table plant",
    "fleet": "a table per topic",
}
STAGES = {
    "typed": ["decode"],
    "raw": ["copy records"],
    "upsert": ["decode", "ranking", "comparison", "upsert"],
    "fleet": ["divide", "decode"],
}


def descriptions(spark, group):
    """Return the description of each job of a group, as the UI has it."""
    context = spark.sparkContext._jsc.sc()
    context.listenerBus().waitUntilEmpty()
    ids = spark.sparkContext.statusTracker().getJobIdsForGroup(group)
    return [context.statusStore().job(each).description().get() for each in sorted(ids)]


@pytest.fixture
def group(spark, tmp_path):
    spark.sparkContext.setJobGroup(str(tmp_path), "the caller's own")
    yield str(tmp_path)
    for name in ("spark.jobGroup.id", "spark.job.description"):
        spark.sparkContext.setLocalProperty(name, None)


@pytest.mark.spark
@pytest.mark.parametrize("kind", TITLES)
def test_one_record_is_a_described_job_and_an_idle_poll_is_none(
    spark, servers, tmp_path, group, kind
):
    with closing(Plant(servers, tmp_path, kind, spark)) as plant:
        plant.write(where := plant.add_topic(), 2)
        plant.ingest()
        earlier = len(descriptions(spark, group))
        plant.write(where)
        plant.ingest()
        jobs = descriptions(spark, group)[earlier:]
        batch = f"ingest into {TITLES[kind]}; {where[0]}/0 offsets 2 to 2; batch 1; "
        assert all(each.startswith(batch) for each in jobs)
        assert [each.removeprefix(batch) for each in jobs] == STAGES[kind]

        plant.ingest(Polls(iter([None])))
        assert len(descriptions(spark, group)) == earlier + len(jobs)
        assert spark.sparkContext.getLocalProperty("spark.job.description") == "the caller's own"
        assert plant.stored() == [0, 1, 2]


@pytest.mark.spark
def test_threads_describe_their_own_jobs(spark):
    both = threading.Barrier(2)

    def own_description(_):
        return TaskContext.get().getLocalProperty("spark.job.description")

    def run(name):
        with described(spark, name):
            both.wait(DEADLINE_S)
            return map_tasks(spark, own_description, [0])

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(run, "ab")) == [["a; own description"], ["b; own description"]]


def test_a_description_names_only_the_first_partitions():
    text = describe_offsets([OffsetRange("t", number, 5, 10) for number in range(1_000)])
    assert text.startswith("t/0 offsets 5 to 9, t/1 offsets 5 to 9, ")
    assert text.endswith("t/7 offsets 5 to 9, 992 more partitions")


@pytest.mark.spark
def test_a_reused_worker_still_imports_from_an_archive(spark, tmp_path):
    with zipfile.ZipFile(archive := tmp_path / "shipped.zip", "w") as file:
        file.writestr("shipped/__init__.py", "")
        for number in range(6):
            file.writestr(f"shipped/part{number}.py", f"NUMBER = {number}")

    def load(number):
        if str(archive) not in sys.path:
            sys.path.append(str(archive))
        return __import__(f"shipped.part{number}", fromlist=["NUMBER"]).NUMBER

    assert [map_tasks(spark, load, [number]) for number in range(6)] == [[n] for n in range(6)]
