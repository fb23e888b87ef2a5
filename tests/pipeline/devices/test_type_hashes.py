"""A ROS 2 writer's type hash decides which definition decodes its messages."""

import sqlite3
import struct
from contextlib import closing

import pytest
from bag_harness import HUMBLE_RANGE, JAZZY_RANGE, RANGE, write_db3, write_mcap
from lake_harness.robots import NAME, Robots, version
from rosbags.typesys import Stores, get_types_from_msg, get_typestore

from orderwire import Schema
from orderwire.pipeline import Lake, ingest_files
from orderwire.records.bags.blocks import SampleDetails
from orderwire.records.bags.playback import open_bag
from orderwire.records.bags.recorder import McapWriter
from orderwire.records.records import TYPE_HASH_HEADER, TYPE_VERIFIED
from orderwire.records.schemas.ros2 import Ros2Types

CDR = b"\0\1\0\0"
UNDEFINED = Schema(NAME, "cdr")
FIRST, SWAPPED = "float32 heat, float32 amps", "float32 amps, float32 heat"
ROW = {"heat": 60.0, "amps": 2.0}
UNKNOWN_HASH = "RIHS01_" + "a" * 64


@pytest.fixture
def robots(servers, tmp_path):
    return Robots(servers, tmp_path / "lake")


def define(folder, fields, inside="acme/msg"):
    """Write a version of the type, and return its hash."""
    file = folder / inside / "State.msg"
    file.parent.mkdir(parents=True)
    file.write_bytes(version(fields).definition)
    types = Ros2Types()
    types.add(NAME, file)
    return types.type_hash(NAME)


def reasons(lake, table="state"):
    return lake.read_arrow(f"{table}_dead_letters")["reason"].to_pylist()


def test_a_retry_decodes_each_version_once_it_has_the_files(robots, tmp_path):
    robots.log("r1", UNDEFINED, version(FIRST).encode(ROW), define(tmp_path / "1", FIRST))
    swapped = define(tmp_path / "2", SWAPPED)
    robots.log("r2", UNDEFINED, version(SWAPPED).encode(ROW), swapped)
    retyped = "string heat"
    robots.log("r2", UNDEFINED, version(retyped).encode({}), define(tmp_path / "3", retyped))
    assert robots.ingest(types=tmp_path / "1") == {"state": 1, "state_dead_letters": 2}
    assert any(swapped in each and "--types" in each for each in reasons(robots.lake))
    robots.ingest(types=[tmp_path / each for each in "123"], retry_dead_letters=True)
    assert robots.rows() == [ROW, ROW, {"heat__text": ""}]
    assert not reasons(robots.lake)


def test_files_outside_a_package_are_told_apart(robots, tmp_path):
    for folder, fields in (("old", FIRST), ("new", SWAPPED)):
        robots.log("r1", UNDEFINED, version(fields).encode(ROW), define(tmp_path, fields, folder))
    robots.ingest(types=[tmp_path / "old", tmp_path / "new"])
    assert robots.rows() == [ROW, ROW]


def test_files_do_not_replace_a_verified_definition(robots, tmp_path):
    define(tmp_path / "1", FIRST)
    robots.log("r1", version(SWAPPED), ROW, TYPE_VERIFIED)
    robots.ingest(types=tmp_path / "1")
    assert robots.rows() == [ROW]


def test_a_standard_definition_needs_the_same_hash(robots):
    robots.log("r1", RANGE, JAZZY_RANGE, Ros2Types().type_hash(RANGE.name))
    robots.log("r1", RANGE, JAZZY_RANGE, UNKNOWN_HASH)
    robots.log("r1", Schema.from_ros2(RANGE.name), HUMBLE_RANGE, TYPE_VERIFIED)
    robots.log("r1", RANGE, HUMBLE_RANGE)
    assert robots.ingest() == {"state": 2, "state_dead_letters": 2}
    assert robots.column("variance") == [0.25, None]


def test_only_a_verified_definition_discards_spare_bytes(robots):
    schema = version("float64[] efforts")
    explained = CDR + bytes(4) + b"junk"
    robots.log("r1", schema, explained + b"more", TYPE_VERIFIED)
    robots.log("r1", schema, explained + b"more")
    robots.log("r1", schema, explained)
    robots.log("r1", schema, CDR + bytes(8))
    assert robots.ingest() == {"state": 3, "state_dead_letters": 1}
    assert robots.column("efforts") == [[]] * 3
    assert robots.column("_raw") == [None, explained, None]


def test_a_definition_that_leaves_no_spare_bytes_comes_first(robots, tmp_path):
    define(tmp_path / "1", "float64[] efforts")
    robots.log("r1", version("float64[] efforts, int32 n"), {"n": 7})
    robots.ingest(types=tmp_path / "1")
    assert robots.rows() == [{"efforts": [], "n": 7}]


def test_unusual_strings_and_booleans(robots):
    schema = version("bool is, bool[3] in, string from")
    start = CDR + bytes([2, 0, 255, 1])
    texts = b"20 \xb0C\0", b"a\0b\0", b"", b"unended"
    payloads = [start + struct.pack("<I", len(text)) + text for text in texts]
    for payload in payloads:
        robots.log("r1", schema, payload, TYPE_VERIFIED)
    robots.ingest()
    assert robots.column("from") == ["20 \ufffdC", "a\0b", "", "unended"]
    first = robots.rows()[0]
    assert (first["is"], first["in"], first["_raw"]) == (True, [False, True, True], payloads[0])


def write_bag(path, schema, payload, type_hash):
    """Store the hash where rosbag2 does."""
    messages = [("/state", schema, 1, payload)]
    if path.suffix == ".mcap":
        return write_mcap(path, messages, {"topic_type_hash": type_hash})
    with closing(sqlite3.connect(write_db3(path, messages))) as database, database:
        database.execute("ALTER TABLE topics ADD type_description_hash TEXT")
        database.execute("UPDATE topics SET type_description_hash = ?", (type_hash,))
    return path


@pytest.mark.spark
def test_bags_are_decoded_by_their_hashes_and_retried(spark, tmp_path):
    hashes = {FIRST: define(tmp_path / "1", FIRST), SWAPPED: define(tmp_path / "2", SWAPPED)}
    payload = version(SWAPPED).encode(ROW)
    (bags := tmp_path / "bags").mkdir()
    write_bag(bags / "stale.mcap", version(FIRST), payload, hashes[SWAPPED])
    write_bag(bags / "right.mcap", version(SWAPPED), payload + b"spare", hashes[SWAPPED])
    write_bag(bags / "undefined.db3", UNDEFINED, payload, hashes[SWAPPED])
    with (bags / "recorded.mcap").open("wb") as file:
        writer = McapWriter(file)
        channel = writer.add_channel("state", UNDEFINED, {})
        for fields, type_hash in hashes.items():
            details = SampleDetails(headers={TYPE_HASH_HEADER: type_hash.encode()})
            writer.add(channel, version(fields).encode(ROW), 1, 1, 1, details)
        writer.finish()
    lake = Lake(tmp_path / "lake")
    done = ingest_files(spark, lake, bags, tmp_path / "1")
    assert done.rows == {"state": 2, "state_dead_letters": 3}
    for added in ({"state": 3}, {}):
        done = ingest_files(spark, lake, bags, tmp_path / "2", retry_dead_letters=True)
        assert done.rows == added
    assert lake.read_arrow("state").select([*ROW]).to_pylist() == [ROW] * 5
    assert not reasons(lake)


@pytest.mark.parametrize("name", ["a.mcap", "a.db3"])
@pytest.mark.parametrize("stored", [RANGE, Schema.from_ros2(RANGE.name)], ids=["bare", "defined"])
def test_a_replay_has_no_definition_for_an_unknown_hash(tmp_path, name, stored):
    (message,) = open_bag(write_bag(tmp_path / name, stored, JAZZY_RANGE, UNKNOWN_HASH)).messages()
    assert message.channel.schema == RANGE
    assert message.channel.type_hash == UNKNOWN_HASH


@pytest.mark.parametrize("type_hash", ["", "INVALID", "RIHS01_" + "0" * 64, None])
def test_a_replay_defines_a_standard_type_with_its_hash_or_without_any(tmp_path, type_hash):
    stored = Ros2Types().type_hash(RANGE.name) if type_hash is None else type_hash
    (message,) = open_bag(write_bag(tmp_path / "a.mcap", RANGE, JAZZY_RANGE, stored)).messages()
    assert message.channel.schema.decode(message.data)["variance"] == 0.25


def test_a_hash_of_rosbags_does_not_refute_a_definition_with_a_char(tmp_path):
    store = get_typestore(Stores.EMPTY)
    store.register(get_types_from_msg("char grade", NAME))
    bag = write_bag(tmp_path / "a.mcap", version("char grade"), CDR + b"A", store.hash_rihs01(NAME))
    (message,) = open_bag(bag).messages()
    assert message.channel.schema.decode(message.data) == {"grade": 65}
