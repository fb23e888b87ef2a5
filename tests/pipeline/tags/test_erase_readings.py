"""`lake erase --readings`, on ingested and imported rows."""

import json
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from click.testing import CliRunner
from lake_harness.inline_spark import inline_spark
from lake_harness.plant import Plant
from lake_harness.recorders import Recorder, listed, totals

from orderwire.cli.main import main
from orderwire.pipeline import (
    Lake,
    LakeError,
    OptionError,
    Recovery,
    erase_readings,
    import_history,
    optimize,
)
from orderwire.pipeline.account.lakes import combined, table_reports
from orderwire.pipeline.erasure import erase as erasure
from orderwire.pipeline.maintenance import sorting
from orderwire.server.broker import BrokerProcess

HISTORY = """time,topic,tag,value
2025-10-25T10:59:59Z,hall 1/meter,kWh,1
2025-10-25T11:00:00Z,hall 1/meter,kWh,2
2025-10-25T12:03:07.25Z,hall 1/meter,kWh,0
2025-10-25T12:03:07.75Z,hall 1/meter,kWh,4
2025-10-25T12:03:08Z,hall 1/meter,kWh,unavailable
2025-10-25T16:00:00Z,hall 1/meter,kWh,6
2025-10-25T12:03:07.25Z,hall 1/meter,kWh.peak,0
2025-10-25T12:03:07.25Z,hall 1/meter/2,kWh,0
2025-10-25T12:03:07.25Z,hall 2/meter,kWh,0
2025-10-26T00:30:00Z,hall 1/meter,kWh,10
2025-10-26T01:30:00Z,hall 1/meter,kWh,11
"""
METER = "--readings", "hall 1/meter", "kWh"
BERLIN = "--time-zone=Europe/Berlin"


def erase(root, *options):
    return CliRunner().invoke(main, ["lake", "erase", f"--lake={root}", "--json", *options])


def erased(root, *options):
    done = erase(root, *options)
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)["tables"]["plant"]["rows"]


def rows(root, *columns):
    stored = Lake(root).read_arrow("plant").select(columns)
    return {tuple(row.values()) for row in stored.to_pylist()}


def load(root, text=HISTORY):
    (file := root.with_name("old.csv")).write_text(text)
    done = import_history(inline_spark(), Lake(root), file, "plant")
    assert done.errors == []
    return done.rows


@pytest.fixture
def imported(tmp_path):
    assert load(tmp_path / "lake") == 11
    return tmp_path / "lake"


@pytest.fixture
def plant(servers, tmp_path):
    with closing(Plant(servers, tmp_path / "lake", "typed")) as plant:
        yield plant


@pytest.mark.parametrize(
    ("options", "lines"),
    [
        ([*METER, "--at=2025-10-25T12:03:07Z"], {3, 4}),
        ([*METER, "--at=2025-10-25 14:03:07.2", BERLIN], {3}),
        ([*METER, "--at=1761393787250"], {3}),
        ([*METER, "--value=0"], {3}),
        ([*METER, "--value=unavailable"], {5}),
        ([*METER, "--start=2025-10-25 13:00", "--end=2025-10-25 18:00", BERLIN], {2, 3, 4, 5}),
        ([*METER, "--start=2025-10-26T02:15+01:00", BERLIN], {11}),
        ([*METER, "--end=2025-10-25T11:00"], {1}),
        (["--readings", "+/meter", "kWh", "--value=0.0"], {3, 9}),
        (["--readings", "hall 1/meter/#", "*", "--value=0"], {3, 7, 8}),
        ([*METER, "--readings", "hall 2/meter", "kWh", "--value=0"], {3, 9}),
    ],
)
def test_the_conditions_apply_together(imported, options, lines):
    def line_of(at, topic, tag):
        places = [each.split(",")[:3] for each in HISTORY.splitlines()[1:]]
        return [(datetime.fromisoformat(t), *rest) for t, *rest in places].index((at, topic, tag))

    version = Lake(imported).version("plant")
    assert erased(imported, *options, "--dry-run") == len(lines)
    assert Lake(imported).version("plant") == version
    assert erased(imported, *options) == len(lines)
    left = {line_of(*row) + 1 for row in rows(imported, "_time", "topic", "tag")}
    assert left == {*range(1, 12)} - lines
    assert load(imported) == len(lines)  # as after any other erasure


def test_it_shows_the_rows_in_the_zone_and_changes_nothing_without_a_match(imported):
    shown = erase(imported, *METER, "--value=0", BERLIN, "--dry-run").stderr
    assert shown == "2025-10-25 14:03:07.250000+02:00  hall 1/meter  kWh  0.0\n"
    assert "and 1 more" in erase(imported, "--readings", "#", "*", "--dry-run").stderr
    version = Lake(imported).version("plant")
    assert "no reading matches" in erase(imported, "--readings", "hall 1/meter", "kwh").stderr
    assert Lake(imported).version("plant") == version


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--topic=hall 1/meter", "--start=0"], "--start needs --readings"),
        (["--before=2026-01-01", "--value="], "--value needs --readings"),
        ([*METER, "--topic=hall 2/meter"], "cannot be joined"),
        ([*METER, "--before=2026-01-01"], "cannot be joined"),
        ([*METER, "--at=2025-10-25T12:03:07", "--end=2026-01-01"], "a range of its own"),
        ([*METER, "--at=2025-10-25"], "has no seconds"),
        ([*METER, "--start=2025-10-25", "--end=2025-10-25"], "is not after the start"),
        ([*METER, "--start=2025-10-26 02:30", BERLIN], "02:30:00+02:00 or 2025-10-26T02:30:00+01"),
        ([*METER, "--start=2025-03-30 02:30", BERLIN], "skip or repeat"),
        ([*METER, "--time-zone=Europe"], "not the name of a zone"),
        (["--readings", "", "kWh"], "is empty"),
    ],
)
def test_an_unclear_selection_erases_nothing(imported, options, message):
    done = erase(imported, *options)
    assert (done.exit_code, message in done.stderr) == (2, True), done.output
    assert Lake(imported).rows("plant") == 11


def test_the_function_needs_a_zone_and_reads_only_the_files_of_its_range(imported, monkeypatch):
    def counted(file, *rest):
        read.add(file)
        return file_batches(file, *rest)

    lake, read, file_batches = Lake(imported), set(), erasure.file_batches
    (old,) = lake.files("plant")
    load(imported, "time,topic,tag,value\n2025-12-01T00:00:00Z,hall 1/meter,kWh,0\n")
    monkeypatch.setattr(erasure, "file_batches", counted)
    meter = Lake(imported), "plant", "hall 1/meter", "kWh"
    with pytest.raises(OptionError, match="has no zone"):
        erase_readings(*meter, end=datetime(2025, 11, 1))
    with lake.lock("table.plant", "ingest"):
        assert erase_readings(*meter, value=0, dry_run=True) == 2
        with pytest.raises(LakeError, match="another ingest"):
            erase_readings(*meter)
    read.clear()
    assert erase_readings(*meter, value=0, end=datetime(2025, 11, 1, tzinfo=UTC)) == 1
    assert read == {old}


def test_a_table_of_another_format_is_refused(plant):
    plant.write(plant.add_topic())
    plant.ingest()
    assert "only a tag table has readings" in erase(plant.root, *METER).stderr


def test_the_future_is_relative_to_the_record_or_else_to_now(plant):
    now, topic = datetime.now(UTC), Recorder(plant).kafka_topic
    for number, (stated_h, sent_h) in enumerate([(-40, -48), (-48, -48), (8, 0), (0.02, 0)]):
        stated, sent = (now + timedelta(hours=each) for each in (stated_h, sent_h))
        value = json.dumps({"at": stated.isoformat(), "n": number})
        plant.producer.produce(topic, value, timestamp=int(sent.timestamp() * 1_000))
    plant.producer.flush()
    plant.ingest(payload_format="tags", time_field="at")
    times = ((now + timedelta(hours=each)).isoformat() for each in (-1, 1))
    load(plant.root, "time,topic,tag,value\n{},t,n,4\n{},t,n,5\n".format(*times))
    assert erased(plant.root, "--readings", "#", "*", "--future") == 3
    assert rows(plant.root, "number") == {(1,), (3,), (4,)}


@pytest.mark.parametrize("selector", [["--readings", "#", "a"], ["--match=tag=a"]])
def test_the_account_keeps_its_losses_and_gains_none(plant, selector):
    def account():
        reports = [table_reports(Lake(plant.root), recompute=each) for each in (False, True)]
        kept, recomputed = ((totals(it), listed(it)) for it in map(combined, reports))
        assert kept == recomputed
        return kept

    bridge = Recorder(plant, shared=True)
    bridge.write(1, 2, value='{"a": 1, "b": 2}')
    bridge.write(4, value='{"a": 3}')
    bridge.announce(4)
    plant.ingest(payload_format="tags")
    optimize(Lake(plant.root), "plant")
    before = account()
    assert [gap[:2] for gap in before[1]] == [("lost", 1)]

    assert erased(plant.root, *selector) == 3
    assert all(map(sorting.is_sorted, Lake(plant.root).files("plant")))
    assert (rows(plant.root, "tag", "_sequence"), account()) == ({("b", 1), ("b", 2)}, before)
    bridge.write(5, value='{"a": 5}')
    plant.ingest(payload_format="tags")
    assert (Lake(plant.root).rows("plant"), len(account()[1])) == (3, 1)
    Lake(plant.root).delta("plant").delete("_sequence = 2")
    assert {gap[:3] for gap in account()[1]} == {("lost", 1, None), ("lost", 1, "deleted")}


@pytest.mark.parametrize("days_apart", [0, 3])
@pytest.mark.parametrize("selector", [["--readings", "#", "a"], ["--match=tag=a"]])
def test_a_message_keeps_its_other_tag(plant, selector, days_apart):
    """With different days, the two readings are in different files."""
    sent_ms = 1_600_000_000_000
    times_ms = {"a": sent_ms - days_apart * 86_400_000, "b": sent_ms}
    values = [{"id": tag, "v": 0, "q": True, "t": at} for tag, at in times_ms.items()]
    bridge = Recorder(plant, shared=True)
    bridge.write(1, value=json.dumps({"timestamp": sent_ms, "values": values}))
    bridge.announce(1)
    plant.ingest(payload_format="tags")
    optimize(Lake(plant.root), "plant")
    assert erased(plant.root, *selector) == 1
    assert rows(plant.root, "tag") == {("b",)}
    for recompute in False, True:
        assert listed(combined(table_reports(Lake(plant.root), recompute=recompute))) == []


def test_a_log_that_is_read_again_brings_no_reading_back(tmp_path):
    site = None
    for log, numbers in ("first", (1, 2, 3)), ("second", (1, 2, 3, 4)):
        with BrokerProcess.start(tmp_path / log) as broker:
            plant = Plant(broker.address, tmp_path / "lake", "typed")
            plant.site = site = site or plant.site
            bridge = Recorder(plant)
            bridge.stream = 7
            for number in numbers:
                bridge.write(number, value='{"a": 0}' if number == 2 else '{"a": 0, "b": 1}')
            plant.admin = plant.producer = None
            plant.ingest(payload_format="tags", recovery=Recovery(accept_changed_topic=True))
        if log == "first":
            assert erased(plant.root, "--readings", "#", "a") == 3
    assert rows(plant.root, "tag", "_sequence") == {("b", 1), ("b", 3), ("a", 4), ("b", 4)}
    assert Lake(plant.root).rows("plant") == 4
    assert listed(combined(table_reports(Lake(plant.root), recompute=True))) == []
