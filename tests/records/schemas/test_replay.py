"""What readers get from `orderwire replay`."""

import asyncio

import pytest
from bag_harness import ROS1_TEXT, TEXT, ros1_text, text, write_db3, write_mcap, write_ros1
from loopback import free_members
from polling import DEADLINE_S

from orderwire import Fifo, Participant, Sample, Schema, TransientLocal
from orderwire.cli.replay import write_bag
from orderwire.cli.shell.mcap_files import McapRecorder
from orderwire.messaging.transient.history import META, TAG
from orderwire.records.bags.playback import open_bag
from orderwire.records.schemas.ros2 import Ros2Types

LATCHED = "- depth: 1\n  durability: 1\n"


def late_reader_gets(bag):
    """Replay, and only then read. The last message of every bag is on the latched topic `end`."""

    async def run():
        members = free_members("ana", "cli")
        async with (
            Participant("cli", members=members) as replaying,
            Participant("ana", members=members) as ana,
        ):
            await write_bag(replaying, bag, None, (), 0, 0, ())
            reader = ana.reader("**", order=Fifo(), durability=TransientLocal())
            samples = [await reader.read(DEADLINE_S)]
            while samples[-1].topic != "end":
                samples.append(await reader.read(DEADLINE_S))
            return samples[:-1]

    return asyncio.run(run())


@pytest.mark.parametrize("qos", [LATCHED, 3 * LATCHED, ""])
def test_a_late_reader_gets_the_static_transforms_of_every_publisher(qos, tmp_path):
    schema = Schema.from_ros2("tf2_msgs/msg/TFMessage")
    payloads = [
        schema.encode({"transforms": [{"child_frame_id": f, "header": {"stamp": {"sec": n}}}]})
        for n, f in enumerate(["imu", "lidar", "imu", "camera"])
    ]
    write_db3(
        tmp_path / "a.db3", [("/tf_static", schema, *each) for each in enumerate(payloads)], qos
    )
    write_db3(tmp_path / "a.db3", [("/end", TEXT, 9, text(0))], LATCHED)
    samples = late_reader_gets(open_bag(tmp_path / "a.db3"))
    assert [each.data for each in samples] == payloads[1:]
    assert len({each.key for each in samples}) == 3  # the ROS 2 bridge keeps one value per key


def test_a_late_reader_gets_the_last_value_of_every_publisher(tmp_path):
    with McapRecorder(tmp_path / "own.mcap", Fifo()) as recorder:
        for n, source in enumerate(["ana", "ben", "ana"], 1):
            recorder.add(Sample("own", b"%d" % n, source, n, n, n, n, meta=META.pack(TAG, 1, n)))
    for n, node in enumerate("aba", 4):
        messages = [("/ros1", ROS1_TEXT, n, ros1_text(n))]
        write_ros1(tmp_path / f"{n}.bag", messages, callerid=node, latching=1)
    write_db3(tmp_path / "a.db3", [("/two", TEXT, n, text(n)) for n in (7, 8)], 2 * LATCHED)
    ones = [("/one", TEXT, 9, text(9)), ("/one", TEXT, 10, text(10)), ("/end", TEXT, 11, b"")]
    write_db3(tmp_path / "a.db3", ones, LATCHED)
    assert [each.data for each in late_reader_gets(open_bag(tmp_path))] == [
        *(b"2", b"3", ros1_text(5), ros1_text(6), text(7), text(8), text(10))
    ]


def test_a_bags_type_hash_is_passed_on(tmp_path):
    type_hash = Ros2Types().type_hash(TEXT.name)
    other = Schema.from_ros2("std_msgs/msg/Bool")
    messages = [("same", TEXT, 1, b""), ("other", other, 2, b""), ("end", TEXT, 3, b"")]
    metadata = {"offered_qos_profiles": LATCHED, "topic_type_hash": type_hash}
    samples = late_reader_gets(open_bag(write_mcap(tmp_path / "a.mcap", messages, metadata)))
    assert [(each.schema, each.headers["dds-type"]) for each in samples] == [
        (TEXT, b"="),
        (Schema(other.name, "cdr"), type_hash.encode()),
    ]


def test_a_topic_or_message_beyond_the_limits_does_not_stop_the_others(tmp_path):
    messages = [("x" * 300, TEXT, 0, b""), ("a", TEXT, 1, bytes(65 << 20)), ("a", TEXT, 2, b"2")]
    messages.append(("end", TEXT, 3, b""))
    bag = open_bag(write_mcap(tmp_path / "a.mcap", messages, {"offered_qos_profiles": LATCHED}))
    assert [each.data for each in late_reader_gets(bag)] == [b"2"]
    assert [each[:26] for each in bag.damage] == [
        "skipped 1 messages of 'xxx",
        "skipped 1 messages of 'a':",
    ]


def test_the_command_replays_a_truncated_ros_1_bag_and_fails(ana, start, tmp_path):
    path = write_ros1(tmp_path / "a.bag", [("/a", ROS1_TEXT, n, ros1_text(n)) for n in range(99)])
    path.write_bytes(path.read_bytes()[:7_000])
    reader = ana.reader("a", order=Fifo())
    replay = start("replay", path, "--speed=0")
    sample = reader.take(DEADLINE_S)
    assert sample.schema.decode(sample.data) == {"data": "0"}
    assert b"is truncated" in replay.communicate()[1]
    assert replay.returncode == 1
