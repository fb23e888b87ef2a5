"""rosbags and mcap-ros2-support read the ROS 2 files that `record` writes, with equal values."""

import dataclasses

import numpy as np
import pytest
from mcap.reader import make_reader
from mcap_ros2.decoder import DecoderFactory
from msgspec.structs import replace
from rosbags.highlevel import AnyReader

from orderwire import Fifo, Sample, Schema
from orderwire.cli.shell.mcap_files import McapRecorder
from orderwire.records.bags.playback import open_bag

LINE = "=" * 80 + "\n"
TEXT = Schema.from_ros2("std_msgs/msg/String")
HASH = "RIHS01_" + "1" * 64


def message(text, name="cart/msg/State", **parts):
    text += "".join(f"{LINE}MSG: cart/{part}\n{each}" for part, each in parts.items())
    return Schema(name, "cdr", "ros2msg", text.encode())


def idl(body, before=""):
    text = f"{LINE}IDL: cart/msg/State\n{before}module cart {{ module msg {{\n{body}\n}}; }};\n"
    return Schema("cart/msg/State", "cdr", "ros2idl", text.encode())


def sample(topic, schema, value, **fields):
    data = value if isinstance(value, bytes) else schema.encode(value)
    return Sample(topic, data, "ana", 0, 5, 5, 5, schema=schema, **fields)


def plain(value):
    if dataclasses.is_dataclass(value) or hasattr(value, "__slots__"):
        names = getattr(value, "__dataclass_fields__", None) or value.__slots__
        fields = [it for it in names if it.islower() and not it.startswith(("_", "structure_"))]
        return {name: plain(getattr(value, name)) for name in fields}
    if isinstance(value, np.ndarray):
        return value.tolist()
    return [plain(each) for each in value] if isinstance(value, list | bytes) else value


@pytest.fixture
def file(tmp_path):
    return tmp_path / "window.mcap"


def save(file, *samples):
    with McapRecorder(file, Fifo()) as recorder:
        for each in samples:
            recorder.add(each)
    return recorder.ros2_warnings()


def by_rosbags(file, topic=None):
    with AnyReader([file]) as reader:
        found = [(it, raw) for it, _, raw in reader.messages() if topic in (None, it.topic)]
        return [(it.msgtype, plain(reader.deserialize(raw, it.msgtype))) for it, raw in found]


def by_mcap(file, topic=None):
    with file.open("rb") as stream:
        found = make_reader(stream, decoder_factories=[DecoderFactory()])
        return [(it[0].name, plain(it[-1])) for it in found.iter_decoded_messages(topic)]


def schemas_of(file):
    return [each.channel.schema for each in open_bag(file).messages()]


@pytest.mark.parametrize("has_includes", [False, True], ids=["present", "release-0.7.0"])
def test_rosbags_reads_action_feedback_and_service_events(tmp_path, file, has_includes):
    (tmp_path / "cart").mkdir()
    (tmp_path / "cart/Dock.action").write_text("int8 bay\n---\n---\nfloat32 metres\n")
    (tmp_path / "cart/Reset.srv").write_text("---\nstring<=9[<=2] why\n")
    feedback = Schema.from_ros2("cart/action/Dock_FeedbackMessage", [tmp_path])
    event = Schema.from_ros2("cart/srv/Reset_Event", [tmp_path])
    assert b"#include" not in feedback.definition + event.definition
    if has_includes:
        logged = b'Message\n#include "cart/action/Dock_Feedback.idl"\n'
        feedback = replace(feedback, definition=feedback.definition.replace(b"Message\n", logged))
    save(
        file,
        sample("feedback", feedback, {"feedback": {"metres": 1.5}}),
        sample("event", event, {"request": [{}], "response": [{"why": ["hot"]}]}),
        sample("chatter", TEXT, {"data": "hi"}),
    )
    (first, progress), (second, call), _ = by_rosbags(file)
    assert (first, progress["feedback"]) == (feedback.name, {"metres": 1.5})
    assert (second, call["request"], call["response"]) == (event.name, [{}], [{"why": ["hot"]}])
    assert by_mcap(file, "/chatter") == [(TEXT.name, {"data": "hi"})]


DEFINITIONS = {
    "plain": (message("# é\nuint8 OK=0\nfloat64 w 1  # m\nPart[] p\n", Part="int8 x"), {"w": 2.0}),
    "empty": (message("Part p\nint8 x\n", Part=""), {"p": {}, "x": 3}),
    "only a comment": (message("# nothing\n"), {}),
    "bounds": (message("string<=3[<=2] s\nint16[2] a\n"), {"s": ["abc"], "a": [1, -2]}),
    "constants": (message("string URL=a=b c\nint8 low=1\nbool ON=True\nint8 x\n"), {"x": -1}),
    "defaults": (message('string s "a=b"\nfloat32[] f [1e-3, 2]\n'), {"s": "c", "f": [0.5]}),
    "layout": (message("\ufeff  int8\tx\r\ncart/msg/Part p\r\n", Part="int8 y"), {"x": 1}),
    "char": (message("char c\nchar[2] d\n"), {"c": 200, "d": [1, 255]}),
    "short name": (message("int8 x\n", "cart/State"), {"x": 1}),
    "idl": (
        idl("typedef double two[2];\nstruct State { @key two a; char c; };", '#include "a.idl"\n'),
        {"a": [1.0, 2.0], "c": 200},
    ),
}


@pytest.mark.parametrize("case", DEFINITIONS)
def test_both_libraries_read_any_syntax_of_a_message(file, case):
    schema, value = DEFINITIONS[case]
    assert save(file, sample("state", schema, value)) == []
    ((name, read),) = by_rosbags(file)
    assert by_mcap(file) == [(name, read)]
    assert (name, {field: read[field] for field in value}) == ("cart/msg/State", value)
    assert schemas_of(file) == [schema] or case == "idl"


def test_a_plain_definition_is_stored_as_it_is_and_another_keeps_its_numeric_constants(file):
    kept, _ = DEFINITIONS["plain"]
    save(file, sample("a", kept, {}), sample("b", message("int8 A=1\nchar c", "cart/msg/B"), {}))
    with file.open("rb") as stream:
        stored = [schema.data for schema, _, _ in make_reader(stream).iter_messages()]
    assert stored == [kept.definition, b"int8 A=1\nuint8 c\n"]


def test_wide_strings_are_read_as_their_code_units(file):
    schema = message("wstring<=4 a\nwstring[] b\nint8 x\n")
    save(file, sample("state", schema, {"a": "é", "b": ["😀"], "x": 7}))
    value = {"a": {"units": [0xE9]}, "b": [{"units": [0xD83D, 0xDE00]}], "x": 7}
    assert by_rosbags(file) == by_mcap(file) == [(schema.name, value)]
    assert schemas_of(file) == [schema]


def test_the_spare_bytes_of_a_serialized_message_are_left_out(file):
    schema = message("float64[] position\nfloat64[] effort\n")
    exact = schema.encode({"position": [1.5]})
    payloads = exact + b"junk", exact, exact + b"another version", b"\0\1\0\0\xff"
    save(file, *(sample(topic, schema, it) for topic, it in zip("aabb", payloads, strict=True)))
    value = schema.name, {"position": [1.5], "effort": []}
    assert by_rosbags(file, "/a") == by_mcap(file, "/a") == [value] * 2
    assert [each.data for each in open_bag(file).messages()] == [exact, *payloads[1:]]


def test_two_versions_of_a_type_or_of_its_part_are_both_read(file):
    old, new = (message("Part p\n", Part=each) for each in ("int8 x\n", "string x\n"))
    other = message("Part q\n", "cart/msg/Other", Part="string x\n")
    cases = (
        ("a", old, {"p": {"x": 1}}),
        ("b", new, {"p": {"x": "y"}}),
        ("c", other, {"q": {"x": ""}}),
    )
    (warning,) = save(file, *(sample(*each) for each in cases))
    names = "cart/msg/State", "cart/msg/StateV2", "cart/msg/Other"
    expected = [(name, value) for name, (*_, value) in zip(names, cases, strict=True)]
    assert by_rosbags(file) == by_mcap(file) == expected
    assert schemas_of(file) == [old, new, other]
    assert warning.startswith("/b has a further version of a type")


def test_a_missing_or_broken_definition_costs_only_its_own_topic(file):
    missing, broken = Schema("cart/msg/Lost", "cdr"), message("int8 [\n")
    (warning,) = save(
        file,
        sample("missing", missing, b"\0\1\0\0", headers={"dds-type": HASH.encode()}),
        sample("broken", broken, b"\0\1\0\0"),
        sample("chatter", TEXT, {"data": "hi"}),
    )
    assert (
        by_rosbags(file, "/chatter") == by_mcap(file, "/chatter") == [(TEXT.name, {"data": "hi"})]
    )
    assert "/broken have no definition" in warning
    assert [each.type_hash for each in open_bag(file).counts] == [HASH, "", ""]
    assert schemas_of(file) == [missing, broken, TEXT]


def test_json_beside_ros_2_topics_is_reported(file):
    door = sample("door", Schema("Door", "json", "jsonschema", b"{}"), b"{}")
    (warning,) = save(file, door, sample("chatter", TEXT, {"data": "hi"}))
    assert by_mcap(file, "/chatter") == [(TEXT.name, {"data": "hi"})]
    assert "as does rosbags" in warning


@pytest.mark.parametrize(("header", "expected"), [(b"3", 3), (b"-1", 5), (b"9" * 30, 5), (b"0", 5)])
def test_the_publish_time_is_the_dds_writers(file, header, expected):
    save(file, sample("chatter", TEXT, {}, headers={"dds-timestamp": header}))
    with file.open("rb") as stream:
        ((*_, stored),) = make_reader(stream).iter_messages()
    assert (stored.publish_time, stored.log_time) == (expected, 5)
    (played,) = open_bag(file).messages()
    assert (played.log_ns, played.details.stamp_ns or stored.publish_time) == (5, 5)
