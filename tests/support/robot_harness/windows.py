"""Compares a saved window with the robot's subscribers, and reads it with two outside readers."""

import base64
import dataclasses
import math
from collections import Counter
from typing import NamedTuple

from mcap.exceptions import McapError
from mcap.reader import make_reader
from mcap_ros2.decoder import DecoderFactory
from robot_harness import layout, receipts
from robot_harness.checker import CLOCKS_MS, DELAY_NS, EARLY, LATE_NS, journal_lines
from rosbags.highlevel import AnyReader, AnyReaderError

ROSOUT = "/rosout"
"""It is transient-local, but the manual leaves its lines out of a window's latched messages."""
REPUBLISHED = {layout.STATUS} | {
    each.topic for each in layout.OUTPUTS if each.qos == "latched" and each.hertz
}
"""Their one writer can replace its message while the late subscriber joins."""
ONLY_ROSBAGS = {layout.FEEDBACK: "Navigate_FeedbackMessage", layout.SERVICE_EVENTS: "SetBool_Event"}
"""mcap-ros2-support refuses the names of these types in any file, so rclpy's values stand in."""


class Saved(NamedTuple):
    topic: str
    source_ns: int
    digest: int
    log_ns: int


def saved_messages(file):
    with file.open("rb") as stream:
        return [
            Saved(channel.topic, each.publish_time, receipts.digest(each.data), each.log_time)
            for _, channel, each in make_reader(stream).iter_messages()
        ]


def _key(message):
    return message.topic, message.source_ns, message.digest


def _is_late(message):
    return message.log_ns > message.source_ns + LATE_NS and message.topic not in EARLY


def differences(window, saved, received, late):
    """Count by fault and topic where `saved` differs from what the two subscribers got."""
    regular = [each for each in saved if each.log_ns >= window.start_ns]
    latched = Counter(_key(each) for each in saved if each.log_ns < window.start_ns)
    due = window.start_ns + CLOCKS_MS * 10**6, window.end_ns - DELAY_NS
    wanted = {_key(each) for each in received if due[0] <= each.source_ns <= due[1]}
    wanted = {key for key in wanted if key[0] not in EARLY}  # the lake counts their start-ups
    absent = wanted - set(map(_key, regular))
    known = set(map(_key, received))
    mistimed = {(each.topic, each.digest) for each in regular if _key(each) not in known}
    expected = _latched(window, regular, received, late)
    faults = {
        "missing": [key for key in absent if (key[0], key[2]) not in mistimed],
        "wrong publish_time": [key for key in absent if (key[0], key[2]) in mistimed],
        "late": [each for each in regular if _is_late(each)],
        "repeated": list((Counter(map(_key, saved)) - Counter(set(map(_key, saved)))).elements()),
        "latched, but missing": list((expected - latched).elements()),
        "latched, but obsolete": list((latched - expected).elements()),
    }
    return {name: dict(Counter(key[0] for key in keys)) for name, keys in faults.items() if keys}


def _latched(window, regular, received, late):
    """Return what a subscriber gets that joins at the start, except what the file has after it."""
    got = {
        _key(each)
        for each in late
        if each.source_ns < window.start_ns and each.topic not in REPUBLISHED | {ROSOUT}
    }
    for topic in REPUBLISHED:
        first_ns = min([window.start_ns, *(e.source_ns for e in regular if e.topic == topic)])
        earlier = [_key(e) for e in received if e.topic == topic and e.source_ns < first_ns]
        got.update(sorted(earlier)[-1:])
    return Counter(got - set(map(_key, regular)))


def evidence(folder, window):
    """Return the other arguments of `differences`."""
    late = list(receipts.read(*(folder / "journal").glob(f"{window.name}.*.late")))
    received = [
        each
        for each in receipts.received(folder / "journal")
        if window.start_ns - DELAY_NS <= each.source_ns < window.end_ns or each.topic in REPUBLISHED
    ]
    return saved_messages(folder / f"{window.name}.mcap"), received, late


def misread(folder, window):
    """Return the error of a reader, or else the `disagreements`."""
    try:
        by_rosbags, by_others = decoded(folder, window)
    except (AnyReaderError, McapError) as error:
        return {"unreadable": str(error)}
    return disagreements(by_rosbags, by_others)


def decoded(folder, window):
    """Return the topics and values that rosbags reads, and those that others do.

    The alarms have no definition, so the readers only have to get past them.
    """
    file = folder / f"{window.name}.mcap"
    with AnyReader([file]) as reader:
        by_rosbags = [
            (connection.topic, _plain(reader.deserialize(data, connection.msgtype)))
            for connection, _, data in reader.messages()
            if connection.topic != layout.ALARM
        ]
    with file.open("rb") as stream:
        reader = make_reader(stream, decoder_factories=[DecoderFactory()])
        topics = {each.topic for each in reader.get_summary().channels.values()}
        found = reader.iter_decoded_messages(topics - {layout.ALARM, *ONLY_ROSBAGS})
        by_others = [(channel.topic, _plain(message)) for _, channel, _, message in found]
    for topic, kind in ONLY_ROSBAGS.items():
        lines = journal_lines(folder / "journal", kind, topic)
        published = {(topic, _plain(line["message"])) for line in lines}
        by_others += [each for each in by_rosbags if each in published]
    return by_rosbags, by_others


def disagreements(by_rosbags, by_others):
    """Count by topic the values that only one side has."""
    one, other = Counter(by_rosbags), Counter(by_others)
    return dict(Counter(topic for topic, _ in ((one - other) + (other - one)).elements()))


def _plain(value):
    """Return nested tuples. The readers differ in their classes, and NaN equals nothing."""
    if dataclasses.is_dataclass(value):
        value = {each.name: getattr(value, each.name) for each in dataclasses.fields(value)}
    elif hasattr(value, "__slots__"):
        value = {name: getattr(value, name) for name in value.__slots__}
    if isinstance(value, dict):
        names = [name for name in value if name.islower() and not name.startswith("_")]
        return tuple((name, _plain(value[name])) for name in names)
    if isinstance(value, bytes) or getattr(value, "dtype", None) == "uint8":
        return base64.b64encode(value).decode() or ()  # as in the journal, or as any empty array
    if hasattr(value, "tolist") or isinstance(value, list):
        return tuple(map(_plain, value if isinstance(value, list) else value.tolist()))
    return "NaN" if isinstance(value, float) and math.isnan(value) else value
