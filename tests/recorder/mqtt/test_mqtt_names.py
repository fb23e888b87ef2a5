"""MQTT's names, filters and properties in Orderwire's terms."""

from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from orderwire import Fifo, LocalProtocolError, Sample, Topic
from orderwire.base.names import topic_name
from orderwire.cli.main import main
from orderwire.recorder.mqtt.echoes import Echoes
from orderwire.recorder.mqtt.names import (
    check_shared,
    filters_for,
    is_shortened,
    is_topic,
    merged_filters,
    pattern_of,
    to_mqtt,
)
from orderwire.recorder.mqtt.properties import headers_of, properties_of

LEVELS = st.lists(st.sampled_from([*"a *%$ü\u00a0", "20", "25", "%20"]), max_size=4).map("".join)


@pytest.mark.parametrize(
    ("topic", "name"),
    [
        ("plant/line_1", "plant/line_1"),
        ("$SYS/broker/clients", "$SYS/broker/clients"),
        ("küche/温度/50%", "küche/温度/50%"),
        ("/hall 1//a*/", "%/hall%201/%/a%2A/%"),
        ("%/%20", "%25/%2520"),
    ],
)
def test_names_carry_over(topic, name):
    assert (topic_name(topic), to_mqtt(name)) == (name, topic)


@given(st.lists(LEVELS, min_size=1, max_size=40).map("/".join).filter(bool))
def test_every_name_is_valid_and_round_trips_unless_it_was_shortened(topic):
    name = topic_name(topic)
    Topic(name, Fifo())
    assert is_shortened(name, topic) or to_mqtt(name) == topic
    assert topic_name(topic + "x") != name


@pytest.mark.parametrize("name", ["a+b/#", "%0A", "%", "%FF", "%2F", "%00"])
def test_no_outgoing_name_makes_the_server_disconnect(name):
    assert is_topic(to_mqtt(name))


@pytest.mark.parametrize(
    ("patterns", "filters"),
    [
        (["plant/**", "plant/+/temp", "plant"], ["plant/#"]),
        (["a/*", "*/b", "c/d/e"], ["+/+", "c/d/e"]),
        (["a/b", "a/b/c"], ["a/b", "a/b/c"]),
        (["**/temp", "$SYS/#"], ["#", "$SYS/#"]),
        (["/hall 1/#", "%/hall%202/*"], ["/hall 1/#", "/hall 2/+"]),
    ],
)
def test_the_filters_of_earlier_releases_are_known(patterns, filters):
    assert merged_filters(map(pattern_of, patterns)) == filters


@pytest.mark.parametrize(
    ("patterns", "filters"),
    [
        (["plant/**", "plant/+/temp", "plant", "plant/**/x"], ["plant/#"]),
        (["a/*", "*/b", "c/d/e"], ["+/b", "a/+", "c/d/e"]),
        (["#", "$SYS/#", "+/+"], ["#", "$SYS/#"]),
        (["a/+/#", "a/+", "a"], ["a", "a/+/#"]),
        (["**/temp"], ["+/" * count + "temp" for count in range(31, -1, -1)]),
    ],
)
def test_filters_select_no_more_than_the_patterns(patterns, filters):
    assert filters_for(map(pattern_of, patterns)) == filters


def test_binary_headers_and_keys_survive_as_properties():
    headers = {"unit": b"bar", "raw": b"\xff\n", "mqtt-content-type": b"application/ld+json"}
    sample = Sample("a", b"", "ana", 0, 0, 0, 0, key=b"k", headers=headers)
    properties = properties_of(sample, "me")
    assert ("raw.base64", "/wo=") in properties["UserProperty"]
    extra = {"orderwire-key": b"k", "orderwire-bridge": b"me"}
    assert headers_of(SimpleNamespace(**properties)) == headers | extra


def test_repeated_and_reserved_property_names_keep_their_values():
    pairs = [("a", "1"), ("a", "2"), ("orderwire", "3")]
    headers = headers_of(SimpleNamespace(UserProperty=pairs))
    assert headers == {"a": b"1", "a#2": b"2", "mqtt-orderwire": b"3"}


def test_each_publication_cancels_one_equal_arrival():
    echoes = Echoes()
    echoes.expect("a", b"1")
    echoes.expect("a", b"1")
    arrivals = [("b", b"1"), *[("a", b"1")] * 3]
    assert [echoes.cancel(*each) for each in arrivals] == [False, True, True, False]


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("--url mqtt://127.0.0.1:1", "give --in PATTERN"),
        ("--url mqtt://ana:secret@127.0.0.1:1 --in a", "--password-file"),
        ("--url mqtt://a@127.0.0.1:1 --in a --password-file /dev/null", "has no password"),
        ("--url 127.0.0.1:1 --in a", "expected mqtt://"),
        ("--url mqtt://127.0.0.1:99999 --in a", "expected mqtt://"),
        ("--url mqtt://127.0.0.1:1 --in a --retain a", "without --out"),
        ("--url mqtt://127.0.0.1:1 --in a/b#", "whole level"),
        ("--url mqtt://127.0.0.1:1 --in a --durability persistent", "need a log"),
        (f"--url mqtt://127.0.0.1:1 --in a --mqtt-ca {__file__}", "mqtts://"),
        (f"--url mqtts://127.0.0.1:1 --in a --mqtt-ca {__file__}", "PEM"),
    ],
)
def test_usage_errors(options, error, monkeypatch):
    monkeypatch.setattr("orderwire.cli.bridge.running.log_to_stderr", lambda: None)
    result = CliRunner().invoke(main, ["bridge", "mqtt", *options.split()])
    assert result.exit_code == 2
    assert error in result.output
    assert "secret" not in result.output


@pytest.mark.parametrize(
    ("patterns", "message"),
    [
        (["$share/g"], "expected"),
        (["$share/*/a"], "expected"),
        (["$share/g/a/**/b"], "only at the end"),
        (["$share/g/a/**", "a/b"], "overlaps 'a/b'"),
        (["$share/g/a/*", "$share/g/*/b"], "overlaps"),
    ],
)
def test_a_shared_subscription_that_would_discard_or_repeat_is_refused(patterns, message):
    check_shared(["$share/g/a/**", "$share/g/b", "c/**", "c/d"])
    with pytest.raises(LocalProtocolError, match=message):
        check_shared(patterns)
