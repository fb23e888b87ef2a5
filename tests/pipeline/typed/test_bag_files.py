"""MCAP files and ROS bags into typed tables, on Spark."""

import shutil
from types import SimpleNamespace

import pytest
from bag_harness import (
    LAYOUTS,
    NO_CRC,
    ROS1_TEXT,
    TEXT,
    UNKNOWN,
    ros1_text,
    text,
    write_db3,
    write_mcap,
    write_metadata,
    write_ros1,
)
from click.testing import CliRunner
from google.protobuf.type_pb2 import Field

from orderwire import Fifo, Sample, Schema
from orderwire.cli.main import main
from orderwire.cli.shell.mcap_files import McapRecorder
from orderwire.pipeline import Lake, OptionError, ingest_files
from orderwire.pipeline.ingestion.bags import ingest, tasks
from orderwire.pipeline.ingestion.bags.ingest import find_files, table_of


def rows(lake, table, *columns):
    found = lake.read_arrow(table).sort_by("_log_time_ns").to_pylist()
    return [tuple(row[name] for name in columns) for row in found]


def test_table_names_are_valid_and_distinct():
    topics = ["/imu/data", "/events", "/a b", "/a_b", "/_hidden", "/", "/x_dead_letters"]
    tables = list(map(table_of, topics))
    assert tables[0] == "imu.data"
    assert [each.partition("-")[0] for each in tables[1:]] == [
        *("events", "a_b", "a_b", "hidden", "topic", "x_dead_letters")
    ]
    assert not {"events", "x_dead_letters"} & set(tables)
    assert len(set(tables)) == len(topics)


def test_folders_are_searched_for_every_format(tmp_path):
    (tmp_path / "a.txt").touch()
    with pytest.raises(OptionError, match=r"no \.mcap files"):
        find_files([tmp_path])
    wanted = {"a.db3", "b.BAG", "c.bag.active", "d.mcap.zstd", "e.db3"}
    for name in (*wanted, "._a.db3", "a.db3-wal", "e.db3.zstd"):
        (tmp_path / name).touch()
    assert {each.name for each in find_files([tmp_path])} == wanted


def test_a_growing_or_damaged_database_stages_each_message_once(tmp_path):
    messages = [("ab"[n % 2], TEXT, n, text(n)) for n in range(3_000)]
    held = SimpleNamespace(value=set())

    def stage(path):
        layout = tasks.survey({}, path)
        share = tasks.BagShare(
            path, layout.identity, tuple(layout.blocks), True, tmp_path / "staged"
        )
        [report] = tasks.divide_all(held, held, [share])
        held.value |= set(report.digests.values())
        return sum(count for blocks in report.channels.values() for count, _ in blocks.values())

    path = tmp_path / "a.db3"
    for start, end in ((0, 10), (10, 500), (500, 500), (500, 600)):
        assert stage(write_db3(path, messages[start:end])) == end - start
    content = bytearray(write_db3(path, messages[600:]).read_bytes())
    page = content.index(text(1_500)) // 4_096 * 4_096
    content[page : page + 4_096] = bytes(4_096)
    (damaged := tmp_path / "damaged.db3").write_bytes(content)
    assert [stage(each) for each in (damaged, path, damaged, path)] == [2_400 - 1_024, 1_024, 0, 0]
    renamed = [("c" if n else "a", TEXT, n, text(n)) for n in range(10)]
    assert stage(write_db3(tmp_path / "other.db3", renamed)) == 10


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--file=absent.mcap"], "does not exist"),
        (["--topic=t"], "--topic does not apply"),
        (["--types=absent"], "absent is not a .msg or .idl file"),
    ],
)
def test_the_command_checks_its_arguments_before_it_starts_spark(options, message, tmp_path):
    (tmp_path / "a.mcap").touch()
    result = CliRunner().invoke(main, ["ingest", *options, f"--file={tmp_path}/a.mcap"])
    assert (result.exit_code, message in result.output) == (2, True)


@pytest.mark.spark
def test_each_topic_gets_a_table_and_no_message_is_lost(spark, tmp_path):
    (bags := tmp_path / "bags").mkdir()
    field = Schema.from_protobuf(Field)
    with McapRecorder(bags / "own.mcap", Fifo()) as recorder:
        data, more = Field(number=7).SerializeToString(), {"key": b"k", "headers": {"h": b"1"}}
        recorder.add(Sample("proto", data, "ana", 0, 5, 6, 7, **more, schema=field))
    messages = [("/ns/text", TEXT, n, text(n)) for n in range(30)]
    messages += [("/ns/text", TEXT, 30, b"bad"), ("/ns/text", UNKNOWN, 31, b"raw")]
    write_mcap(bags / "ros.mcap", messages, **LAYOUTS["no-summary"])
    shutil.copy(bags / "ros.mcap", bags / "copy.mcap")
    (bags / "other.mcap").write_text("not a bag")
    done = ingest_files(spark, lake := Lake(tmp_path / "lake"), bags)
    assert done.rows == {"proto": 1, "ns.text": 31, "ns.text_dead_letters": 1}
    assert (done.raw, done.damage) == ({"ns.text": 1}, [f"{bags}/other.mcap is not an MCAP file"])
    assert rows(lake, "ns.text", "data", "_raw", "_log_time_ns", "_stamp_ns") == [
        *((str(n), None, n, n + 1) for n in range(30)),
        (None, b"raw", 31, 32),
    ]
    assert len(set(rows(lake, "ns.text", "_partition", "_offset"))) == 31
    assert rows(lake, "proto", "number", "_key", "_source", "_mcap_file") == [
        (7, b"k", "ana", str(bags / "own.mcap"))
    ]


@pytest.mark.spark
def test_a_growing_file_and_an_interrupted_run_land_exactly_once(spark, tmp_path, monkeypatch):
    lake, path = Lake(tmp_path / "lake"), tmp_path / "a.mcap"
    messages = [("ab"[n % 2], TEXT, n, text(n)) for n in range(40)]
    whole = write_mcap(path, messages, **LAYOUTS["unchunked"]).read_bytes()
    path.write_bytes(whole[: len(whole) // 2])
    append = ingest.appending

    def crash_at_b(*arguments):
        landing, parts, application, extra, verify, reduce = arguments
        return append(
            landing, parts, application, extra, crash if landing.table == "b" else verify, reduce
        )

    def crash():
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(ingest, "appending", crash_at_b)
        with pytest.raises(KeyboardInterrupt):
            ingest_files(spark, lake, path)
    assert 0 < lake.rows("a") < 20
    path.write_bytes(whole)
    ingest_files(spark, lake, path.rename(tmp_path / "renamed.mcap"))
    assert ingest_files(spark, lake, tmp_path / "renamed.mcap").rows == {}
    for table, first in (("a", 0), ("b", 1)):
        assert rows(lake, table, "data") == [(str(n),) for n in range(first, 40, 2)]


@pytest.mark.spark
def test_ros_bags_land_once_and_every_loss_is_reported(spark, tmp_path, monkeypatch):
    bags, types = tmp_path / "bags", tmp_path / "my_msgs/msg"
    for folder in (bags / "split", types):
        folder.mkdir(parents=True)
    (types / "Secret.msg").write_text("string data\n")
    write_db3(bags / "split/a_0.db3", [("/t2", TEXT, 0, text(0)), ("/t", TEXT, 0, text(0))])
    write_metadata(bags / "split", ["a_0.db3", "a_1.db3"], {"/t": 3, "/t2": 1})
    write_db3(bags / "custom.db3", [("/t", UNKNOWN, 1, text(1))])
    write_ros1(bags / "old.bag", [("/t", ROS1_TEXT, 2, ros1_text(2))], "LZ4")
    mcap = write_mcap(bags / "zeroed.mcap", [("/t", TEXT, 3, b"?" * 99)] * 2, **NO_CRC)
    content = mcap.read_bytes()
    at = content.index(b"?" * 99)
    mcap.write_bytes(content[:at] + bytes(120) + content[at + 120 :])
    append = ingest.appending

    def refuse_t2(*arguments):
        if arguments[0].table == "t2":
            raise OptionError("refused")
        return append(*arguments)

    monkeypatch.setattr(ingest, "appending", refuse_t2)
    done = ingest_files(spark, lake := Lake(tmp_path / "lake"), bags, types)
    assert (done.rows, done.raw) == ({"t": 3}, {})
    zeroed, split, refused = done.damage
    assert "2 of the 2 messages" in zeroed
    assert "lacks a_1.db3; 2 of the 4 messages" in split
    assert "table t2" in refused
    write_db3(bags / "custom.db3", [("/t", UNKNOWN, 3, text(3))])
    again = ingest_files(spark, lake, bags, types)
    assert (again.rows, again.damage) == ({"t": 1}, done.damage)
    assert rows(lake, "t", "data") == [(str(n),) for n in range(4)]
