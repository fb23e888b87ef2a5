"""Every reader returns all messages of a file, or reports the loss."""

import random
import shutil
import sqlite3
import struct
from contextlib import closing

import lz4.frame
import pytest
import zstandard
from bag_harness import (
    LAYOUTS,
    NO_CRC,
    ROS1_TEXT,
    TEXT,
    ros1_text,
    text,
    write_db3,
    write_mcap,
    write_metadata,
    write_ros1,
)
from mcap.writer import IndexType

from orderwire import Fifo, Sample, Schema, TransientLocal
from orderwire.cli.shell.mcap_files import McapRecorder, topic_of
from orderwire.records.bags.layout import MAGIC, BagError, layout_of
from orderwire.records.bags.playback import open_bag

MESSAGES = [(f"/t{n % 2}", TEXT, 1_000 + n, text(n)) for n in range(60)]
ROS1_MESSAGES = [(f"/t{n % 2}", ROS1_TEXT, 1_000 + n, ros1_text(n)) for n in range(60)]
WRITERS = {
    "no-crc": lambda path: write_mcap(path, MESSAGES, **NO_CRC),
    "no-index": lambda path: write_mcap(path, MESSAGES, **NO_CRC, index_types=IndexType.NONE),
    "no-summary": lambda path: write_mcap(path, MESSAGES, **NO_CRC, **LAYOUTS["no-summary"]),
    "unchunked": lambda path: write_mcap(path, MESSAGES, **NO_CRC, use_chunking=False),
    "sqlite": lambda path: write_db3(path, MESSAGES),
    "ros1": lambda path: write_ros1(path, ROS1_MESSAGES),
    "ros1-lz4": lambda path: write_ros1(path, ROS1_MESSAGES, "LZ4"),
    "ros1-bz2": lambda path: write_ros1(path, ROS1_MESSAGES, "BZ2"),
}


def read(path):
    """Return the topic and time of each message, and the problems."""
    try:
        bag = open_bag(path)
    except BagError as error:
        return [], [str(error)]
    return [(m.channel.topic, m.log_ns) for m in bag.messages()], list(bag.damage)


def stamps(messages):
    return [(topic, time) for topic, _, time, _ in messages]


def record(opcode, body):
    return struct.pack("<BQ", opcode, len(body)) + body


def prefixed(data):
    return struct.pack("<I", len(data)) + data


def mcap_records(padding=b""):
    schema = (
        b"\1\0" + prefixed(TEXT.name.encode()) + prefixed(b"ros2msg") + prefixed(b"string data")
    )
    channel = b"\1\0\1\0" + prefixed(b"/t") + prefixed(b"cdr") + prefixed(b"")
    messages = [record(5, struct.pack("<HIQQ", 1, n, n, n) + text(n)) for n in range(10)]
    return [
        record(3, schema + padding),
        record(4, channel + padding),
        record(0x80, b"?"),
        *messages,
    ]


def mcap_file(path, data):
    path.write_bytes(
        MAGIC + record(1, bytes(8)) + data + record(15, bytes(4)) + record(2, bytes(20)) + MAGIC
    )
    return path


def chunk(compression, data, size):
    header = struct.pack("<QQQI", 0, 9, size, 0) + prefixed(compression)
    return record(6, header + struct.pack("<Q", len(data)) + data)


@pytest.mark.parametrize("kind", WRITERS)
def test_zeroed_bytes_never_lose_a_message_silently(kind, tmp_path):
    intact = WRITERS[kind](path := tmp_path / "a").read_bytes()
    assert read(path) == (stamps(MESSAGES), [])
    assert [m.channel.schema.decode(m.data) for m in open_bag(path).messages()] == [
        {"data": str(n)} for n in range(60)
    ]
    reported = 0
    for at in range(0, len(intact) - 300, len(intact) // 60):
        path.write_bytes(intact[:at] + bytes(256) + intact[at + 256 :])
        found, problems = read(path)
        assert problems or found == stamps(MESSAGES), at
        reported += bool(problems)
    assert reported


@pytest.mark.parametrize("kind", ["no-crc", "no-index", "unchunked", "ros1"])
def test_flipped_bits_never_lose_a_message_silently(kind, tmp_path):
    intact, rng = WRITERS[kind](path := tmp_path / "a").read_bytes(), random.Random(3)
    for at in rng.sample(range(len(intact)), 120):
        flipped = bytes([intact[at] ^ 1 << rng.randrange(8)])
        path.write_bytes(intact[:at] + flipped + intact[at + 1 :])
        found, problems = read(path)
        assert problems or len(found) == len(MESSAGES), at


def test_a_loss_is_counted_and_a_corrupt_index_costs_nothing(tmp_path):
    intact = write_mcap(path := tmp_path / "a.mcap", MESSAGES, **NO_CRC).read_bytes()
    with path.open("rb") as file:
        block = layout_of(file, "").blocks[2]
    end, kept = block.offset + block.length, [m for m in MESSAGES if m[2] < block.first_ns]
    kept += [m for m in MESSAGES if m[2] > block.last_ns]
    path.write_bytes(intact[: end - 100] + bytes(50) + intact[end - 50 :])
    found, (problem,) = read(path)
    assert found == stamps(kept)
    assert f"{60 - len(kept)} of the 60 messages" in problem
    path.write_bytes(intact[: end + 20] + bytes(50) + intact[end + 70 :])
    assert read(path) == (stamps(MESSAGES), [])


@pytest.mark.parametrize("kind", ["no-crc", "unchunked", "ros1"])
def test_a_hole_in_an_unfinished_file_is_not_its_end(kind, tmp_path):
    content = WRITERS[kind](path := tmp_path / "a").read_bytes()
    if kind == "ros1":
        at = content.index(b"index_pos=") + 10
        content = content[:at] + bytes(8) + content[at + 8 :]
    payload = ros1_text if kind == "ros1" else text
    hole, cut = (content.index(payload(n)) for n in (10, 55))
    path.write_bytes(content[:cut])
    found, problems = read(path)
    assert (found, problems) == (stamps(MESSAGES)[: max(30, len(found))], [])
    assert open_bag(path).notices
    path.write_bytes(content[:hole] + bytes(1_000) + content[hole + 1_000 : cut])
    assert read(path)[1]


def test_reading_continues_after_a_corrupt_record_between_chunks(tmp_path):
    with McapRecorder(path := tmp_path / "a.mcap", Fifo()) as recorder:
        recorder.add(Sample("a", b"", "ana", 0, 1, 1, 1))
    content = path.read_bytes()
    path.write_bytes(MAGIC + bytes(12) + content[20:])
    found, (problem,) = read(path)
    assert (found, "corrupt at byte 8" in problem) == ([("a", 1)], True)


def test_the_checksum_of_unchunked_messages_and_appended_files_are_noticed(tmp_path):
    path = write_mcap(tmp_path / "a.mcap", MESSAGES, use_chunking=False, enable_data_crcs=True)
    content = path.read_bytes()
    assert read(path) == (stamps(MESSAGES), [])
    path.write_bytes(content.replace(text(33), text(44)))
    assert "checksum" in read(path)[1][0]
    path.write_bytes(content * 2)
    assert f"another MCAP file at byte {len(content)}" in read(path)[1][0]


@pytest.mark.parametrize("chunked", [False, True])
def test_records_may_have_further_fields(chunked, tmp_path):
    data = b"".join(mcap_records(padding=b"\1\xff\xff"))
    path = mcap_file(tmp_path / "a.mcap", chunk(b"", data, len(data)) if chunked else data)
    assert read(path) == ([("/t", n) for n in range(10)], [])


@pytest.mark.parametrize("padding", [b"", bytes(9)])
@pytest.mark.parametrize("name", [b"zstd", b"lz4"])
def test_a_chunk_may_have_several_frames(name, padding, tmp_path):
    compress = zstandard.ZstdCompressor(write_checksum=True).compress
    if name == b"lz4":
        compress = lambda data: lz4.frame.compress(data, content_checksum=True)  # noqa: E731
    records, path = mcap_records(), tmp_path / "a.mcap"
    parts = b"".join(records[:8]), b"".join(records[8:])
    (first, second), size = map(compress, parts), sum(map(len, parts))
    mcap_file(path, chunk(name, first + second + padding, size))
    assert read(path) == ([("/t", n) for n in range(10)], [])
    wrong_checksum = second[:-1] + bytes([second[-1] ^ 1])
    for data, announced in ((b"", size), (wrong_checksum, size), (second, len(parts[0]) + 1)):
        assert read(mcap_file(path, chunk(name, first + data + padding, announced)))[1]


def test_one_bad_file_does_not_stop_the_others(tmp_path):
    write_mcap(tmp_path / "a.mcap", MESSAGES[:20])
    write_db3(tmp_path / "b.db3", MESSAGES[20:40])
    write_ros1(tmp_path / "c.bag", ROS1_MESSAGES[40:])
    bad = {"d.mcap": b"x", "e.db3": b"SQLite format 3\0?", "f.db3.zstd": b"\x28\xb5\x2f\xfd" * 9}
    for name, content in bad.items():
        (tmp_path / name).write_bytes(content)
    found, problems = read(tmp_path)
    assert found == stamps(MESSAGES)
    assert [sum(name in each for each in problems) for name in bad] == [1, 1, 1]


def test_the_qos_in_metadata_yaml_may_differ_from_the_database(tmp_path):
    (bag := tmp_path / "odd ?#% name").mkdir()
    write_db3(bag / "a.db3", MESSAGES)
    write_metadata(bag, ["a.db3"], {"/t0": 30, "/t1": 30}, "[{depth: 5, durability: 1}]")
    assert read(bag) == (stamps(MESSAGES), [])
    assert {topic_of(each, None).durability for each in open_bag(bag).counts} == {TransientLocal(5)}


@pytest.mark.parametrize(("suffix", "write"), [("mcap", write_mcap), ("db3", write_db3)])
def test_a_bag_is_compared_with_its_metadata_yaml(suffix, write, tmp_path):
    files = [f"a_{n}.{suffix}" for n in range(2)]
    first = write(tmp_path / files[0], MESSAGES[:40])
    write_metadata(tmp_path, files, {"/t0": 30, "/t1": 30})
    found, (problem,) = read(tmp_path)
    assert found == stamps(MESSAGES[:40])
    assert f"lacks {files[1]}; 20 of the 60 messages" in problem
    assert read(first) == (found, [])
    second = write(tmp_path / files[1], MESSAGES[40:59])
    assert "1 of the 60 messages that it announces are missing (1 of /t1)" in read(tmp_path)[1][0]
    second.unlink()
    write(tmp_path / f"renamed.{suffix}", MESSAGES[40:])
    assert read(tmp_path) == (stamps(MESSAGES), [])
    (tmp_path / "metadata.yaml").write_text("rosbag2_bagfile_information: [")
    found, (problem,) = read(tmp_path)
    assert (found, "cannot check" in problem) == (stamps(MESSAGES), True)


@pytest.mark.parametrize("copies", [1, 20], ids=["one-page", "several-pages"])
def test_zeroed_rows_are_noticed_without_the_index_of_timestamps(copies, tmp_path):
    content = write_db3(path := tmp_path / "a.db3", copies * MESSAGES).read_bytes()
    at = 2 * 4_096 + 512  # the cells of the table's root page, and the header of the index's
    path.write_bytes(content[:at] + bytes(4_096) + content[at + 4_096 :])
    assert read(path)[1]


def test_service_events_have_the_definition_of_their_service(tmp_path):
    schema = Schema("my/srv/Add_Event", "cdr", "ros2msg", b"int64 a\n---\nint64 sum\n")
    path = write_db3(tmp_path / "a.db3", [("/add/_service_event", schema, 1, b"")])
    with closing(sqlite3.connect(path)) as database:
        database.execute(
            "CREATE TABLE message_definitions AS SELECT 'my/srv/Add' AS topic_type,"
            " 'ros2msg' AS encoding, ? AS encoded_message_definition",
            (schema.definition.decode(),),
        )
    assert [each.schema for each in open_bag(path).counts] == [schema]


def test_a_write_ahead_log_is_read(tmp_path):
    path = write_db3(tmp_path / "live.db3", MESSAGES[:10])
    with closing(sqlite3.connect(path)) as recorder:
        recorder.execute("PRAGMA journal_mode = WAL")
        recorder.execute("SELECT * FROM topics").fetchall()
        write_db3(path, MESSAGES[10:])
        for suffix in ("", "-wal"):
            shutil.copy(f"{path}{suffix}", tmp_path / f"killed.db3{suffix}")
        assert read(path) == read(tmp_path / "killed.db3") == (stamps(MESSAGES), [])


@pytest.mark.parametrize("kind", ["sqlite", "ros1", "zstd"])
def test_a_truncated_copy_is_read_as_far_as_possible_and_reported(kind, tmp_path):
    path, rng = tmp_path / "a", random.Random(4)
    messages = [("/t", ROS1_TEXT, n, rng.randbytes(80)) for n in range(4_000)]
    {"sqlite": write_db3, "ros1": write_ros1, "zstd": write_mcap}[kind](path, messages)
    content = zstandard.compress(path.read_bytes()) if kind == "zstd" else path.read_bytes()
    path.write_bytes(content[: len(content) // 2])
    found, (problem,) = read(path)
    assert found == stamps(messages)[: max(1_000, len(found))]
    assert "truncated" in problem


def test_ros_1_payloads():
    separator = b"=" * 80 + b"\nMSG: "
    definition = (
        b"Header header\nbyte OK=0\nbyte level\nchar[] raw\nduration d\nNothing n\nbool b\n"
    )
    definition += separator + b"std_msgs/Header\nuint32 seq\ntime stamp\nstring frame_id\n"
    schema = Schema("my/Status", "ros1", "ros1msg", definition + separator + b"my/Nothing\n")
    payload = struct.pack("<IIII3sbI2sii?", 7, 2**31, 5, 3, b"map", -1, 2, b"\xff\0", -2, -3, True)
    assert schema.decode(payload) == {
        "header": {"seq": 7, "stamp": {"sec": 2**31, "nanosec": 5}, "frame_id": "map"},
        "level": -1,
        "raw": b"\xff\0",
        "d": {"sec": -2, "nanosec": -3},
        "n": {},
        "b": True,
    }
    assert schema.encode(schema.decode(payload)) == payload
    assert Schema("std_msgs/Empty", "ros1", "ros1msg").decode(b"") == {}
