"""Rings, amended lakes and restored brokers continue. See `capture_incidents.py`."""

import contextlib
import json
from pathlib import Path

import pytest
from bridge_harness.released_bridges import BROKERS
from bridge_harness.released_robots import start_broker
from lake_harness.recorders import listed
from namespaces import network
from polling import DEADLINE_S
from release_harness import black_box, fleet
from released import digest, expected, releases_with, run, run_inline, stored_records, unpack

from orderwire import sync
from orderwire.broker.storage.restores import file_identity, read_uptime
from orderwire.pipeline import Lake, find_gaps
from orderwire.pipeline.account.lakes import combined, table_reports
from orderwire.records.node_graph import decode_graph
from orderwire.records.records import decode_header, series_of


@pytest.mark.needs("root")
@pytest.mark.parametrize("release", releases_with("ring"))
def test_a_ring_uploads_its_pending_window_and_serves_a_stored_request(release, tmp_path):
    folder, lake = unpack("ring", tmp_path, release), tmp_path / "lake"
    with network(1) as [host], host.entered(), contextlib.ExitStack() as stack:
        stack.enter_context(start_broker(folder / "broker", listen=BROKERS))
        robot = black_box.Robot(stack, host, folder / "spool")
        black_box.wait_for_windows(2)
        run_inline(*black_box.INGEST, "--lake", lake)
        assert black_box.numbers(lake, "camera") == [1, 2, 3, 6, 7]
        assert black_box.numbers(lake, "alarm") == [1]
        run(*black_box.fetch_command(*robot.film(9)), "--no-wait")
        run(*black_box.fetch_command(*expected("ring", release)["unrequested"]), "--wait")
        black_box.wait_for_windows(4)
        assert robot.bridge.stop() == 0
        run_inline(*black_box.INGEST, "--lake", lake)
    assert black_box.numbers(lake, "camera") == [1, 2, 3, 4, 5, 6, 7, 9]
    assert [gap for gap in find_gaps(Lake(lake)).gaps if gap.count] == []


@pytest.mark.needs("root")
@pytest.mark.parametrize("release", releases_with("latched"))
def test_a_window_has_the_latched_sample_of_an_overwritten_segment(release, tmp_path):
    folder, lake = unpack("latched", tmp_path, release), tmp_path / "lake"
    assert len([*folder.glob("spool/ring/*-1.db")]) == 1
    with network(1) as [host], host.entered(), contextlib.ExitStack() as stack:
        stack.enter_context(start_broker(folder / "broker", listen=BROKERS))
        robot = black_box.Robot(stack, host, folder / "spool", options=black_box.LATCHED)
        run(*black_box.fetch_command(*expected("latched", release)["frames"]), "--wait")
        assert robot.bridge.stop() == 0
        run_inline(*black_box.INGEST, "--lake", lake)
    assert black_box.numbers(lake, "calibration") == [7]
    assert black_box.numbers(lake, "camera") == [1, 2, 3]
    assert black_box.numbers(lake, "text") == black_box.numbers(lake, "count") == [*range(6)]


@pytest.mark.parametrize("release", releases_with("latched"))
def test_a_bridges_records_keep_their_series_and_their_node_graph(release, tmp_path):
    with start_broker(unpack("latched", tmp_path, release) / "broker") as broker:
        stored = [dict(each.headers()) for each in stored_records(broker.address, "robots")]
        with sync.Participant("ana", brokers=broker.address) as ana:
            reader = ana.reader(f"{black_box.NAME}/**", start="earliest")
            samples = [reader.take(DEADLINE_S) for _ in stored]
    assert [(each.topic, int(each.schema.decode(each.data)["data"])) for each in samples] == [
        (f"{black_box.NAME}/{topic}", number) for number in range(6) for topic in ("text", "count")
    ]
    headers = [decode_header(each["orderwire"]) for each in stored]
    series = [series_of(each.stream, each.causes) for each in headers]
    assert series[:2] == [None, None]  # a stream's first record lists its causes
    (identity,) = set(series[2:])
    assert identity is not None
    graphs = [decode_graph(each["dds-graph"]) for each in stored if "dds-graph" in each]
    assert {graph.revision for graph in graphs} == {1}
    (calibration,) = graphs[-1].nodes[0].inputs
    assert (calibration.topic, len(calibration.latched)) == (f"{black_box.NAME}/calibration", 1)


@pytest.mark.parametrize("release", releases_with("amended"))
def test_an_amended_lake_has_the_rows_and_gaps_of_its_release(release, tmp_path):
    lake, wanted = unpack("amended", tmp_path, release) / "fleet", expected("amended", release)
    for name, table in wanted["lake"].items():
        assert digest(Lake(lake).read_arrow(name), table["columns"]) == table
    fleet.assert_same_gaps(lake, wanted["gaps"])


@pytest.mark.parametrize("release", releases_with("amended"))
def test_an_ingest_keeps_strays_explanations_backfills_and_removals(release, tmp_path):
    folder = unpack("amended", tmp_path, release)
    with start_broker(folder / "broker") as broker:
        robot = fleet.recorder(broker.address, "r1", 1, serial=1)
        robot.write(17, value='{"n": "cooling"}')
        robot.write(18)
        robot.announce(18)
        del robot  # closes its clients
        fleet.ingest_account(broker.address, folder, "fleet")

    lake = Lake(folder / "fleet")
    rows = lake.read_arrow("heat").sort_by("_time")
    assert rows["n"].to_pylist() == [2, 3, 4, 6, 7, 8, 12, None, 14, 16, None, 18]
    assert rows["n__text"].drop_null().to_pylist() == ["overheated", "cooling"]
    report = find_gaps(lake)
    assert listed(report) == [("lost", 3, None, 8, 12), ("lost", 1, None, 14, 16)]
    reasons = [gap.explanation and gap.explanation.reason for gap in report.gaps]
    assert reasons == ["battery swap", None]
    assert listed(combined(table_reports(lake, recompute=True))) == listed(report)

    run_inline("ingest", "--lake", folder / "fleet", "--file", folder / "bags", "--robot=plant/r1")
    assert Lake(folder / "fleet").rows("heat") == len(rows)  # the erased row stays out


@pytest.mark.network
@pytest.mark.parametrize("release", releases_with("restored"))
def test_a_broker_remembers_its_restore_and_its_refused_logins(release, tmp_path, monkeypatch):
    monkeypatch.chdir(fleet.unpack_enrolled(tmp_path, release, "restored"))
    data = Path("broker")
    uptime = json.loads((data / "uptime.json").read_text())
    uptime["lock"] = file_identity(data / "lock")  # otherwise unpacking is a further restore
    (data / "uptime.json").write_text(json.dumps(uptime))
    with fleet.start_secured_broker() as broker:
        (listing,) = run("fleet", "restored", "--data", data)
        assert listing["refused"] == ["fleet/r7"]
        assert listing | expected("restored", release) == listing
        operator = ("--bootstrap", broker.address, fleet.ADMIN)
        run("fleet", "enrol", "fleet/r7", "r7.properties", *operator)
    assert run("fleet", "restored", "--data", data)[0]["refused"] == []
    assert read_uptime(data).backup_ms == uptime["backup_ms"] > 0
