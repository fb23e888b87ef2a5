"""SQLite bags without definitions, from several releases of ROS 2."""

import pytest
from bag_harness import HUMBLE_RANGE, JAZZY_RANGE, RANGE, write_db3

from orderwire.pipeline import Lake, ingest_files


@pytest.mark.spark
def test_each_bag_is_decoded_with_the_definition_of_its_release(spark, tmp_path):
    files = [
        write_db3(tmp_path / f"{time}.db3", [("/sonar", RANGE, time, payload)])
        for time, payload in enumerate([HUMBLE_RANGE, JAZZY_RANGE])
    ]
    lake = Lake(tmp_path / "lake")
    assert ingest_files(spark, lake, files).rows == {"sonar": 2}
    rows = lake.read_arrow("sonar").sort_by("_log_time_ns").to_pylist()
    assert [(row["range"], row["variance"]) for row in rows] == [(1.5, None), (1.5, 0.25)]
