"""Recording and replaying MCAP files and ROS 2 bags."""

import itertools
import random
import signal
import time
from pathlib import Path

import pytest
from bag_harness import LAYOUTS, TEXT, UNKNOWN, text, write_mcap
from mcap.reader import make_reader
from polling import DEADLINE_S
from rosbags.highlevel import AnyReader
from rosbags.rosbag2 import CompressionFormat, CompressionMode, StoragePlugin
from rosbags.rosbag2 import Writer as BagWriter
from rosbags.typesys import Stores, get_typestore

from orderwire import DeltaCausal, Fifo, Sample, Schema, Topic
from orderwire.cli.shell.mcap_files import McapRecorder, topic_name, topic_of
from orderwire.messaging.transient.history import META, TAG
from orderwire.records.bags.blocks import SampleDetails
from orderwire.records.bags.layout import BagError, layout_of
from orderwire.records.bags.playback import open_bag

CAUSAL = DeltaCausal(lifetime_ms=60_000)
SAMPLES = [
    Sample("a", text(1), "ana", 0, 9, 9, 20, key=b"", headers={"h": b"\xff"}, schema=TEXT),
    Sample("b", b"", "ben", 0, 5, 5, 20),
    Sample("a", b"?", "ana", 1, 7, 7, 10, key=b"k", schema=UNKNOWN),
]


def played(path):
    return [
        (m.channel.topic, m.channel.schema, m.log_ns, m.data) for m in open_bag(path).messages()
    ]


@pytest.mark.parametrize("stored", [False, True], ids=["written", "version-1"])
def test_a_recording_keeps_schemas_keys_headers_and_delivery_order(stored, tmp_path):
    path = Path(__file__).with_name("recording-1.mcap") if stored else tmp_path / "r.mcap"
    if not stored:
        with McapRecorder(path, Fifo()) as recorder:
            for sample in SAMPLES:
                recorder.add(sample, CAUSAL if sample.topic == "a" else None)
    messages = list(open_bag(path).messages())
    assert [(m.channel.schema, m.data, m.details) for m in messages] == [
        (s.schema, s.data, SampleDetails(s.source, s.key, s.headers or None)) for s in SAMPLES
    ]
    assert [topic_of(m.channel, None).order for m in messages] == [CAUSAL, Fifo(), CAUSAL]
    with path.open("rb") as file:
        others = [m for _, _, m in make_reader(file, validate_crcs=True).iter_messages()]
    assert [(m.data, m.publish_time) for m in others] == [(s.data, s.stamp) for s in SAMPLES]


def test_a_recording_of_ros_2_topics_is_a_ros_2_bag(tmp_path):
    schema, kept = Schema.from_ros2("tf2_msgs/msg/TFMessage"), META.pack(TAG, 1, 1)
    with McapRecorder(path := tmp_path / "r.mcap", Fifo()) as recorder:
        recorder.add(Sample("ns/chatter", text(1), "ana", 0, 1, 1, 1, schema=TEXT))
        data = schema.encode({"transforms": [{"child_frame_id": "lidar"}]})
        recorder.add(Sample("tf_static", data, "ana", 1, 2, 2, 2, schema=schema, meta=kept))
    with AnyReader([path]) as reader:
        offered = {
            c.topic: c.ext.offered_qos_profiles[0].durability.name for c in reader.connections
        }
        chatter, static = (reader.deserialize(raw, c.msgtype) for c, _, raw in reader.messages())
    assert offered == {"/ns/chatter": "VOLATILE", "/tf_static": "TRANSIENT_LOCAL"}
    assert (chatter.data, static.transforms[0].child_frame_id) == ("1", "lidar")
    assert [topic_of(c, None).name for c in open_bag(path).counts] == ["ns/chatter", "tf_static"]


@pytest.mark.parametrize("after_a_chunk", [False, True])
def test_another_encoding_clears_the_profile_but_not_the_identity(after_a_chunk, tmp_path):
    def identity():
        with path.open("rb") as file:
            return layout_of(file, "").identity

    with McapRecorder(path := tmp_path / "r.mcap", Fifo()) as recorder:
        recorder.add(SAMPLES[0])
        if after_a_chunk:
            recorder.flush()
        before = identity()
        recorder.add(SAMPLES[1])
    assert before == (identity() if after_a_chunk else "")
    with path.open("rb") as file:
        reader = make_reader(file, validate_crcs=True)
        assert reader.get_header().profile == ""
        assert [channel.topic for _, channel, _ in reader.iter_messages()] == ["/a", "b"]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_other_writers_files_play_in_time_order_and_up_to_any_cut(layout, tmp_path):
    times = random.Random(1).sample(range(1_000), 40)
    messages = [(f"/t{n % 3}", TEXT, at, text(n)) for n, at in enumerate(times)]
    path = write_mcap(tmp_path / "a.mcap", messages, **LAYOUTS[layout])
    assert played(path) == sorted(messages, key=lambda each: each[2])
    content, counts = path.read_bytes(), []
    for end in range(8, len(content), 97):
        path.write_bytes(content[:end])
        found = played(path)
        assert set(found) == set(messages[: len(found)])
        assert not open_bag(path).damage
        counts.append(len(found))
    assert counts == sorted(counts)
    assert len(set(counts)) > 4


def test_a_corrupt_chunk_is_reported_and_the_others_play(tmp_path):
    path = write_mcap(tmp_path / "a.mcap", [("t", TEXT, n, text(n)) for n in range(40)])
    with path.open("r+b") as file:
        block = layout_of(file, "").blocks[1]
        file.seek(block.offset + block.length - 9)
        file.write(b"garbage")
    bag = open_bag(path)
    times = [each.log_ns for each in bag.messages()]
    assert times == [n for n in range(40) if not block.first_ns <= n <= block.last_ns]
    assert [f"block at byte {block.offset}" in each for each in bag.damage] == [True]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_random_damage_raises_only_bag_errors(layout, tmp_path):
    path = tmp_path / "a.mcap"
    write_mcap(path, [("t", TEXT, n, text(n)) for n in range(20)], **LAYOUTS[layout])
    content, rng, refused = path.read_bytes(), random.Random(2), 0
    for _ in range(60):
        at = rng.randrange(len(content))
        path.write_bytes(content[:at] + rng.randbytes(4) + content[at + 4 :])
        try:
            bag = open_bag(path)
            list(bag.messages())
        except BagError:
            continue
        refused += bool(bag.damage)
    assert refused


@pytest.mark.parametrize(
    ("storage", "mode"),
    list(
        itertools.product(StoragePlugin, [CompressionMode[n] for n in ("NONE", "MESSAGE", "FILE")])
    ),
)
def test_ros_2_bag_folders(storage, mode, tmp_path):
    writer = BagWriter(tmp_path / "bag", version=9, storage_plugin=storage)
    if mode is not CompressionMode.NONE:
        writer.set_compression(mode, CompressionFormat.ZSTD)
    with writer:
        chatter = writer.add_connection(
            "/ns/chatter", TEXT.name, typestore=get_typestore(Stores.LATEST)
        )
        writer.write(chatter, 5, text(1))
    (message,) = open_bag(tmp_path / "bag").messages()
    topic = topic_of(message.channel, None)
    assert (topic.name, topic.schema.decode(message.data)) == ("ns/chatter", {"data": "1"})


def test_names_and_files_that_cannot_be_used(tmp_path):
    assert [topic_name(each) for each in ("/a//b c/*", "", "é\n")] == ["a/b_c/_", "_", "é_"]
    with pytest.raises(BagError, match=r"no \.mcap files"):
        open_bag(tmp_path)
    (path := tmp_path / "a.mcap").write_text("hello")
    with pytest.raises(BagError, match="not an MCAP file"):
        open_bag(path)


def test_a_killed_recording_replays(ana, start, tmp_path):
    recording = start("record", path := tmp_path / "r.mcap")
    writers = [ana.writer(Topic(name, Fifo(), schema=s)) for name, s in (("a", TEXT), ("b", None))]
    for writer in writers:
        writer.wait_matched(1, DEADLINE_S)
    written = [(n % 2, text(n), b"%d" % n, {"n": b"%d" % n}) for n in range(200)]
    for at, data, key, headers in written:
        writers[at].write(data, key=key, headers=headers)
    while len(played(path)) < len(written):
        time.sleep(0.05)
    recording.send_signal(signal.SIGKILL)
    recording.wait()
    reader = ana.reader("*", order=Fifo())
    replay = start("replay", path, "--speed=0")
    samples = [reader.take(DEADLINE_S) for _ in written]
    assert [("ab".index(s.topic), s.data, s.key, s.headers) for s in samples] == written
    assert [each.schema for each in samples[:2]] == [TEXT, None]
    assert b"is unfinished" in replay.communicate()[1]
    assert replay.returncode == 0
