"""`ingest --exclude` leaves topics out of the tables, and out of `lake gaps`."""

import json
from contextlib import closing, nullcontext

import pytest
from click.testing import CliRunner
from lake_harness.plant import KINDS, Plant, Polls
from lake_harness.recorders import Recorder, at, listed
from loopback import free_members

from orderwire import Fifo, Persistent, Topic
from orderwire.cli import ingest as ingest_command
from orderwire.cli.main import main
from orderwire.pipeline import Lake, OptionError, find_gaps
from orderwire.pipeline.account.lakes import combined, table_reports
from orderwire.pipeline.log.exclusion import Exclusion
from orderwire.records.status.records import Drop
from orderwire.sync import Participant


@pytest.fixture
def plant(request, servers, tmp_path):
    with closing(Plant(servers, tmp_path / "lake", getattr(request, "param", "typed"))) as plant:
        yield plant


@pytest.mark.parametrize(
    ("pattern", "excluded", "kept"),
    [
        ("hall/#", ["hall", "hall/a/b"], ["halls/a"]),
        ("hall/*/temp", ["hall/a/temp"], ["hall/temp"]),
        ("/imu/data", ["imu/data", "%/imu/data"], ["imu/data/raw"]),
        ("hall 1/temp", ["hall%201/temp"], ["hall/temp"]),
        ("shop.orders", ["shop/orders"], ["shop-orders"]),
        ("orders-.*", ["orders-eu"], ["orders"]),
        ("hall/**", ["hall/a/**", "hall/*"], ["**", "*/a"]),
    ],
)
def test_patterns_have_the_notations_of_a_selection(pattern, excluded, kept):
    assert list(filter(Exclusion(pattern).covers, excluded + kept)) == excluded


@pytest.mark.parametrize("pattern", ["", "orders-(", None])
def test_an_invalid_pattern_is_refused(pattern):
    with pytest.raises(OptionError, match=r"exclude|regular expression"):
        Exclusion([pattern])


@pytest.mark.parametrize("plant", KINDS, indirect=True)
def test_present_and_later_topics_are_left_out_until_they_are_wanted(plant):
    def later():
        plant.write(plant.add_topic())
        plant.write(plant.add_topic())
        yield

    plant.write(plant.add_topic())
    plant.write(plant.add_topic())
    plant.ingest(Polls(later()), exclude=f"{plant.site}/+/flow")
    assert (plant.stored(), listed(find_gaps(Lake(plant.root)))) == ([0, 2], [])
    with pytest.raises(OptionError, match="leaves out all"):
        plant.ingest(exclude=["#"])
    plant.ingest()
    assert plant.stored() == [0, 1, 2, 3]


@pytest.mark.parametrize("plant", KINDS, indirect=True)
def test_topics_within_a_shared_kafka_topic_are_left_out(plant):
    site, durability = plant.site, Persistent(kafka_topic=f"all-{plant.site}")
    with Participant(site, brokers=plant.servers, members=free_members(site)) as bridge:
        writer = bridge.writer(Topic(f"{site}/**", Fifo(), durability=durability))
        for number, name in enumerate(["bridge/log", "heat", "bridge/state", "flow", "bridge"]):
            value = b"{" if "bridge" in name else json.dumps({"n": number}).encode()
            writer.write(value, key=f"{site}/{name}")
    plant.ingest(exclude=f"{site}/bridge/#", rows_max=1)
    lake = Lake(plant.root)
    rows = [row for table in lake.tables() for row in lake.read_arrow(table).to_pylist()]
    assert sorted(row.get("_offset", row.get("offset")) for row in rows) == [1, 3]
    assert listed(combined(table_reports(lake, recompute=True))) == []


def test_a_file_excludes_a_topic_with_its_backlog_and_its_losses(plant, tmp_path, monkeypatch):
    wanted, unwanted = Recorder(plant, "r1"), Recorder(plant, "r2")
    wanted.write(1, 3)
    wanted.announce(3)
    unwanted.write(2)
    plant.ingest()
    unwanted.write(4)
    unwanted.announce(6, drops=[Drop(unwanted.topic, "queue", at(2), at(3), 160)])
    (file := tmp_path / "ingest.toml").write_text(
        f'address = "{plant.servers}"\ntopic = "{plant.site}/#"\ntable = "plant"\nlake = "lake"\n'
        f'exclude = ["{plant.site}/r2/#", "other"]'
    )
    monkeypatch.setattr(ingest_command, "session", lambda *_: nullcontext(plant.spark))
    done = CliRunner().invoke(main, ["ingest", f"--config={file}"], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    assert Lake(plant.root).rows("plant") == 3
    assert [(gap.topic, gap.count) for gap in find_gaps(Lake(plant.root)).gaps] == [
        (wanted.topic, 1)
    ]
