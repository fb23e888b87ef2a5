"""The types of each ROS 2 release, actions, services and wide strings."""

import struct

import pytest
from bag_harness import HUMBLE_RANGE, JAZZY_RANGE, RANGE, write_db3

from orderwire import Schema, SchemaError
from orderwire.recorder.dds.naming import Naming
from orderwire.recorder.report import Report
from orderwire.records.bags.playback import open_bag
from orderwire.records.schemas.ros2 import Ros2Types

CDR = b"\0\1\0\0"
SIGN = "char grade\nwstring label\nwstring<=8[<=2] notes\nwstring[2] pair\nuint8 last\n"
PARK = "string station\n---\n---\nint32[] sequence\nSign sign\n"
DDS_RANGE = "sensor_msgs::msg::dds_::Range_"
JAZZY_RANGE_HASH = "RIHS01_b42b62562e93cbfe9d42b82fe5994dfa3d63d7d5c90a317981703f7388adff3a"
HASHES = {
    "dock/action/Park_Goal": "5f1d76ebc5c6e244",
    "dock/action/Park_Result": "2570114315d360b0",
    "dock/action/Park_Feedback": "3b6bf028a3935c98",
    "dock/action/Park_FeedbackMessage": "97114e81d11d191c",
    "dock/action/Park_SendGoal_Request": "735888d2efa834e9",
    "dock/action/Park_SendGoal_Response": "598b1e5eb7226653",
    "dock/action/Park_SendGoal_Event": "d1638998fa671b82",
    "dock/action/Park_GetResult_Request": "3f8cf96c7aceb125",
    "dock/action/Park_GetResult_Response": "1171d99536cbeec2",
    "dock/action/Park_GetResult_Event": "66856ac8362392d1",
    "dock/msg/Sign": "1fd0dcb94c03d1dd",
    "std_msgs/msg/Char": "3ad2d04dd29ba19d",
}
"""The first digits of the hashes that Jazzy's rosidl computes."""


@pytest.fixture(autouse=True)
def no_release(monkeypatch):
    monkeypatch.delenv("ROS_DISTRO", raising=False)


def package(folder, **files):
    """Write files such as `Sign_msg` into the package `dock`."""
    for key, text in files.items():
        name, kind = key.split("_")
        (folder / "dock" / kind).mkdir(parents=True, exist_ok=True)
        (folder / "dock" / kind / f"{name}.{kind}").write_text(text)
    return [folder]


@pytest.mark.parametrize("name", HASHES)
def test_type_hashes_equal_those_of_ros(tmp_path, name):
    types = Ros2Types(package(tmp_path, Sign_msg=SIGN, Park_action=PARK))
    assert types.type_hash(name).startswith(f"RIHS01_{HASHES[name]}")


@pytest.mark.parametrize("source", ["action", "idl", "bag"])
def test_action_feedback_decodes(tmp_path, source):
    name, text = "dock/action/Count_FeedbackMessage", "int32 to\n---\n---\nint32[] sequence\n"
    idl = "module dock { module action { struct Count_Feedback { sequence<long> sequence; }; }; };"
    if source == "bag":
        schema = Schema(name, "cdr", "ros2msg", text.encode())
    else:
        files = {f"Count_{source}": idl if source == "idl" else text}
        schema = Schema.from_ros2(name, package(tmp_path, **files))
    assert schema.decode(CDR + bytes(range(16)) + struct.pack("<Iii", 2, 5, -8)) == {
        "goal_id": {"uuid": bytes(range(16))},
        "feedback": {"sequence": [5, -8]},
    }


def test_service_events_decode(tmp_path):
    paths = package(tmp_path, Add_srv="int32 a\n---\nint32 sum\n")
    payload = CDR + struct.pack("<B3xiI16s4xqIIi", 2, 7, 9, bytes(16), 41, 0, 1, -3)
    event = Schema.from_ros2("dock/srv/Add_Event", paths).decode(payload)
    assert event["info"]["sequence_number"] == 41
    assert (event["request"], event["response"]) == ([], [{"sum": -3}])


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"Park_action": "bool a\n---\n"}, "expected 3 parts separated by ---, got 2"),
        ({"Park_action": "bool a\n"}, "no line ---"),
        ({"Sign_msg": SIGN}, r"provide its \.action or \.idl file"),
    ],
)
def test_an_unusable_action_is_explained(tmp_path, files, message):
    with pytest.raises(SchemaError, match=message):
        Schema.from_ros2("dock/action/Park_FeedbackMessage", package(tmp_path, **files))


def wide_string(text, writer, order):
    data = text.encode("utf-16-le")
    units = struct.unpack(f"<{len(data) // 2}H", data)
    if writer == "fast-cdr-1":
        units = [*map(ord, text)]
    length = len(data) if writer == "cyclone" else len(units)
    unit = "H" if writer in ("cyclone", "fast-cdr-2") else "I"
    return struct.pack(f"{order}I{len(units)}{unit}", length, *units)


@pytest.mark.parametrize("order", "<>")
@pytest.mark.parametrize("writer", ["ros", "fast-cdr-1", "fast-cdr-2", "cyclone"])
def test_wide_strings_decode_as_each_writer_encodes_them(writer, order):
    for text in ("", "a", "ab", "abc", "Hellö 世界 🤖"):
        for count in range(4):  # of the bytes after it, which a wrong layout could take for text
            fields = "wstring text\n" + "".join(f"uint8 b{n}\n" for n in range(count))
            schema = Schema("dock/msg/Wide", "cdr", "ros2msg", fields.encode())
            body = wide_string(text, writer, order) + b"\7" * count
            expected = {"text": text} | {f"b{n}": 7 for n in range(count)}
            for padding in (0, -len(body) % 4):
                payload = bytes([0, order == "<", 0, padding]) + body + bytes(padding)
                assert schema.decode(payload) == expected


def test_wide_strings_are_encoded_as_ros_does(tmp_path):
    schema = Schema.from_ros2("dock/Sign", package(tmp_path, Sign_msg=SIGN))
    value = {"grade": 65, "label": "🤖", "notes": ["é"], "pair": ["", "x"], "last": 9}
    payload = CDR + struct.pack("<10IB", 65, 2, 0xD83E, 0xDD16, 1, 1, 0xE9, 0, 1, ord("x"), 9)
    assert schema.encode(value) == payload
    assert schema.decode(payload) == value
    with pytest.raises(SchemaError, match="not a valid 'dock/msg/Sign'"):
        schema.decode(payload[:-6])


@pytest.mark.parametrize(
    ("release", "payload"),
    [("humble", HUMBLE_RANGE), ("rolling", JAZZY_RANGE), ("noetic", JAZZY_RANGE)],
)
def test_the_environment_selects_the_release(monkeypatch, release, payload):
    monkeypatch.setenv("ROS_DISTRO", release)
    assert Schema.from_ros2(RANGE.name).decode(payload)["range"] == 1.5


def test_a_bag_without_definitions_gets_those_that_decode(tmp_path, monkeypatch):
    monkeypatch.setenv("ROS_DISTRO", "lyrical")  # of this machine, not of the recording
    event = Schema("lifecycle_msgs/msg/TransitionEvent", "cdr")
    labelled = struct.pack("<B3xI4s", 1, 4, b"abc")
    messages = [
        ("/old", RANGE, 1, HUMBLE_RANGE),
        ("/new", RANGE, 2, JAZZY_RANGE),
        ("/event", event, 3, CDR + struct.pack("<Q", 77) + labelled * 3),
    ]
    bag = open_bag(write_db3(tmp_path / "a.db3", messages))
    old, new, changed = (each.channel.schema.decode(each.data) for each in bag.messages())
    assert (old["range"], "variance" in old, new["variance"]) == (1.5, False, 0.25)
    assert changed["timestamp"] == 77


def test_a_type_hash_overrides_the_environment(monkeypatch, caplog):
    monkeypatch.setenv("ROS_DISTRO", "humble")
    chosen = Naming([], Report(), ros=True).writer_type("rt/sonar", DDS_RANGE, JAZZY_RANGE_HASH)
    assert chosen.is_settled
    assert chosen.schema.decode(JAZZY_RANGE)["variance"] == 0.25
    assert not caplog.text


def test_samples_choose_the_definition_once_they_differ(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("ROS_DISTRO", "jazzy")
    naming = Naming(package(tmp_path, Ring_msg="sensor_msgs/Range[] all"), Report(), ros=True)
    chosen = naming.writer_type("rt/ring", "dock::msg::dds_::Ring_", "")
    assert not any(chosen.check(CDR + bytes(4)) or chosen.is_settled for _ in range(100))
    payload = CDR + struct.pack("<I", 1) + HUMBLE_RANGE[4:]
    assert chosen.check(payload)
    assert chosen.is_settled
    assert chosen.schema.decode(payload)["all"][0]["range"] == 1.5
    assert not caplog.text


def test_a_topic_that_no_definition_decodes_gets_one_warning(caplog):
    chosen = Naming([], Report(), ros=True).writer_type("rt/sonar", DDS_RANGE, "")
    for size in range(20):
        chosen.check(HUMBLE_RANGE[:size])
    assert chosen.is_settled
    [warning] = caplog.messages
    assert "'rt/sonar' are forwarded, but do not decode" in warning
