"""Each sample is one row after the log has gone back to a backup, or the lake says otherwise."""

import shutil
from contextlib import closing

import pytest
from lake_harness.gap_commands import gaps, window
from lake_harness.plant import Plant
from lake_harness.recorders import Recorder, listed, totals

from orderwire.pipeline import Lake, Recovery, find_gaps
from orderwire.pipeline.erasure.device import Device
from orderwire.pipeline.erasure.erase import erase
from orderwire.server.broker import BrokerProcess


def restored(folder, kind, backed_up, lost, later):
    """Run each function on a plant, with an ingest before the restore and several after it."""
    site = None
    for step, write in enumerate([backed_up, lost, later]):
        with BrokerProcess.start(folder / ("backup" if step == 2 else "log")) as broker:
            plant = Plant(broker.address, folder / "lake", kind)
            plant.site, plant.logs = site = site or (plant.site, plant.logs)
            write(plant)
            plant.admin = plant.producer = None
            if step:
                rows_max = 2 if step == 2 else None
                plant.ingest(rows_max=rows_max, recovery=Recovery(accept_changed_topic=True))
        if step == 0:
            shutil.copytree(folder / "log", folder / "backup")
    return Lake(plant.root)


@pytest.mark.parametrize(
    ("kind", "table"),
    [("fleet", "heat"), ("typed", "plant"), ("raw", "raw_messages")],
    ids=["fleet", "typed", "raw"],
)
def test_numbered_samples_are_not_repeated(tmp_path, kind, table):
    def writing(*numbers):
        def write(plant):
            robot = Recorder(plant)
            robot.stream = 7
            robot.write(*numbers)

        return write

    # The writer sends 6 again, and 7 was lost with the log.
    lake = restored(tmp_path, kind, writing(1, 2, 3, 4), writing(5, 6), writing(6, 8, 9))
    assert lake.rows(table) == 8
    assert listed(find_gaps(lake)) == [("lost", 1, None, 6, 8)]


def test_erased_samples_do_not_return(tmp_path):
    def write(plant):
        Recorder(plant, shared=True).write(1, 2, 3)
        Recorder(plant, "r2", shared=True).write(1, 2)

    def erase_r1(plant):
        lake = Lake(plant.root)
        assert lake.rows("heat") == 10
        erase(lake, lake.tables(), Device([], [f"{plant.site}/r1/#"], []))
        assert lake.rows("heat") == 4

    assert restored(tmp_path, "fleet", write, write, erase_r1).rows("heat") == 4


def test_plain_records_that_may_be_repeated_are_reported(tmp_path):
    def write(plant):
        plant.write(next(iter(plant.logs), None) or plant.add_topic(), 3)

    lake = restored(tmp_path, "typed", write, write, lambda _: None)
    assert lake.rows("plant") == 9
    assert [gap[:3] for gap in listed(find_gaps(lake))] == [("duplicate", None, "changed_topic")]


def test_a_sample_that_is_logged_twice_is_reported_at_its_time(servers, tmp_path):
    with closing(Plant(servers, tmp_path, "typed")) as plant:
        robot = Recorder(plant)
        for numbers in range(1, 10), (4, 5, 10):
            robot.write(*numbers)
            robot.announce(numbers[-1])
            plant.ingest()
        report = find_gaps(Lake(tmp_path))
        assert (listed(report), totals(report)) == ([("duplicate", 2, None, 4, 5)], (10, 0, 0, 0))
        gaps(plant, status=1)
        gaps(plant, *window(6, 9), status=0)
