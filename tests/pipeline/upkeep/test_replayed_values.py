"""A retained value that an MQTT server has replayed is no new reading in a table."""

import time

import pytest
from lake_harness.gap_commands import run

from orderwire.pipeline import find_gaps
from orderwire.server.console.tables import lakes
from orderwire.server.console.tables.view import View

REPLAYED, SUPERSEDED = [("mqtt-replayed", b"1")], [("mqtt-replayed", b"superseded")]


def test_it_has_only_its_own_time_and_is_not_charted_at_that_of_its_record(devices):
    devices.send({"meter": {"n": 144}})
    devices.send({"meter": {"n": 143}}, headers=SUPERSEDED)
    devices.send({"a": {"n": 1}, "b": {"n": 2, "at": "2025-01-01T00:00:00Z"}}, headers=REPLAYED)
    devices.ingest(time_field="at", partition_by=["_date"])
    rows = {row["n"]: row for row in devices.lake.read_arrow("t").to_pylist()}
    assert {n for n, row in rows.items() if row["_time"] is None} == {1, 143}
    assert rows[2]["_time"].year == 2025
    assert all(row["_date"] for row in rows.values())

    view = View(lake=str(devices.lake.root), table="t", column=["n"])
    history = lakes.read([view.lake], "history", view)
    assert history["rows"] == 2


def test_a_row_without_a_time_is_counted_and_ages_with_its_record(devices):
    before_ms = time.time_ns() // 10**6 - 1_000
    devices.send({"a": {"n": 1}}, headers=REPLAYED)
    devices.ingest()
    report = find_gaps(devices.lake)
    assert (report.gaps, report.coverage[0].rows) == ((), 1)
    for cutoff_ms, rows in (before_ms, 1), (time.time_ns() // 10**6, 0):
        run("lake", "erase", f"--lake={devices.lake.root}", f"--before={cutoff_ms}")
        assert devices.lake.rows("t") == rows


@pytest.mark.parametrize("rows_max", [1, None])
def test_only_a_superseded_value_leaves_an_upserted_row(devices, rows_max):
    devices.send({"meter": {"n": 144}, "valve": {"n": 1}})
    devices.send({"meter": {"n": 143}}, headers=SUPERSEDED)
    devices.send({"valve": {"n": 2}}, headers=REPLAYED)
    devices.ingest(rows_max, upsert=True)
    assert devices.column("n") == [2, 144]
