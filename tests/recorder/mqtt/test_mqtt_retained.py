"""The saved digests of retained values, and the replays that they are compared with."""

import math
import time

from orderwire.recorder.mqtt import retained
from orderwire.recorder.mqtt.packets import MqttMessage
from orderwire.recorder.mqtt.retained import RetainedReplay, Values

VERSION_1 = b"orderwire-ret-1\n" + bytes.fromhex("99222c8b84d16c94f6fc42039fba3776")
"""The value `1` of the topic `a`, in the scope `plant`."""


def value(payload, topic="a", qos=0):
    return MqttMessage(0, qos, True, False, topic, payload)


def loaded(path, scope="plant"):
    values = Values(scope)
    values.load(path)
    return values


def test_a_file_of_version_1_is_read_and_continued_after_a_torn_write(tmp_path):
    (path := tmp_path / "values").write_bytes(VERSION_1 + b"torn")
    values = loaded(path)
    assert (value(b"1") in values, value(b"2") in values) == (True, False)
    assert value(b"1") not in loaded(path, "another log")
    values.add(value(b"2", "b"))
    values.save(math.inf)
    assert all(each in loaded(path) for each in (value(b"1"), value(b"2", "b")))


def test_a_value_is_saved_only_once_it_is_stored(tmp_path):
    values, before_s = loaded(path := tmp_path / "values"), time.monotonic()
    values.add(value(b"1"))
    values.save(before_s)
    assert value(b"1") not in loaded(path)
    values.save(math.inf)
    assert value(b"1") in loaded(path)


def test_the_file_does_not_grow_with_the_changes(tmp_path, monkeypatch):
    monkeypatch.setattr(retained, "CHANGES_KEPT", 4)
    values = loaded(path := tmp_path / "values")
    for number in range(100):
        values.add(value(b"%d" % number))
        values.save(math.inf)
    assert path.stat().st_size < 200
    assert value(b"99") in loaded(path)
    for each in values, loaded(path):
        superseded = [n for n in range(101) if each.is_superseded(value(b"%d" % n))]
        assert superseded == [95, 96, 97, 98]


def test_a_replay_has_one_message_per_topic_and_filter():
    replay = RetainedReplay(["a/#", "+/b"], 0)
    assert not replay.takes(value(b"1", "a/b", qos=1))
    assert [replay.takes(value(b"1", "a/b")) for _ in range(3)] == [True, True, False]
    assert [replay.takes(value(b"1", "a/c")) for _ in range(2)] == [True, False]
