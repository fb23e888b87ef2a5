"""`ingest --keep-days` and `lake erase --before` remove old rows, which is no loss."""

import json
import time
from collections import Counter
from contextlib import closing, nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from confluent_kafka.admin import NewTopic
from lake_harness.plant import Plant, Polls
from lake_harness.recorders import EPOCH, Recorder, listed
from polling import DEADLINE_S

from orderwire.cli import ingest as ingest_command
from orderwire.cli.main import main
from orderwire.pipeline import Lake, LakeError, Maintenance, find_gaps, vacuum
from orderwire.pipeline.account import horizon, readings
from orderwire.pipeline.account.horizon import Horizon
from orderwire.pipeline.account.lakes import combined, table_reports
from orderwire.pipeline.ingestion import status_watch
from orderwire.pipeline.maintenance import expiry, upkeep
from orderwire.pipeline.storage.delta_log import read_commit

DAY_S, DAY_MS = 86_400, 86_400_000
MONTH = Maintenance(keep_days=30)
YEAR_2099_MS = 4_070_908_800_000


def kinds(*names):
    return pytest.mark.parametrize("plant", names, indirect=True)


@pytest.fixture
def plant(request, servers, tmp_path):
    with closing(Plant(servers, tmp_path / "lake", getattr(request, "param", "typed"))) as plant:
        yield plant


@pytest.fixture
def clock(monkeypatch):
    """Adding to `days` moves this process's wall clock."""
    state, real_ns = SimpleNamespace(days=0), time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() + int(state.days * DAY_S * 1e9))
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)
    monkeypatch.setattr(expiry, "INTERVAL_MIN_S", 0)
    monkeypatch.setattr(expiry, "INTERVAL_MAX_S", 0)
    return state


def ago(days):
    return int((time.time() - days * DAY_S) * 1_000)


def write(plant, where, *times_ms, value=None):
    headers = {"orderwire-prefix": "/".join(where[0].split(".")[:2])}
    for time_ms in times_ms:
        number, plant.count = plant.count, plant.count + 1
        payload = value or json.dumps({"n": number})
        plant.producer.produce(where[0], payload, str(number), timestamp=time_ms, headers=headers)
        plant.logs[where].append(number)
    assert plant.producer.flush(DEADLINE_S) == 0


def add_topic(plant):
    """The broker must accept any time, and keep old records."""
    name = f"{plant.site}.d{len(plant.topics)}.{('heat', 'flow')[len(plant.topics) % 2]}"
    config = {"retention.ms": "-1", "message.timestamp.after.max.ms": str(YEAR_2099_MS)}
    plant.admin.create_topics([NewTopic(name, 1, 1, config=config)])[name].result(DEADLINE_S)
    plant.producer.list_topics(name, DEADLINE_S)
    plant.logs[name, 0] = []
    return name, 0


def losses(plant):
    report = combined(table_reports(Lake(plant.root), recompute=True))
    return [gap for gap in listed(report) if gap[0] != "dead_letter"]


def erase(plant, *options, status=0):
    done = CliRunner().invoke(main, ["lake", "erase", f"--lake={plant.root}", "--json", *options])
    assert done.exit_code == status, (done.output, done.exception)
    if status:
        return done.stderr
    return sum(each["rows"] for each in json.loads(done.stdout)["tables"].values())


@kinds("raw", "typed", "fleet")
def test_old_rows_go_while_the_ingest_runs_and_are_no_gap(plant, clock):
    def steps():
        assert plant.stored() == [1, 3, 5]
        write(plant, heat, ago(0))
        yield
        assert erase(plant, f"--before={ago(5)}", "--dry-run") == 2
        assert erase(plant, f"--before={ago(5)}") == 2
        write(plant, flow, ago(0))
        yield

    heat, flow, reports = add_topic(plant), add_topic(plant), []
    write(plant, heat, ago(30.1), ago(29.9))
    write(plant, flow, ago(400), ago(1))
    write(plant, flow, ago(40), ago(10), value="{")
    plant.ingest(Polls(steps()), maintenance=MONTH, on_progress=reports.append)
    assert sum(reports[-1].expired.values()) == 3
    assert (plant.stored(), losses(plant)) == ([3, 6, 7], [])
    assert erase(plant, f"--before={ago(-1)}") == 3
    lake = Lake(plant.root)
    for table in lake.tables():  # the history no longer shows who removed the rows
        lake.delta(table).create_checkpoint()
        vacuum(lake, table, 0)
    assert not list(plant.root.rglob("part-*.parquet"))
    write(plant, heat, ago(0))
    plant.ingest()
    assert (plant.stored(), losses(plant)) == ([8], [])


def test_a_partitioned_table_loses_whole_files_and_a_deletion_is_still_a_gap(plant):
    topic, lake = add_topic(plant), Lake(plant.root)
    write(plant, topic, ago(50), ago(40), ago(1), ago(0))
    plant.ingest(partition_by="_date")
    version = lake.version("plant")
    plant.ingest(maintenance=MONTH)
    assert (lake.version("plant"), plant.stored()) == (version + 1, [2, 3])
    actions = [kind for each in read_commit(lake.path("plant"), version + 1) for kind in each]
    assert sorted(actions) == ["commitInfo", "remove", "remove", "txn"]
    assert losses(plant) == []
    lake.delta("plant").delete("n = 2")
    assert [gap[2] for gap in losses(plant)] == ["deleted"]


def test_rows_with_wrong_clocks_stay_as_long_as_others(plant, clock):
    def steps():
        for clock.days in range(7, 36, 7):
            assert plant.stored()[:3] == [0, 1, 2]
            write(plant, topic, ago(0))
            yield

    topic = add_topic(plant)
    write(plant, topic, 1, ago(0), YEAR_2099_MS)
    write(plant, topic, ago(20), value='{"n": 3, "motor": {"rpm": 1}}')
    plant.ingest()
    plant.ingest(Polls(steps()), maintenance=MONTH)
    assert plant.stored() == [4, 5, 6, 7, 8]


def test_a_payloads_time_selects_rows_on_request_but_expires_no_fresh_one(plant, caplog):
    topic, lake = add_topic(plant), Lake(plant.root)
    for payload_ms, record_ms in (ago(900), ago(0)), (ago(1), ago(0)), (ago(900), ago(900)):
        write(plant, topic, record_ms, value=json.dumps({"n": plant.count, "at": payload_ms}))
    plant.ingest(time_field="at", maintenance=MONTH)
    assert plant.stored() == [0, 1]
    assert "1 rows of table plant were already old when they arrived" in caplog.text
    assert erase(plant, f"--before={ago(30)}") == 1
    assert lake.read_arrow("plant")["n"].to_pylist() == [1]


@pytest.mark.parametrize("days", [30, 3_650])
def test_a_clock_that_jumps_ahead_removes_nothing_early(plant, clock, caplog, days):
    topic = add_topic(plant)
    write(plant, topic, ago(29), ago(0))
    plant.ingest()
    clock.days = days
    for _ in range(3):
        write(plant, topic, ago(0))
        plant.ingest(maintenance=MONTH)
    assert plant.stored() == [0, 1, 2, 3, 4]
    assert "In case it is wrong" in caplog.text


@kinds("raw", "typed", "fleet")
def test_a_weekly_ingest_without_new_records_removes_rows_and_frees_their_files(plant, clock):
    for topic in add_topic(plant), add_topic(plant):
        write(plant, topic, ago(0))
    for clock.days in 0, 7, 14:
        plant.ingest(maintenance=Maintenance(keep_days=10))
        assert plant.stored() == ([0, 1] if clock.days < 10 else [])
    clock.days = 21.1
    plant.ingest(maintenance=Maintenance(keep_days=10))
    assert not list(plant.root.rglob("data/**/*.parquet"))


def test_records_from_throughout_a_first_pause_show_that_it_has_passed(plant, clock, caplog):
    topic = add_topic(plant)
    write(plant, topic, ago(0))
    settings = Maintenance(keep_days=7.5, retain_hours=0)
    plant.ingest(maintenance=settings)
    clock.days = 30
    write(plant, topic, *map(ago, range(29, -1, -1)))
    plant.ingest(maintenance=settings)
    assert plant.stored() == list(range(23, 31))
    assert "the clock has moved" not in caplog.text
    assert sorted(map(str, plant.root.rglob("part-*"))) == Lake(plant.root).files("plant")


@kinds("raw")
def test_an_ingest_of_raw_messages_removes_only_its_own_topics(plant):
    heat, flow = add_topic(plant), add_topic(plant)
    for topic in heat, flow:
        write(plant, topic, ago(40), ago(0))
    plant.ingest()
    plant.ingest(topics=[heat[0]], maintenance=MONTH)
    plant.ingest()
    assert (plant.stored(), losses(plant)) == ([1, 2, 3], [])


@kinds("upsert")
def test_an_upserted_table_keeps_its_rows_and_loses_old_dead_letters(plant, tmp_path, monkeypatch):
    topic = add_topic(plant)
    write(plant, topic, ago(40))
    write(plant, topic, ago(40), value="{")
    (file := tmp_path / "ingest.toml").write_text(
        f'address = "{plant.servers}"\ntopic = "{topic[0]}"\ntable = "plant"\nlake = "lake"\n'
        "upsert = true\nkeep-days = 30\nretain-hours = 24"
    )
    monkeypatch.setattr(ingest_command, "session", lambda *_: nullcontext(plant.spark))
    done = CliRunner().invoke(main, ["ingest", f"--config={file}", "--json"])
    assert json.loads(done.stdout)["expired"] == {"plant_dead_letters": 1}, done.output
    assert (erase(plant, f"--before={ago(0)}"), plant.stored(), losses(plant)) == (0, [0], [])
    assert "omit --key" in erase(plant, "--before=2024-01-01", "--key=0", status=2)
    assert "neither a time" in erase(plant, "--before=yesterday", status=2)


@kinds("typed", "fleet")
def test_the_disk_use_levels_off_over_months(plant, clock, monkeypatch):
    """Each poll is two days later. It finds a new run of a bridge, a loss and a dead letter."""

    def steps():
        for poll in range(1, 46):
            robot = Recorder(plant, f"r{poll % 2}", began=int(time.time() - EPOCH / 1e9))
            robot.write(1, 2, 4)
            robot.write(5, value="{")
            robot.announce(5, state="stopped")
            yield
            clock.days += 2
            if poll % 15 == 0:
                sizes.append(stored_bytes())

    def stored_bytes():
        found = Counter()
        for file in filter(Path.is_file, plant.root.rglob("*")):
            kind = {"_account", "_delta_log", "_ingest"}.intersection(file.parts) or {"rows"}
            found[min(kind)] += file.stat().st_size
        return found

    monkeypatch.setattr(readings, "ARCHIVED_RUNS_MIN", 2)
    monkeypatch.setattr(status_watch, "INTERVAL_MAX_S", 0)
    monkeypatch.setattr(upkeep, "VACUUM_INTERVAL_MAX_S", 0)
    monkeypatch.setattr("orderwire.pipeline.journal.journal.PARTIAL_RECORDS_MAX", 4)
    for module in "storage.lake", "maintenance.upkeep", "ingestion.fleet.destination":
        monkeypatch.setattr(f"orderwire.pipeline.{module}.CHECKPOINT_COMMITS", 5)
    sizes, settings = [], Maintenance(keep_days=10, retain_hours=0, override_retention=True)
    plant.ingest(Polls(steps()), maintenance=settings)
    print(sizes)
    assert all(size < 1.5 * sizes[0][kind] for kind, size in sizes[-1].items()), sizes
    lost = [gap for gap in find_gaps(Lake(plant.root)).gaps if gap.state == "lost"]
    assert [gap.count for gap in lost] == [1] * 6  # those of 10 days, and of this poll


def test_a_horizon_of_version_1_is_read(tmp_path):
    (file := tmp_path / "_account" / "horizon" / "table.json").parent.mkdir(parents=True)
    file.write_text('{"version":1,"before_ms":5,"clock_ms":9,"jumps":[[6,8]]}\n')
    assert horizon.load(tmp_path, "table") == Horizon(before_ms=5, clock_ms=9, jumps=((6, 8),))
    evidence = '"pauses":[[1,2]],"boot_id":"b","uptime_ms":3,"uptime_counts_pauses":true'
    file.write_text(f'{{"version":1,{evidence}}}')
    assert horizon.load(tmp_path, "table") == Horizon(
        pauses=((1, 2),), boot_id="b", uptime_ms=3, uptime_counts_pauses=True
    )
    file.write_text('{"version":2}')
    with pytest.raises(LakeError, match="upgrade Orderwire"):
        horizon.load(tmp_path, "table")
