"""The edge checker accepts a right report of gaps, and rejects each kind of wrong one."""

import math
from collections import Counter
from itertools import product
from random import Random

import pytest

from orderwire_lab.chaos.edge import gap_checker
from orderwire_lab.chaos.edge.gap_checker import TRUSTED, ReportedGap
from orderwire_lab.chaos.edge.history import LakeRow, Site
from orderwire_lab.chaos.edge.matching import BinMatching

NS = 10**9
RIGHT = {
    "hole": ReportedGap("p", "p/odom", 19, 23, "lost", 3),
    "second hole": ReportedGap("p", "p/odom", 29, 32, "lost", 2),
    "hole before the kill": ReportedGap("p", "p/odom", 57, 59, "lost", 1),
    "kill": ReportedGap("p", "p/**", 58, 65, "unknown", None),
    "dead letter": ReportedGap("p", "p/broken", 40, 40, "dead_letter", 1),
    "tail": ReportedGap("p", "p/odom", 97, 99, "lost", 2),
}
MISSING = {20, 21, 22, 30, 31, 58, *range(60, 65), 98, 99}


def event(kind, at, **fields):
    return {"kind": kind, "at": at, **fields}


def site(missing, *more, name="robot", silent=()):
    """Message N is published at second N, and the bridge stops after the hundredth."""
    events = [event("started", -2), event("exited", 101, began=100, log=""), *more]
    kills = [each["at"] for each in more if each.get("what") == "bridge"]
    events += [event("started", kill + 1) for kill in kills]
    rows = [LakeRow(each["crc"]) for each in more if each["kind"] == "undecodable"]
    for at in range(100):
        if at in silent:
            continue
        key, stream = f"r odom {at}", str(sum(kill < at for kill in kills))
        events.append(event("publish", at, id=key, topic="odom", fate="row", wall_ns=at * NS))
        if at not in missing:
            rows.append(LakeRow(at, key, "p", "p/odom", stream, at * NS, at * 1_000, at))
    return Site(name, "p", [each | {"process": name} for each in events], rows)


def killed(what="bridge", log=""):
    kill = event("killed", 60.5, what=what, dropped=0, log=log)
    return kill, event("status", 65, began=65, connected=1)


def stopped_plant(fault, missing):
    stop = [
        event("fault", 39, fault=fault),
        event("exited", 40.5, began=40, log=""),
        event("mqtt-stop", 49, began=40.5),
        event("status", 50, began=50, connected=1),
    ]
    return site(missing, *stop, name="plant")


def faulty():
    return site(MISSING, *killed(), event("undecodable", 40, topic="broken", crc=7))


def broken(checked, gaps):
    return {rule.removeprefix("gap-") for rule, _ in gap_checker.check([checked], list(gaps))}


def changed(name, **fields):
    return {name: RIGHT[name]._replace(**fields)}


ALLOWED = {
    "unchanged": {},
    "a pattern": changed("hole", topic="p/*"),
    "merged holes": changed("hole", end=32, size=5) | {"second hole": None},
    "a counted restart": {"kill": ReportedGap("p", "p/odom", 59, 65, "lost", 5)},
    "unknown since the stop": {"new": ReportedGap("p", "p/**", 100, math.inf, "unknown", None)},
}
MUTANTS = {
    "no hole": ({"hole": None}, {"missed"}),
    "no tail": ({"tail": None}, {"missed"}),
    "no kill": ({"kill": None}, {"missed"}),
    "one too few": (changed("hole", size=2), {"missed"}),
    "one too many": (changed("hole", size=4), {"false"}),
    "an undercounted restart": ({"new": ReportedGap("p", "p/odom", 59, 65, "lost", 4)}, {"missed"}),
    "right total": (changed("hole", size=2) | changed("second hole", size=3), {"missed", "false"}),
    "counted twice": ({"new": RIGHT["hole"]._replace(topic="p/**")}, {"false"}),
    "invented": ({"new": ReportedGap("p", "p/odom", 25, 26, "lost", 1)}, {"false"}),
    "empty": ({"new": RIGHT["hole"]._replace(size=0)}, {"false"}),
    "another source": (changed("hole", source="q"), {"missed"}),
    "another topic": (changed("hole", topic="p/odo"), {"missed", "false"}),
    "another pattern": (changed("kill", topic="p/camera/**"), {"missed"}),
    "another time": (changed("hole", start=24, end=28), {"missed", "false"}),
    "too short": (changed("kill", end=62), {"missed"}),
    "too wide": (changed("hole", end=45), {"vague"}),
    "without a start": (changed("hole", start=-math.inf), {"vague"}),
    "endless": (changed("tail", end=math.inf), {"vague"}),
    "a hole as unknown": (changed("hole", state="unknown", size=None), {"missed", "unknown"}),
    "a hole within unknown": ({"hole before the kill": None}, {"missed"}),
    "unknown too early": (changed("kill", start=50), {"unknown"}),
    "unknown too long": (changed("kill", end=70), {"unknown"}),
    "unknown for ever": (changed("kill", end=math.inf), {"unknown"}),
    "a pending tail": (changed("tail", state="pending"), {"missed", "pending"}),
    "pending rows": ({"new": ReportedGap("p", "p/odom", 80, 90, "pending", 11)}, {"pending"}),
    "no dead letter": ({"dead letter": None}, {"dead-letters"}),
    "two dead letters": (changed("dead letter", size=2), {"dead-letters"}),
    "another's dead letter": (changed("dead letter", topic="p/odom"), {"dead-letters"}),
    "unknown with a count": (changed("kill", size=5), {"format"}),
    "reversed times": (changed("dead letter", start=41), {"format"}),
    "a kill as a shutdown": (changed("kill", state="stopped"), {"stopped"}),
    "an invented duplicate": (
        {"new": ReportedGap("p", "p/odom", 5, 6, "duplicate", 1)},
        {"duplicate"},
    ),
    "an invented overflow": (
        {"new": ReportedGap("p", "p/**", 5, 6, "unknown", None, "server_queue")},
        {"unknown"},
    ),
    "trust without the setting": ({"new": RIGHT["kill"]._replace(state=TRUSTED)}, {"trust"}),
    "a new state": ({"new": RIGHT["hole"]._replace(state="early")}, {"format"}),
}


@pytest.mark.parametrize("name", ALLOWED)
def test_a_right_report_is_accepted(name):
    assert not broken(faulty(), filter(None, (RIGHT | ALLOWED[name]).values()))


@pytest.mark.parametrize("name", MUTANTS)
def test_a_wrong_report_is_rejected(name):
    change, rules = MUTANTS[name]
    assert broken(faulty(), filter(None, (RIGHT | change).values())) == rules


@pytest.mark.parametrize(("start", "end"), [(0, 100), (-math.inf, math.inf)])
def test_calling_everything_unknown_is_rejected(start, end):
    everything = ReportedGap("p", "p/**", start, end, "unknown", None)
    rules = {"missed", "unknown"} | ({"open"} if end < math.inf else set())
    assert broken(faulty(), [everything, RIGHT["dead letter"]]) == rules
    assert broken(site(()), [everything]) == {"unknown"}


def test_a_round_without_loss_has_no_lost_gap_at_any_time():
    assert not broken(site(()), [])
    assert broken(site(()), [RIGHT["hole"]]) == {"false"}
    assert [rule for rule, _ in gap_checker.check_interim(site(()), [RIGHT["hole"]])] == [
        "gap-false"
    ]
    assert not gap_checker.check_interim(faulty(), [RIGHT["hole"]])


def test_a_deleted_spool_may_be_unknown_since_its_oldest_message():
    gap = RIGHT["kill"]._replace(start=39)
    deletion = event("spool-deleted", 61, began=39.5)
    assert not broken(site(range(40, 65), *killed(), deletion), [gap])
    assert broken(site(range(40, 65), *killed(), deletion), [RIGHT["kill"]]) == {"missed"}
    assert broken(site(range(40, 65), *killed()), [gap]) == {"unknown"}


@pytest.mark.parametrize(
    ("name", "next_sample", "gap_end", "rules"),
    [
        pytest.param("robot", 72, 72, set(), id="until the next sample"),
        pytest.param("robot", 72, 76, {"unknown"}, id="not beyond it"),
        pytest.param("robot", 76, 76, {"unknown"}, id="not after the bridge's start"),
        pytest.param("plant", 72, 72, {"unknown"}, id="not with MQTT"),
    ],
)
def test_a_kill_stays_unknown_while_a_dds_writer_is_silent(name, next_sample, gap_end, rules):
    checked = site(range(60, 65), *killed(), name=name, silent=range(65, next_sample))
    assert broken(checked, [RIGHT["kill"]._replace(end=gap_end)]) == rules


def test_a_topic_without_earlier_samples_does_not_extend_a_kill():
    checked = site((), *killed(), silent=range(72))
    assert not broken(checked, [RIGHT["kill"]])
    assert broken(checked, [RIGHT["kill"]._replace(end=72)]) == {"unknown"}


def test_a_deleted_row_must_be_counted_even_within_an_unknown_gap():
    checked = site(range(59, 65), *killed(), event("logged", 59, id="r odom 59"))
    assert broken(checked, [RIGHT["kill"]]) == {"missed"}
    assert not broken(checked, [RIGHT["kill"], ReportedGap("p", "p/odom", 58, 59, "lost", 1)])


@pytest.mark.parametrize(
    ("name", "end", "rules"),
    [("plant", 24, set()), ("plant", 30, {"unknown"}), ("robot", 24, {"unknown"})],
)
def test_a_full_spool_stalls_only_an_mqtt_bridge_and_only_while_it_is_full(name, end, rules):
    polls = [event("status", at, began=at, text="the spool is full") for at in range(20, 24)]
    stall = ReportedGap("p", "p/**", 20, end, "unknown", None, "stalled")
    assert broken(site(set(), *polls, name=name), [stall]) == rules


def test_a_failure_of_discovery_excuses_no_gap():
    polls = [event("status", at, began=at, connected=at == 30) for at in range(20, 31)]
    log = "1970-01-01 00:00:20,000 ERROR membership lost; joining again\n"
    checked = site((), *polls, *killed(log=log))
    assert broken(checked, [RIGHT["kill"]._replace(start=20, end=30)]) == {"unknown"}


def test_a_gap_may_have_the_time_of_its_own_wrong_clock():
    checked = site({20, 21, 22}, event("clock", -3, error_s=7_200))
    assert not broken(checked, [RIGHT["hole"]._replace(start=7_219, end=7_223)])
    assert "missed" in broken(checked, [RIGHT["hole"]._replace(start=3_619, end=3_623)])


def test_a_removed_record_is_known_by_the_time_at_which_its_bridge_wrote_it():
    removed = event("removed", 3, id="r odom 0", timestamp_ms=2_000)
    checked = site({0}, event("clock", -3, error_s=7_200), removed)
    assert not broken(checked, [ReportedGap("p", "p/odom", 7_202, 7_203, "lost", 1)])
    assert broken(checked, [ReportedGap("p", "p/odom", 7_204, 7_205, "lost", 1)]) == {
        "missed",
        "false",
    }


@pytest.mark.parametrize(("removals", "expected"), [(1, {"false"}), (2, set())])
def test_a_change_of_patterns_explains_only_a_repeat_that_the_proxy_saw(removals, expected):
    removed = [event("removed", 21, id="r odom 20", timestamp_ms=20_000)] * removals
    checked = site({20}, event("fault", 19, fault="change-patterns"), *removed, name="plant")
    assert broken(checked, [ReportedGap("p", "p/odom", 19, 21, "lost", 2)]) == expected


def test_what_a_killed_mosquitto_has_forgotten_must_lie_in_a_gap():
    checked = site({59}, *killed("mosquitto"), name="plant")
    assert not broken(checked, [RIGHT["kill"]])
    assert broken(checked, []) == {"missed"}
    assert broken(checked, [RIGHT["kill"]._replace(start=61)]) == {"missed"}
    earlier = site({56}, *killed("mosquitto"), name="plant")
    assert broken(earlier, [RIGHT["kill"]._replace(start=55)]) == {"missed"}


@pytest.mark.parametrize(
    ("fault", "missing", "states", "rules"),
    [
        ("mqtt-acl", range(41, 50), ["unknown"], set()),
        ("mqtt-acl", range(41, 50), [], {"missed", "trust"}),
        ("mqtt-acl", (), [], {"trust"}),
        ("mqtt-acl", (), [TRUSTED], {"trust"}),
        ("mqtt-short-queue", range(45, 50), ["unknown"], set()),
        ("mqtt-trusted", (), [TRUSTED], set()),
        ("mqtt-trusted", (), [], {"trust"}),
        ("mqtt-trusted", (), ["unknown", TRUSTED], {"trust"}),
        ("mqtt-trusted", [45], [TRUSTED], {"missed"}),
    ],
)
def test_an_mqtt_stop_is_unknown_unless_the_server_is_trusted(fault, missing, states, rules):
    gaps = [ReportedGap("p", "p/**", 40, 50, state, None) for state in states]
    assert broken(stopped_plant(fault, missing), gaps) == rules


def test_an_open_gap_does_not_count_as_that_of_an_mqtt_stop():
    endless = ReportedGap("p", "p/**", 40, float("inf"), "unknown", None)
    assert "trust" in broken(stopped_plant("mqtt-acl", ()), [endless])


@pytest.mark.parametrize(
    ("missing", "at", "rules"), [([45], 50, set()), ((), 50, {"unknown"}), ([45], 60, {"unknown"})]
)
def test_a_queue_may_be_blamed_only_at_a_stop_that_lost_messages(missing, at, rules):
    stop = ReportedGap("p", "p/**", 40, 50, "unknown", None)
    queue = ReportedGap("p", "p/**", at, at, "unknown", None, "server_queue")
    assert broken(stopped_plant("mqtt-expiry", missing), [stop, queue]) == rules


@pytest.mark.parametrize(
    ("names", "source", "status", "rules"),
    [
        (["hole"], "p", 1, []),
        (["dead letter"], "p", 0, []),
        (["hole"], "p", 0, ["gap-format"]),
        (["kill"], "p", 0, ["gap-format"]),
        ([], "p", 1, ["gap-format"]),
        (["hole"], "q", 1, ["gap-false"]),
    ],
)
def test_the_exit_status_and_the_sources_are_checked(names, source, status, rules):
    found = gap_checker.check_lake([RIGHT[name] for name in names], {source}, status)
    assert [rule for rule, _ in found] == rules


def test_the_timeline_shows_faults_messages_and_gaps():
    assert gap_checker.explain(site({20, 21, 22, 30}, *killed()), [RIGHT["hole"]]) == [
        "p at 60.50 s: killed bridge",
        "p at 101.00 s: exited",
        "p missing: 3 beginning with r odom 20, from 20.00 s to 22.00 s",
        "p missing: 1 beginning with r odom 30, from 30.00 s to 30.00 s",
        "p reported: 3 lost of p/odom from 19.00 s to 23.00 s (no reason)",
    ]


def test_the_matching_equals_an_exhaustive_search():
    rng = Random(1)
    for _ in range(100):
        capacities = [rng.randint(0, 2) for _ in range(4)]
        items = [rng.sample(range(4), rng.randint(0, 3)) for _ in range(6)]
        best = max(
            sum(min(count, capacities[index]) for index, count in Counter(chosen).items())
            for chosen in product(*filter(None, items))
        )
        assert sum(map(BinMatching(capacities).add, items)) == best


def test_an_mqtt_repeat_needs_a_duplicate_gap_and_an_uncertain_one_needs_a_cause():
    kill = RIGHT["kill"]
    marked = ReportedGap("p", "p/**", 62, 63, "duplicate", None, "maybe_repeated")
    plant = site(set(), *killed(), name="plant")
    assert not broken(plant, [kill, marked])
    assert broken(plant, [kill, marked._replace(start=80, end=81)]) == {"duplicate"}
    plant.copies["r odom 62"] *= 2
    assert broken(plant, [kill]) == {"duplicate"}
    assert not broken(plant, [kill, marked])


def test_a_late_mqtt_row_must_lie_in_a_gap():
    plant = site(set(), name="plant")
    plant.copies["r odom 5"] = [plant.copies["r odom 5"][0]._replace(stamp_ns=20 * NS)]
    assert broken(plant, []) == {"late"}
    assert not broken(plant, [ReportedGap("p", "p/**", 4, 20, "late", None, "queued")])


def test_a_repeated_message_must_lie_in_a_gap():
    repeating = site(set())
    repeating.copies["r odom 5"] *= 2
    assert broken(repeating, []) == {"duplicate"}
    assert not broken(repeating, [ReportedGap("p", "p/odom", 5, 6, "duplicate", 1)])


def test_messages_that_a_short_queue_drops_must_lie_in_a_gap():
    stall = event("fault", 19, fault="stall-bridge"), event("suspended", 23, began=19)
    stalled = site({20, 21}, *stall, name="plant")
    assert broken(stalled, []) == {"missed"}
    assert not broken(stalled, [ReportedGap("p", "p/**", 19, 23, "unknown", None, "paused")])
