"""Which MQTT session a bridge resumes, and how it reads that session's messages."""

from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orderwire.recorder.adapter import Selection
from orderwire.recorder.mqtt.copies import INDEX_BITS
from orderwire.recorder.mqtt.names import filters_matching, matches
from orderwire.recorder.mqtt.packets import MqttMessage, parse_publish
from orderwire.recorder.mqtt.sessions import MqttSessions
from orderwire.recorder.mqtt.subscription import MqttSubscription
from orderwire.recorder.report import Report


@pytest.fixture
def start(stack, tmp_path, monkeypatch):
    """Return a function that chooses a session as a bridge does, with a server that keeps all."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    present = set()

    def choose(*patterns, server="plant:1883"):
        sessions = MqttSessions(server, "host", patterns, None)
        stack.callback(sessions.close)
        while sessions.has_alternative and sessions.current.client_id not in present:
            sessions.skip()
        sessions.choose()
        sessions.save(sessions.current.client_id in present)
        present.add(sessions.current.client_id)
        return sessions

    return choose


def id_of_run(sessions):
    sessions.close()
    return sessions.current.client_id


def test_a_session_follows_its_patterns_and_another_address(start):
    runs = [["a/**"], ["a/**", "b/**"], ["b/*", "c"], ["c"]]
    ids = {id_of_run(start(*patterns)) for patterns in runs}
    assert ids == {id_of_run(start("c", server="plant:8883"))}
    assert id_of_run(start("a/**")) not in ids  # although the first id derives from this


def test_bridges_of_one_host_keep_their_own_sessions(start, caplog):
    running = start("a/**")
    wider, other = id_of_run(start("a/**", "b")), id_of_run(start("c"))
    assert len({running.current.client_id, wider, other}) == 3
    assert f"does not read session {wider}" in caplog.text
    assert id_of_run(start("a/**")) == running.current.client_id  # a restart may overlap
    assert id_of_run(start("b", "a/**")) == wider


def test_an_unusable_state_directory_is_reported(start, tmp_path, caplog):
    (tmp_path / "state").touch()
    first = id_of_run(start("a"))
    assert "cannot record the MQTT session" in caplog.text
    assert id_of_run(start("a", "b")) == first


@pytest.mark.parametrize(
    ("arrivals", "publications"),
    [("oooccc", 6), ("cococo", 3), ("coococ", 3), ("0oooc", 5)],
)
def test_equal_messages_are_copies_only_through_different_filters(arrivals, publications):
    """`c` has the current identifier, `o` has none, and `0` overtakes the queue at QoS 0."""
    subscription = MqttSubscription(Selection(["a"]), Report(), lasts=True)
    current = (subscription._filter_set << INDEX_BITS,)
    connection = SimpleNamespace(session_present=True)
    messages = [
        MqttMessage(
            1, int(each != "0"), False, False, "a", b"1", None, () if each == "o" else current
        )
        for each in arrivals
    ]
    assert sum(not subscription.is_copy(each, connection) for each in messages) == publications


def test_all_filters_of_a_topic_are_found():
    found = filters_matching("a/b")
    assert sorted(found) == sorted(
        ["#", "a/#", "+/#", "a/b/#", "a/+/#", "+/b/#", "+/+/#", "a/b", "a/+", "+/b", "+/+"]
    )
    assert all(matches(each, "a/b") for each in found)


@given(st.binary(max_size=24), st.integers(0, 40))
def test_any_properties_leave_a_message_that_can_be_acknowledged(properties, size):
    message = parse_publish(0x32, b"\0\1a\1\2" + bytes([size]) + properties, True)
    assert (message.topic, message.mid) == ("a", 258)
    assert message.problem or (size <= len(properties) and message.payload == properties[size:])
