"""What all kinds of ingest have in common, on a real broker and without a JVM."""

import json
import shutil
from contextlib import closing

import pytest
from bag_harness import TEXT, text, write_mcap
from click.testing import CliRunner
from lake_harness.inline_spark import inline_spark
from lake_harness.plant import KINDS, Plant, Polls, expired_leases
from loopback import free_members
from polling import DEADLINE_S

from orderwire import Fifo, Persistent, Schema, Topic
from orderwire.cli.main import main
from orderwire.pipeline import (
    DataLossError,
    Lake,
    LakeError,
    Recovery,
    TopicChangedError,
    find_gaps,
    ingest_files,
    status,
    vacuum,
)
from orderwire.pipeline.ingestion.bags import ingest as bags
from orderwire.server.broker import BrokerProcess
from orderwire.sync import Participant

JOURNAL = "orderwire.pipeline.journal"


@pytest.fixture(params=KINDS)
def plant(request, servers, tmp_path):
    with closing(Plant(servers, tmp_path / "lake", request.param)) as made:
        yield made


def only(*kinds):
    return pytest.mark.parametrize("plant", kinds, indirect=True)


def versions(plant):
    lake = Lake(plant.root)
    return {name: lake.version(name) for name in lake.tables() if lake.rows(name)}


def test_a_stalled_ingest_resumes_after_a_takeover(plant):
    def polls():
        plant.write(where, 1)
        plant.ingest()
        plant.write(where, 3)
        yield

    plant.write(where := plant.add_topic())
    with expired_leases():
        plant.ingest(Polls(polls()))
    assert plant.stored() == list(range(5))


@only("raw", "typed", "fleet")
@pytest.mark.parametrize("new", ["topic", "partition", "first topic"])
def test_records_that_expired_before_they_were_seen_are_a_gap(plant, new):
    if new != "first topic":
        plant.write(plant.add_topic())
    plant.ingest(Polls(iter(())))
    before = plant.count
    where = plant.add_partition(plant.topics[0]) if new == "partition" else plant.add_topic()
    plant.write(where, 10)
    plant.expire(where, 6)
    with pytest.raises(DataLossError, match="6 records at offsets 0 to 5"):
        plant.ingest()
    (gap,) = plant.ingest(skip_gaps=True).skipped
    assert (gap.topic, gap.partition, gap.start, gap.end) == (*where, 0, 6)
    assert plant.stored() == [*range(before), *range(before + 6, before + 10)]


@only("raw", "typed", "fleet")
def test_the_first_ingest_begins_with_the_records_that_exist(plant):
    plant.write(where := plant.add_topic(), 3)
    plant.expire(where, 3)
    assert plant.ingest().skipped == ()
    plant.write(where)
    assert plant.ingest().skipped == ()
    assert plant.stored() == [3]


def test_many_topics_take_one_commit_and_an_idle_poll_takes_no_job(plant, monkeypatch):
    for _ in range(18):
        plant.write(plant.add_topic())
    plant.ingest()
    assert set(versions(plant).values()) == {1}
    monkeypatch.setattr("orderwire.pipeline.log.shares.ONE_TASK_ROWS_MAX", 0)
    for where in list(plant.logs)[:10]:
        plant.write(where)
    plant.ingest()
    monkeypatch.setattr(plant.spark.sparkContext, "parallelize", lambda *_: pytest.fail("a job"))
    plant.ingest(Polls(iter([None])))
    assert set(versions(plant).values()) == {2}
    assert plant.stored() == list(range(28))


@only("upsert")
def test_topics_of_one_batch_have_their_own_keys_and_common_types(plant):
    a, b, c = (plant.add_topic()[0] for _ in range(3))
    for values in ({a: 1, b: 2, c: 3}, {a: 4, b: 5.5}):
        for topic, value in values.items():
            plant.producer.produce(topic, json.dumps({"n": value}), "key")
        assert plant.producer.flush(DEADLINE_S) == 0
        plant.ingest()
    assert Lake(plant.root).read_arrow("plant").sort_by("_topic")["n"].to_pylist() == [4, 5.5, 3]


@only("typed")
def test_a_batch_of_large_records_is_divided_among_tasks(plant, monkeypatch):
    monkeypatch.setattr("orderwire.pipeline.log.shares.ONE_TASK_BYTES_MAX", 10)
    plant.write(plant.add_topic(), 2)
    plant.write(plant.add_topic(), 2)
    plant.ingest()
    assert len(Lake(plant.root).files("plant")) == 2
    assert plant.stored() == list(range(4))


@only("raw")
def test_ingests_of_different_topics_share_raw_messages(plant):
    def polls():
        for _ in range(2):
            plant.write(first)
            plant.write(second)
            plant.ingest(topics=[second[0]])
            yield

    first, second = plant.add_topic(), plant.add_topic()
    assert plant.ingest(Polls(polls()), topics=[first[0]]).raw_messages == 2
    assert plant.ingest().raw_messages == 0
    assert plant.stored() == list(range(4))


@only("typed")
def test_a_topic_that_is_recreated_while_followed_is_refused(plant):
    def polls():
        plant.admin.delete_topics(plant.topics)[where[0]].result(DEADLINE_S)
        plant.logs.clear()
        plant.producer = type(plant.producer)(plant.settings)
        plant.write(plant.add_topic(), 3)
        yield

    plant.write(where := plant.add_topic())
    with pytest.raises(TopicChangedError):
        plant.ingest(Polls(polls()))


@pytest.mark.parametrize("kind", ["typed", "raw", "fleet"])
def test_following_waits_for_the_broker(kind, tmp_path, monkeypatch):
    def polls():
        nonlocal broker
        broker.kill()
        with monkeypatch.context() as patch:
            patch.setattr("orderwire.pipeline.log.kafka_client.REQUEST_SECONDS_MAX", 0.05)
            yield
            yield
        broker = BrokerProcess.start(tmp_path / "log", listen=address)
        plant.write(where, 2)
        yield

    address, reports = free_members("broker")["broker"], []
    broker = BrokerProcess.start(tmp_path / "log", listen=address)
    try:
        with closing(Plant(address, tmp_path / "lake", kind)) as plant:
            plant.write(where := plant.add_topic())
            plant.ingest(Polls(polls()), on_progress=reports.append)
    finally:
        broker.stop()
    assert plant.stored() == [0, 1, 2]
    assert [bool(each.outage) for each in reports] == [False, True, True, False]


@only("raw", "upsert")
def test_the_position_survives_its_history_and_does_not_grow(plant, monkeypatch):
    monkeypatch.setattr(f"{JOURNAL}.journal.PARTIAL_RECORDS_MAX", 3)
    plant.write(idle := plant.add_topic())
    plant.write(busy := plant.add_topic(), 7)
    plant.ingest(rows_max=1)
    lake, (table,) = Lake(plant.root), versions(plant)
    delta = lake.delta(table)
    delta.alter.set_table_properties({"delta.logRetentionDuration": "interval 0 seconds"})
    delta.create_checkpoint()
    delta.cleanup_metadata()
    vacuum(lake, table, 0)
    kept = sorted(file.name for file in (lake.path(table) / "_ingest/ingest").iterdir())
    assert kept == ["4.json", "5.json", "6.json"]
    assert status(lake, table).offsets == {idle[0]: {0: 1}, busy[0]: {0: 7}}
    plant.write(idle)
    plant.ingest()
    assert plant.stored() == list(range(9))


@only("typed")
def test_a_lost_position_is_refused(plant, monkeypatch):
    monkeypatch.setattr(f"{JOURNAL}.records.PLAIN_TOPICS_MAX", 0)
    plant.write(plant.add_topic())
    plant.ingest()
    shutil.rmtree(plant.root / "plant/_ingest")
    with pytest.raises(LakeError, match="no longer records which offsets"):
        plant.ingest()


@only("fleet")
@pytest.mark.parametrize(("is_accepted", "stored"), [(False, [0, 1, 2]), (True, [0, 2])])
def test_a_restored_table_of_a_fleet_is_filled_unless_accepted(plant, is_accepted, stored):
    plant.write(where := plant.add_topic(), 2)
    plant.ingest(rows_max=1)
    Lake(plant.root).delta("heat").restore(1)
    plant.ingest(recovery=Recovery(accept_deleted_rows=is_accepted))
    plant.write(where)
    plant.ingest()
    assert plant.stored() == stored


@pytest.fixture
def bridge(plant):
    """Write to one shared Kafka topic, as a bridge with a prefix does."""
    durability = Persistent(kafka_topic=f"all-{plant.site}")
    with Participant("b", members=free_members("b"), brokers=plant.servers) as member:

        def publish(prefix, data=b"{}", schema=None):
            writer = member.writer(
                Topic(f"{prefix}/**", Fifo(), durability=durability, schema=schema)
            )
            writer.write(data, key=f"{prefix}/heat", headers={"orderwire-prefix": prefix})
            writer.flush()

        yield publish


@only("raw", "typed", "fleet")
def test_a_wrong_prefix_does_not_deselect_a_kafka_topic(plant, bridge):
    def polls():
        bridge(f"mis{plant.site}/r2")
        bridge(f"{plant.site}/r3")
        yield

    bridge(f"{plant.site}/r1")
    plant.ingest(Polls(polls()))
    lake, (table,) = Lake(plant.root), versions(plant)
    assert lake.rows(table) == 3
    bridge(f"{plant.site}/r4")
    plant.ingest()
    assert lake.rows(table) == 4


@only("typed")
def test_an_operator_removes_an_alias(plant, bridge):
    def aliases(*options):
        return CliRunner().invoke(main, ["topic", "aliases", "--address", plant.servers, *options])

    bridge(f"{plant.site}/r1")
    bridge(f"mis{plant.site}")
    wrong = f"mis{plant.site}/** in all-{plant.site}"
    assert plant.ingest().rows == 1
    assert f"'{wrong}': all-{plant.site}" in aliases().stdout
    assert json.loads(aliases("--remove", wrong, "--json").stdout)["removed"] == [wrong]
    assert "has no alias" in aliases("--remove", wrong).stderr
    assert (plant.ingest().rows, find_gaps(Lake(plant.root)).gaps) == (0, ())
    plant.root = plant.root.with_name("new")
    assert plant.ingest().rows == 2


@only("fleet")
def test_a_fleet_retries_dead_letters_with_a_later_definition(plant, bridge, tmp_path):
    undefined, robot = Schema("plant_msgs/msg/Heat", "cdr", "ros2msg", b""), f"{plant.site}/r1"
    bridge(robot, b"\0\1\0\0\7\0\0\0", undefined)
    bridge(f"{plant.site}/r2", b"{")
    assert plant.ingest().rows == {"heat_dead_letters": 2}
    (folder := tmp_path / "plant_msgs/msg").mkdir(parents=True)
    (folder / "Heat.msg").write_text("int32 celsius")
    for _ in range(2):
        plant.ingest(retry_dead_letters=True, types=folder.parent)
    lake = Lake(plant.root)
    rows = lake.read_arrow("heat", columns=["celsius", "_robot", "_topic_name"]).to_pylist()
    assert rows == [{"celsius": 7, "_robot": robot, "_topic_name": f"{robot}/heat"}]
    assert lake.read_arrow("heat_dead_letters")["value"].to_pylist() == [b"{"]


def test_a_stalled_ingest_of_files_repeats_no_message(tmp_path, monkeypatch):
    files = [tmp_path / "0.mcap", tmp_path / "1.mcap"]
    for number, file in enumerate(files):
        write_mcap(file, [("/a", TEXT, number, text(number))])

    def stall(*arguments):
        monkeypatch.undo()
        ingest_files(inline_spark(), Lake(tmp_path / "lake"), files)
        yield from run_rounds(*arguments)

    run_rounds = bags._Run.rounds
    monkeypatch.setattr(bags._Run, "rounds", stall)
    with expired_leases():
        done = ingest_files(inline_spark(), lake := Lake(tmp_path / "lake"), files[0])
    assert lake.rows("a") == 2
    assert "another ingest of files has committed" in done.damage[0]


@only("typed", "raw")
def test_a_backlog_is_divided_among_the_slots_that_exist_by_then(plant, monkeypatch):
    def polls():
        monkeypatch.setattr(type(plant.spark.sparkContext), "defaultParallelism", 4)
        plant.write(quiet, 4)
        plant.fields = {"image": "x" * 250_000}
        plant.write(busy, 40)
        yield

    busy, quiet = plant.add_topic(), plant.add_topic()
    plant.ingest(Polls(polls()))
    lake = Lake(plant.root)
    files = lake.statistics("plant" if plant.kind == "typed" else "raw_messages").values()
    assert [file["num_records"] for file in files] == [11] * 4
    assert plant.stored() == list(range(44))
