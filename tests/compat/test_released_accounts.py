"""Accounts, status records, decoding options and dead letters continue. See `capture_fleet.py`."""

from datetime import UTC, datetime

import pytest
import released
from bridge_harness.released_robots import start_broker
from confluent_kafka import Producer
from lake_harness.inline_spark import inline_spark
from lake_harness.recorders import listed, totals
from polling import DEADLINE_S
from release_harness import fleet
from released import expected, releases_with, unpack
from web_harness.console import console

from orderwire.pipeline import Lake, TopicSource, find_gaps, ingest_fleet
from orderwire.pipeline.account.lakes import combined, table_reports

each_account = pytest.mark.parametrize("release", releases_with("account"))
each_lake = pytest.mark.parametrize("name", fleet.ACCOUNT_LAKES)


@each_account
@each_lake
def test_a_lake_reports_the_gaps_that_its_release_reported(name, release, tmp_path):
    lake = unpack("account", tmp_path, release) / name
    fleet.assert_same_gaps(lake, expected("account", release)[name])


@pytest.fixture(scope="module", params=releases_with("account"))
def continued_log(request, tmp_path_factory):
    """The fixture's folder and broker, after `plant/r1` has uploaded all but one pending sample."""
    folder = unpack("account", tmp_path_factory.mktemp("account"), request.param)
    with start_broker(folder / "broker") as broker:
        robot = fleet.recorder(broker.address, "r1", 1, serial=1)
        robot.write(202, 203, 205)
        del robot  # closes its clients
        yield folder, broker.address


@each_lake
def test_an_ingest_continues_the_account(name, continued_log):
    folder, brokers = continued_log
    fleet.ingest_account(brokers, folder, name)
    lake, letters = Lake(folder / name), int(name != "raw")
    report = find_gaps(lake)
    assert (totals(report), report.warnings) == ((107 - letters, letters, 114, 0), ())
    assert combined(table_reports(lake, recompute=True)) == report

    def losses(source):
        gaps = zip(report.gaps, listed(report), strict=True)
        return [row for gap, row in gaps if (gap.source, gap.state) == (source, "lost")]

    assert losses("plant/r1") == [
        ("lost", 7, "queue", 0, 1),
        *(("lost", 1, None, number, number + 2) for number in range(1, 199, 2)),
        ("lost", 1, None, 203, 205),
    ]
    # Only the log's status records show these.
    assert set(losses("plant/r2")) == {("lost", 5, "queue", 2, 3), ("lost", 2, None, 2, 4)}


@each_account
def test_the_fleet_page_shows_stored_status_records(release, tmp_path):
    with (
        start_broker(unpack("account", tmp_path, release) / "broker") as broker,
        console(f"--brokers={broker.address}") as api,
    ):
        rows = api.rows("fleet/sources", lambda rows: len(rows) == 2, sort="source")
    columns = ("source", "kinds", "participants", "written", "reasons")
    assert [[row[column] for column in columns] for row in rows] == [
        ["plant/r1", ["ros2"], ["bridge"], 205, {"queue": 7}],
        ["plant/r2", ["ros2"], ["bridge"], 4, {"queue": 5}],
    ]
    assert rows[1]["state"] == "stopped"


@pytest.mark.parametrize("release", releases_with("devices"))
def test_a_table_remembers_how_to_read_its_devices(release, tmp_path):
    folder = unpack("devices", tmp_path, release)
    with start_broker(folder / "broker") as broker:
        producer = Producer({"bootstrap.servers": broker.address, "log_level": 0})
        for record in (
            '{"id": 2, "heat": "23,5", "at": "2026-01-01T12:00:00", "unit": "€"}',
            '{"id": 3, "heat": "n/a"}',
        ):
            producer.produce("devices", record.encode("cp1252"))
        assert producer.flush(DEADLINE_S) == 0
        target = ("--lake", folder / "lake", "--topic=devices", "--table=devices")
        released.run_inline("ingest", "--bootstrap", broker.address, *target)
    rows = Lake(folder / "lake").read_arrow("devices").sort_by("id")
    assert rows.select(["heat", "at", "unit"]).to_pydict() == {
        "heat": [1234.5, 23.5, None],
        "at": [datetime(2026, 7, 1, 10, tzinfo=UTC), datetime(2026, 1, 1, 11, tzinfo=UTC), None],
        "unit": ["°C", "€", None],
    }


@pytest.mark.parametrize("release", releases_with("definitions"))
def test_dead_letters_become_rows_with_their_late_definitions(release, tmp_path):
    folder = unpack("definitions", tmp_path, release)
    lake, topics = Lake(folder / "lake"), expected("definitions", release)["topics"]
    with start_broker(folder / "broker") as broker:

        def heats():
            source = TopicSource(bootstrap=broker.address)
            ingest_fleet(inline_spark(), source, lake, topics=topics)
            return sorted(lake.read_arrow("state")["heat"].to_pylist())

        assert heats() == [60]
        fleet.define_late(broker.address, topics[0], fleet.LATE_TICKET)
        assert heats() == [60, 70]
    assert lake.rows("state_dead_letters") == 0
