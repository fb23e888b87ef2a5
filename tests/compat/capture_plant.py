"""The parts of `capture.py` for tag tables, the Spark source and groups with voters."""

import asyncio
import json
import shutil

from bridge_harness.released_robots import start_broker
from broker_harness.persistent_topics import numbers, take
from polling import DEADLINE_S
from release_harness import plant as harness
from released import lake_digests, run
from service_harness.total_log import crash, service

from orderwire.pipeline import Lake
from orderwire.pipeline.spark.session import spark_session


def plant(folder):
    """A log with four records of `boiler`, and a tag table with them and the imported `boiler.csv`.

    The table remembers a decimal comma and a list of tags. Maintenance has sorted its files, except
    that of the last record.
    """
    listed = json.dumps({"points": [{"id": "flow", "val": 3.5, "q": "stale"}]})
    options = ("--decimal-comma", "--tag-list=path=points,name=id,value=val,quality=q")
    with start_broker(folder / "broker") as broker:
        harness.produce(broker.address, "boiler", '{"celsius": 60, "pump": "ON"}', "23,5", listed)
        harness.ingest(broker.address, folder, *options)
        (folder / "boiler.csv").write_text(harness.HISTORY)
        harness.import_file(folder)
        run("lake", "optimize", "--lake", folder / "lake")
        run("lake", "repair", "--lake", folder / "lake")
        harness.produce(broker.address, "boiler", b"\xff\0\1", first=3)
        harness.ingest(broker.address, folder)
    return {"lake": lake_digests(Lake(folder / "lake"))}


def checkpoints(folder):
    """A log with the numbers 0 to 3 in `a` and 0 to 2 in `b`, and two checkpoints of the source.

    `interrupted` ended in its first batch, which began at `a` 1 and `b` 2, before `a` had 3.
    `paused` has finished that batch, and then one that selected only `a`.
    """
    with start_broker(folder / "broker") as broker, spark_session() as spark:
        for topic in "ab":
            harness.count_up(broker.address, topic, range(3))
        start = json.dumps({"a": {"0": 1}, "b": {"0": 2}})
        rows = harness.stream(
            spark, broker.address, folder / "paused", "a,b", startingOffsets=start
        )
        assert rows == [("a", 1), ("a", 2), ("b", 2)]
        shutil.copytree(folder / "paused", folder / "interrupted")
        for commit in folder.glob("interrupted/commits/*"):
            commit.unlink()
        harness.count_up(broker.address, "a", [3])
        assert harness.stream(spark, broker.address, folder / "paused", "a") == [("a", 3)]
    return {}


def voters(folder):
    """The log of a group with voters, and the spool of its writer `client`, which has died.

    That writer wrote the samples 0 to 7, and a voter then wrote 8 and 9.
    The result has the token of each sample, from a reader that got them live.
    """

    async def write(brokers):
        options = {"client": {"spool": folder / "spool"}, "retention_ms": -1}
        async with service(brokers, "ledger", **options) as group:
            group.writer.write_many(numbers(8))
            samples, _ = [await take(reader, 8) for reader in group.readers]
            await group.client.flush_spool(DEADLINE_S)
            await crash(group.client)
            group.a.writer(group.topic).write_many(numbers(8, 10))
            await group.a.flush(DEADLINE_S)
            return [each.token for each in samples + await take(group.readers[0], 2)]

    with start_broker(folder / "broker") as broker:
        return {"tokens": asyncio.run(write(broker.address))}


PARTS = (plant, checkpoints, voters)
