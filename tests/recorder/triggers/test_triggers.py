"""The conditions of `--upload-when`, and the limits that keep triggers apart."""

import math
import re
import tracemalloc

import pytest

from orderwire.base import LocalProtocolError
from orderwire.recorder.report import Report
from orderwire.recorder.triggers import limits, rules
from orderwire.recorder.triggers.limits import Storms, TriggerShares
from orderwire.recorder.triggers.rules import ConditionRule, Firing, Trigger
from orderwire.recorder.triggers.syntax import parse_condition
from orderwire.records.schemas import Schema

BOOL = Schema.from_ros2("std_msgs/msg/Bool")
DIAGNOSTICS = Schema.from_ros2("diagnostic_msgs/msg/DiagnosticArray")
TRUE, FALSE = BOOL.encode({"data": True}), BOOL.encode({"data": False})


def message_type(definition):
    return Schema("test/msg/State", "cdr", "ros2msg", definition.encode())


def check_of(text, schema, report=None):
    return ConditionRule(parse_condition(text), report or Report()).check_for("t", schema)


def fired(check, payloads):
    return [number for number, payload in enumerate(payloads) if check(b"a", payload)]


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("/e_stop.data == true", ("/e_stop", ("data",), "==", True)),
        (" a/*.b[:].c[-1]>=-2e3 ", ("a/*", ("b", None, "c", -1), ">=", -2000.0)),
        ("a.b != 18446744073709551615", ("a", ("b",), "!=", 2**64 - 1)),
        (r'''a.b == "it's \"/x.y\" <= C:\n"''', ("a", ("b",), "==", 'it\'s "/x.y" <= C:\\n')),
        ("v1.0/hall 2/+ > 80", ("v1.0/hall 2/+", (), ">", 80)),
        ("'a/b=1.5'.\"km/h\".größe == ''", ("a/b=1.5", ("km/h", "größe"), "==", "")),
    ],
)
def test_a_condition_is_a_topic_a_path_a_comparison_and_a_literal(text, parts):
    assert parse_condition(text)[1:] == parts


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("/e_stop.data", "expected a path, a comparison and a literal"),
        ("a.b = 1", "= is no comparison"),
        (".b == 1", "expected a topic"),
        ("a.b[1:2] == 1", "at '[1:2]'"),
        ("a.b + 1 == 1", "at ' + 1'"),
        ("a.b == ERROR", "'ERROR' is no literal"),
        ("a.b == nan", "one finite number"),
        ("a.b < 1e999", "one finite number"),
        ("a.b > 1 and a.c < 2", "is no literal"),
        ("a.b == print('x')", "is no literal"),
        ("a.b < 'x'", "< needs a number"),
        pytest.param("a.b == " + "1" * 5_000, "shorten it", id="long"),
    ],
)
def test_anything_else_is_refused(text, problem):
    with pytest.raises(LocalProtocolError, match=re.escape(problem)):
        parse_condition(text)


@pytest.mark.parametrize(
    ("kind", "rest", "values", "expected"),
    [
        ("bool", " == true", [True, True, False, True, True], [0, 3]),
        ("float32", " == 0.1", [0.2, 0.1], [1]),
        ("float32", " < 0.7", [0.7, 0.69], [1]),
        ("float32", " < 1e300", [math.inf, 1.0], [1]),
        ("float32", " < 0.1", [math.nan, 0.05, math.nan, 0.05, 0.5, 0.05], [1, 5]),
        ("float64", " != 0", [math.nan, 0.0, math.inf], [2]),
        ("uint64", f" == {2**64 - 1}", [2**64 - 2, 2**64 - 1], [1]),
        ("int8", " < 0.5", [1, 0], [1]),
        ("string", " == 'a \"b\"'", ["a", 'a "b"'], [1]),
        ("string[]", "[:] == 'x'", [[], ["y", "x"], ["x", "x"]], [1]),
        ("float32[]", "[:] <= 0.1", [[math.nan], [1.0, 0.1], [0.1, 0.1], [], [0.0]], [1, 4]),
        ("float32[]", "[:] != 1", [[], [math.nan, 1.0], [2.0]], [2]),
        ("uint8[]", "[:] < 300", [[], [255]], [1]),
        ("bool[2]", "[:] == true", [[False, False], [False, True]], [1]),
        ("uint8[]", "[1] == 7", [[7], [0, 7], [], [0, 7]], [1, 3]),
        ("float32[]", "[-1] == 0.1", [[], [0.1, 0.0], [0.0, 0.1]], [2]),
    ],
)
def test_a_condition_fires_when_it_becomes_true(kind, rest, values, expected):
    schema = message_type(f"{kind} x")
    payloads = [schema.encode({"x": each}) for each in values]
    assert fired(check_of(f"t.x{rest}", schema), payloads) == expected


def test_diagnostics_are_judged_by_level_or_by_nested_values():
    hot = {"level": 1, "values": [{"value": "ok"}, {"value": "hot"}]}
    lists = [], [{}, hot], [{}, {"level": 2}], [{"level": 3}, {}]
    payloads = [DIAGNOSTICS.encode({"status": each}) for each in lists]
    assert fired(check_of("t.status[:].level >= 2", DIAGNOSTICS), payloads) == [2]
    assert fired(check_of("t.status[:].values[:].value == 'hot'", DIAGNOSTICS), payloads) == [1]


def test_each_aborted_goal_fires_although_the_status_still_lists_the_one_before():
    schema = Schema.from_ros2("action_msgs/msg/GoalStatusArray")
    lists = [2], [6], [6, 2], [6, 4], [6, 4, 2], [6, 4, 6], [6, 2], [6, 6]
    payloads = [schema.encode({"status_list": [{"status": n} for n in each]}) for each in lists]
    assert fired(check_of("t.status_list[:].status == 6", schema), payloads) == [1, 5, 7]


def test_each_publisher_has_its_own_state_and_only_idle_ones_are_forgotten(monkeypatch):
    monkeypatch.setattr(rules, "PUBLISHERS_MAX", 10)
    check = check_of("t.data == true", BOOL)
    assert check(b"stuck", TRUE)
    assert check(b"idle", TRUE)
    for number in range(100):
        assert not check(b"%d" % number, FALSE)
        assert not check(b"stuck", TRUE)
    assert check(b"idle", TRUE)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("t.state[:].level > 1", "DiagnosticArray has no field 'state', only header, status"),
        ("t.status.level > 1", "status is an array; add [:]"),
        ("t.header[0] > 1", "header is not an array"),
        ("t > 1", "is a message; add one of .header, .status"),
        ("t.status[0].level == 'ERROR'", "type uint8; compare it with a number"),
        ("t.status[0].level == true", "type uint8; compare it with a number"),
        ("t.status[0].level == -1", "never equals -1"),
        ("t.status[0].name == 1", "compare it with text in quotes"),
    ],
)
def test_a_condition_that_does_not_fit_is_reported_before_any_message(text, problem, caplog):
    report = Report()
    check = check_of(text, DIAGNOSTICS, report)
    assert problem in caplog.text
    assert "cannot trigger" in report.unready()[-1]
    assert fired(check, [DIAGNOSTICS.encode({})] * 3) == []
    assert caplog.text.count(problem) == 1
    assert report.events["in", "unevaluated"] == 3
    assert not report.has_loss


def test_a_rule_follows_the_definitions_of_its_topic(caplog):
    report = Report()
    rule = ConditionRule(parse_condition("t.heat > 50"), report)
    assert not rule.check_for("t", Schema("test/msg/State", "cdr"))(b"a", TRUE)
    assert "test/msg/State has no definition" in caplog.text
    schemas = message_type("int32 heat\nint32 load"), message_type("int32 load\nfloat32 heat")
    checks = [rule.check_for("t", each) for each in schemas]
    assert report.unready() == Report().unready()
    for schema, check in zip(schemas, checks, strict=True):
        assert fired(check, map(schema.encode, [{"load": 60}, {"heat": 60}])) == [1]


def test_spare_bytes_are_ignored_and_an_undecodable_message_changes_nothing(caplog):
    payloads = TRUE + bytes(8), b"", TRUE[:4], b"\xff" * 9, TRUE
    assert fired(check_of("t.data == true", BOOL), payloads) == [0]
    assert caplog.text.count("do not decode as std_msgs/msg/Bool") == 1


def test_a_large_array_is_not_copied():
    schema = message_type("int8[] cells\nuint8[] pixels\nbool x")
    payload = schema.encode({"cells": [0] * 20_000, "pixels": bytes(10**6), "x": True})
    check = check_of("t.x == true", schema)
    tracemalloc.start()
    try:
        assert check(b"a", payload)
        assert tracemalloc.get_traced_memory()[1] < 100_000
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("text", "payloads", "expected"),
    [
        ("t > 80", ["79", "80.5\n", "NaN", "null", "hot", "81", "", "81"], [1, 7]),
        ("t == 'ON'", ["OFF", "ON", '"ON"', "1", '"ON"'], [1, 4]),
        ("t.a == 1", ['{"a":true}', '{"a":"1"}', '\ufeff{"a":1.0}', "{}", "[]", '{"a":1}'], [2]),
        ("t[:].a != 1", ["[]", '[{},{"a":1}]', '"ab"', "[" * 9_999, '[{},{"a":2}]'], [4]),
    ],
)
def test_payloads_without_a_type_are_json_or_plain_text(text, payloads, expected):
    assert fired(check_of(text, None), map(str.encode, payloads)) == expected


def refused_seconds(storms, firings):
    return [second for second, firing in firings if storms.refusal(firing, second)]


def test_a_storm_concerns_one_trigger_and_ends_when_that_pauses():
    storms = Storms(15, 600)
    noisy, quiet = (Firing(Trigger("rule", "t", name), False) for name in (b"a", b"b"))
    firings = [(second, noisy) for second in range(0, 630, 10)]
    firings += [(621, quiet), (636, noisy), (5_000, noisy), (5_001, noisy)]
    assert refused_seconds(storms, firings) == [610, 620]


def test_a_node_that_keeps_restarting_is_one_storm():
    firings = [(n, Firing(Trigger("rule", "t", b"%d" % n), True)) for n in range(603)]
    firings.append((603, Firing(Trigger("rule", "t", b"steady"), False)))
    assert refused_seconds(Storms(15, 600), firings) == [601, 602]


class Outage:
    """Each window takes 1/128 of the ring, and none is uploaded."""

    def __init__(self):
        self.shares, self.windows = TriggerShares(is_single=False), 0

    def accepted(self, triggers):
        before = self.windows
        for trigger in triggers:
            if not self.shares.is_exhausted(trigger, self.windows / 128):
                self.windows += 1
                self.shares.add(trigger, self.windows, 1)
        return self.windows - before


def test_noisy_triggers_leave_space_for_the_repeated_windows_of_others():
    outage, noisy = Outage(), Trigger("diagnostics", "t", b"a")
    assert outage.accepted([noisy] * 500) == 65
    assert outage.accepted([noisy._replace(publisher=b"b")] * 3) == 3
    assert outage.accepted([Trigger("battery")] * 500) == 31
    assert outage.accepted([Trigger("e_stop")] * 5) == 5
    outage.shares.keep_only(range(66, 200))
    assert outage.accepted([noisy]) == 1


@pytest.mark.parametrize("triggers_max", [20, limits.TRIGGERS_MAX])
def test_ever_new_triggers_of_one_rule_leave_a_quarter(triggers_max, monkeypatch):
    monkeypatch.setattr(limits, "TRIGGERS_MAX", triggers_max)
    outage = Outage()
    assert outage.accepted(Trigger("alarms", str(number)) for number in range(500)) == 97
    assert outage.accepted([Trigger("e_stop")] * 5) == 5
