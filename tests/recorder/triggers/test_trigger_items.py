"""Conditions on the items of lists, hold times, and conditions that filter events."""

import json
import math
import re

import pytest
from click.testing import CliRunner

from orderwire.base import NS_PER_S, LocalProtocolError
from orderwire.cli.bridge import dds, mqtt
from orderwire.cli.main import main
from orderwire.recorder.report import Report
from orderwire.recorder.triggers import items, rules, waiting
from orderwire.recorder.triggers.rules import ConditionRule, FilterRule
from orderwire.recorder.triggers.syntax import parse_condition
from orderwire.recorder.triggers.waiting import WaitingMessages
from orderwire.records.schemas import Schema

DIAGNOSTICS = Schema.from_ros2("diagnostic_msgs/msg/DiagnosticArray")
GOALS = Schema.from_ros2("action_msgs/msg/GoalStatusArray")
FAILED = "t.status[:].level >= 2"


def rule_of(text, kind=ConditionRule, report=None):
    return kind(parse_condition(text), report or Report())


def fired(text, schema, messages, kind=ConditionRule):
    """Return the numbers of the messages at which something fires. One arrives per second."""
    check = rule_of(text, kind).check_for("t", schema)
    encode = schema.encode if schema else lambda each: json.dumps(each).encode()
    return [at for at, each in enumerate(messages) if check(b"a", encode(each), at * NS_PER_S)]


def diagnostics(text):
    """`gps!` has failed, and `gps@a` has the hardware id `a`."""
    found = (re.fullmatch(r"(\w+)@?(\w*)(!?)", each).groups() for each in text.split())
    return {"status": [{"name": n, "hardware_id": h, "level": 2 * len(bad)} for n, h, bad in found]}


@pytest.mark.parametrize(
    ("messages", "expected"),
    [
        ("gps! motor, gps motor!, motor! gps, gps! motor!", [0, 1, 3]),
        ("gps!, motor, gps!, motor, gps!, motor!, gps!, motor!", [0, 5]),
        ("gps! motor, motor, gps!, gps, motor, gps!", [0, 5]),
        ("gps@a!, gps@b, gps@a!, gps@b!", [0, 3]),
        ("gps! gps, gps gps!, gps! gps!, gps! gps", [0, 2]),
        ("gps!, motor, , gps!", [0, 3]),
    ],
)
def test_a_diagnostic_status_is_followed_by_its_name(messages, expected):
    assert fired(FAILED, DIAGNOSTICS, map(diagnostics, messages.split(","))) == expected


def test_a_goal_fires_although_the_one_before_has_expired():
    def goal(number, status):
        return {"goal_info": {"goal_id": {"uuid": bytes([number] * 16)}}, "status": status}

    lists = [[(1, 6)], [(1, 6), (2, 2)], [(2, 6)], [(3, 6)], [(4, 2), (3, 6)]]
    messages = [{"status_list": [goal(*each) for each in own]} for own in lists]
    assert fired("t.status_list[:].status == 6", GOALS, messages) == [0, 2, 3]


def test_a_nested_item_is_identified_within_its_parent():
    def message(name, hot):
        values = [{"key": key, "value": "hot" if key == hot else "ok"} for key in "ab"]
        return {"status": [{"name": name, "values": values}]}

    messages = [message(*each) for each in ("xa", "y-", "xa", "xb", "yb", "x-", "xb")]
    assert fired("t.status[:].values[:].value == 'hot'", DIAGNOSTICS, messages) == [0, 3, 4, 6]


@pytest.mark.parametrize(
    ("messages", "expected"),
    [
        ([{"a": 9, "b": 9}, {"b": 9}, {"a": 9, "b": 9}], [0, 2]),
        ([{"a": 9}, {"b": 0}, {"a": 9}, {"b": 9}], [0, 3]),
        ([{"a": 9, "b": 0}, {"a": None, "b": 0}, {"a": math.nan, "b": 0}, {"a": 9}], [0]),
    ],
    ids=["whole lists", "single items", "unknown values"],
)
def test_json_items_have_names_too(messages, expected):
    lists = [[{"name": name, "x": x} for name, x in each.items()] for each in messages]
    assert fired("t[:].x > 5", None, lists) == expected


def test_items_without_names_are_counted_or_else_keep_their_positions():
    lists = [9, 0], [9, 0], [0, 9], [0, 0, 9], [9], [9, 0, 9], [0, 0, 9]
    assert fired("t[:].x > 5", None, [[{"x": x} for x in each] for each in lists]) == [0, 2, 5]


def test_a_condition_on_the_name_fires_when_that_name_returns():
    lists = [[{"name": name}] for name in ("fire", "fire", "door", "fire")]
    assert fired("t[:].name == 'fire'", None, lists) == [0, 3]


def test_the_items_are_bounded_and_a_stuck_one_is_not_forgotten(monkeypatch):
    monkeypatch.setattr(items, "ITEMS_MAX", 8)
    monkeypatch.setattr(rules, "ENTRIES_MAX", 40)
    rule = rule_of(FAILED)
    check = rule.check_for("t", DIAGNOSTICS)
    for number in range(100):
        assert check(b"a", DIAGNOSTICS.encode(diagnostics(f"n{number}!")))
        assert bool(check(b"a", DIAGNOSTICS.encode(diagnostics("gps!")))) == (number == 0)
        assert check(b"%d" % number, DIAGNOSTICS.encode(diagnostics("gps!")))
    assert sum(each.size for _, each in rule._publishers.values()) <= 40


@pytest.mark.parametrize(
    ("values", "expected"),
    [("1011100", [4]), ("111011101111", [2]), ("11100111", [2, 7]), ("0101010101", [])],
)
def test_a_hold_time_applies_in_both_directions(values, expected):
    assert fired("t > 0 for 1.5s", None, map(int, values)) == expected


def test_each_item_holds_on_its_own_and_needs_no_further_message():
    rule = rule_of(f"{FAILED} for 2s")
    check = rule.check_for("t", DIAGNOSTICS)
    for tenths, text in (10, "gps! fan!"), (15, "motor!"), (20, "fan"):
        assert not check(b"a", DIAGNOSTICS.encode(diagnostics(text)), tenths * NS_PER_S // 10)
    times = []
    while (due_ns := rule.due_ns) < math.inf:
        assert not rule.advance(due_ns - 1)
        times += [(it.began_ns / NS_PER_S, it.fired_ns / NS_PER_S) for it in rule.advance(due_ns)]
    assert times == [(1, 3), (1.5, 3.5)]


@pytest.mark.parametrize(
    ("text", "literal", "seconds"),
    [
        ("1 for 2s", 1, 2),
        ("true  for 250 ms", True, 0.25),
        ("'a for 2s'", "a for 2s", 0),
        ('"for" for 1.5min', "for", 90),
        ("1 for 24h", 1, 86_400),
    ],
)
def test_a_duration_follows_the_literal(text, literal, seconds):
    condition = parse_condition(f"a.b == {text}")
    assert (condition.literal, condition.hold_ns) == (literal, seconds * NS_PER_S)


@pytest.mark.parametrize("duration", ["", "2", "-1s", "nans", "2 days", "2s for 2s", "0s", "25h"])
def test_a_bad_duration_is_named(duration):
    with pytest.raises(LocalProtocolError, match=f"{duration}' is no duration|duration {duration}"):
        parse_condition(f"a.b < 1 for {duration}")


def test_a_filter_fires_for_each_matching_message():
    levels = [{"level": each} for each in (40, 40, 20, 50)]
    assert fired("t.level >= 40", None, levels, FilterRule) == [0, 1, 3]


def test_waiting_messages_are_bounded_and_each_is_judged_or_counted(monkeypatch, caplog):
    monkeypatch.setattr(waiting, "BYTES_MAX", 10 * (256 + 5))
    schema = Schema.from_ros2("std_msgs/msg/Bool")
    report = Report()
    check = rule_of("t.data == true", FilterRule, report).check_for("t", Schema(schema.name, "cdr"))
    queue = WaitingMessages(report)
    for at in range(30):
        queue.add("fast" if at else "rare", check, b"a", schema.encode({"data": True})[:5], at)
    assert "too many wait" in caplog.text
    assert [each.began_ns for each in queue.evaluate("rare", schema)] == [0]
    assert report.unready() == Report().unready()
    queue.advance(queue.due_ns)
    assert "cannot trigger" in report.unready()[-1]
    queue.close()
    assert report.events["in", "unevaluated"] == 29


def upload_on(monkeypatch, tmp_path, system, value):
    """Return the result of a bridge's command, and the options with which it would run."""
    flows = []
    for module in dds, mqtt:
        monkeypatch.setattr(module, "run_bridge", lambda _, flow, create: flows.append(flow))
    (config := tmp_path / "bridge.toml").write_text(f"upload-on = [{json.dumps(value)}]")
    options = ["--keep=k", "--durability=persistent", f"--config={config}"]
    server = ["--url=mqtt://127.0.0.1:1"] * (system == "mqtt")
    result = CliRunner().invoke(main, ["bridge", system, *server, *options])
    return result, flows and flows[0].keeping


@pytest.mark.parametrize(
    ("system", "value", "topics", "filtered"),
    [
        ("ros2", "/alarms/**", ["alarms/**"], []),
        ("ros2", "/rosout.level>=40", [], ["rosout"]),
        ("mqtt", "+/log.level >= 40", [], ["*/log"]),
        ("mqtt", "site=1/v1.2", ["site=1/v1.2"], []),
        ("mqtt", "a.b>5", ["a.b>5"], []),
        ("mqtt", "Plant > Line", ["Plant%20>%20Line"], []),
    ],
)
def test_upload_on_takes_topics_and_conditions(
    monkeypatch, tmp_path, system, value, topics, filtered
):
    result, keeping = upload_on(monkeypatch, tmp_path, system, value)
    assert result.exit_code == 0, result.output
    assert [*keeping.trigger_topics] == topics
    assert [each.topic for each in keeping.filters] == filtered


@pytest.mark.parametrize(
    ("value", "problem"), [("/a.b >= ERROR", "is no literal"), ("/a.b > 1 for 2s", "--upload-when")]
)
def test_upload_on_refuses_a_wrong_condition(monkeypatch, tmp_path, value, problem):
    result, _ = upload_on(monkeypatch, tmp_path, "ros2", value)
    assert result.exit_code == 2
    assert problem in result.output
