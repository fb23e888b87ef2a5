"""A delta-spark stream that runs once a day reads each row of a maintained table once."""

import os
from threading import Event

import pytest
from pyspark.errors import StreamingQueryException

from orderwire.pipeline import optimize, vacuum
from orderwire.pipeline.maintenance import upkeep
from orderwire.pipeline.maintenance.expiry import erase_before

pytestmark = pytest.mark.spark
BATCHES_PER_DAY = 5
DAYS = [
    {"temp": 20, "state": "ON"},
    {"temp": 20.5, "state": 1, "site": {"hall": 2}},
    {"temp": "unavailable", "state": None, "site": "north"},
    {"temp": 2**70, "state": ["ON"], "site": {"hall": 2.5, "line": "a"}},
]


class Plant:
    """An ingest and a stream on one table. Days pass by making its files older."""

    def __init__(self, devices, delta, checkpoint):
        self.devices, self.delta, self.checkpoint = devices, delta, checkpoint
        self.root, self.sent, self.batches = devices.lake.root / "t", 0, {}

    def day(self, fields, **options):
        def stop_at_the_end(progress):
            if not progress.lag_records:
                stop.set()

        stop, numbers = Event(), range(self.sent, self.sent + BATCHES_PER_DAY)
        self.devices.send({str(n): {"n": n, **fields} for n in numbers})
        self.sent = numbers.stop
        following = {"interval_s": 1, "stop": stop, "on_progress": stop_at_the_end}
        self.devices.ingest(1, freeze_types=True, **following, **options)

    def wait(self, days):
        for file in self.root.rglob("*"):
            moment = file.stat().st_mtime - days * 86_400
            os.utime(file, (moment, moment))
        vacuum(self.devices.lake, "t")

    def night(self, **options):
        """Return the numbers of all rows that the stream has read so far."""

        def store(rows, batch):
            self.batches[batch] = [row["n"] for row in rows.collect()]

        rows = self.delta.readStream.format("delta").options(**options).load(str(self.root))
        writer = rows.writeStream.option("checkpointLocation", self.checkpoint).foreachBatch(store)
        writer.trigger(availableNow=True).start().awaitTermination()
        return sorted(n for each in self.batches.values() for n in each)


@pytest.fixture
def plant(devices, delta, checkpoint, monkeypatch):
    monkeypatch.setattr("orderwire.pipeline.storage.lake.CHECKPOINT_COMMITS", 4)
    monkeypatch.setattr("orderwire.pipeline.maintenance.compaction.TIER_FILES_MAX", 4)
    monkeypatch.setattr(upkeep, "CHECKPOINT_COMMITS", 4)
    return Plant(devices, delta, checkpoint)


@pytest.mark.parametrize(("nights", "pause_days"), [(2, 6), (9, 1), (7, 6)])
def test_each_row_is_read_once(plant, nights, pause_days):
    for night in range(nights):
        for fields in DAYS[:1] if night == 0 else DAYS[1:]:
            plant.day(fields)
        plant.wait(pause_days)
        assert plant.night() == [*range(plant.sent)]
    lake = plant.devices.lake
    assert len(lake.files("t")) < BATCHES_PER_DAY
    assert not (plant.root / "data/ingest/1").exists()
    assert (lake.commit_info("t", 1) is None) == (nights * pause_days > 40)


@pytest.mark.parametrize("option", ["ignoreDeletes", "skipChangeCommits"])
def test_a_stream_continues_past_the_removal_of_old_rows(plant, option):
    plant.day(DAYS[0])
    assert plant.night() == [*range(plant.sent)]
    lake = plant.devices.lake
    cutoff_ms = 1 + max(plant.devices.column("_timestamp_ms"))
    plant.day(DAYS[0])
    optimize(lake, "t")  # so that one file has old and new rows
    assert erase_before(lake, ["t"], cutoff_ms)[0]["t"] == BATCHES_PER_DAY
    plant.day(DAYS[0])
    plant.wait(days=1)
    if option == "skipChangeCommits":
        with pytest.raises(StreamingQueryException, match="DELTA_SOURCE_IGNORE_DELETE"):
            plant.night()
    assert plant.night(**{option: "true"}) == [*range(plant.sent)]
