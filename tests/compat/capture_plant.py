"""The parts of `capture.py` for tag tables and the Spark source."""

import json
import shutil

from bridge_harness.released_robots import start_broker
from release_harness import plant as harness
from released import lake_digests, run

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


PARTS = (plant, checkpoints)
