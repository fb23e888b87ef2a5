"""The edge checker compares a robot with its subscriber, and rejects each kind of difference."""

import pytest

from orderwire_lab.chaos.edge import gap_checker, reference_checker, window_checker
from orderwire_lab.chaos.edge.gap_checker import ReportedGap
from orderwire_lab.chaos.edge.history import LakeRow, Site
from orderwire_lab.chaos.edge.plan import BLACK_BOX, CAMERA, PLANT, RAW, ROBOT

NS = 10**9
ALL = set(range(100))


def event(kind, at, **fields):
    return {"kind": kind, "at": at, **fields}


def site(*more, name=ROBOT, stored=ALL, received=ALL, fate="row", log=""):
    """Frame N is published at second N, and the bridge stops after the hundredth."""
    events = [event("started", -2), event("exited", 101, began=100, log=log)]
    rows = []
    for at in range(100):
        key = f"r {CAMERA} {at}"
        events.append(event("publish", at, id=key, topic=CAMERA, fate=fate, wall_ns=at * NS))
        if at in received:
            events.append(event("received", at, id=key, crc=at))
        if at in stored:
            events.append(event("logged", at, id=key))
            rows.append(LakeRow(at, key, stamp_ns=at * NS, offset=at))
    return Site(name, "p", [each | {"process": name} for each in [*events, *more]], rows)


def broken(checked):
    return {rule for rule, _ in reference_checker.check([checked])}


def wrong_gaps(checked, *gaps):
    return {rule for rule, _ in window_checker.check([checked], list(gaps))}


def unknown(start, end, topic="**", reason="disconnected"):
    return ReportedGap("p", f"p/{topic}", start, end, "unknown", None, reason)


OFFLINE = event("address", 30, began=20)


@pytest.mark.parametrize(
    ("stored", "received", "more", "rules"),
    [
        (ALL, ALL, [], set()),
        (ALL - {25}, ALL, [], {"address-loss"}),
        (ALL - {25}, ALL - {25}, [], set()),
        (ALL - {25}, ALL, [event("suspended", 26, began=24)], set()),
        (ALL - {25}, ALL, [event("suspended", 56, began=54)], {"address-loss"}),
        (set(range(31, 100)), ALL, [], {"address-loss"}),
        (ALL, set(range(20)), [], {"address-loss"}),
    ],
)
def test_a_lost_address_costs_nothing_that_the_subscriber_got(stored, received, more, rules):
    assert broken(site(OFFLINE, *more, stored=stored, received=received)) == rules


def test_a_lost_address_excuses_no_unknown_gap():
    assert wrong_gaps(site(OFFLINE), unknown(20, 30)) == {"gap-unknown"}


@pytest.mark.parametrize(
    ("end", "rules"), [(95, set()), (100, {"gap-open"})], ids=["closed", "open"]
)
def test_a_gap_ends_at_the_reconnection_even_shortly_before_a_stop(end, rules):
    plant = site(event("sessions-lost", 95, began=90), name=PLANT, stored=ALL - {92})
    assert wrong_gaps(plant, unknown(90, end)) == rules


def test_lost_sessions_excuse_only_their_own_time():
    plant = site(event("sessions-lost", 25, began=20), name=PLANT, stored=ALL - {22, 40})
    assert [each["at"] for each in plant.missing if plant.is_lost_unseen(each)] == [22]
    assert gap_checker.check([plant], [unknown(20, 25)])


@pytest.mark.parametrize(
    ("log", "gaps", "rules"),
    [
        ("a small receive buffer", [unknown(50, 100, RAW)], set()),
        ("a small receive buffer", [unknown(49, 56)], set()),
        ("a small receive buffer", [], {"gap-missed"}),
        ("a small receive buffer", [unknown(49, 80)], {"gap-unknown"}),
        ("", [unknown(49, 56)], {"buffer-warning"}),
    ],
)
def test_small_buffers_get_a_warning_and_their_frames_are_listed(log, gaps, rules):
    frame = event("publish", 50, id=f"r {RAW} 0", topic=RAW, fate="frame", wall_ns=50 * NS)
    robot = site(frame, event("filmed", 56, began=49), log=log)
    assert broken(robot) | wrong_gaps(robot, *gaps) == rules


FILE = {f"r {CAMERA} {at}": at for at in range(47, 54)} | {"r calibration 2": 0}


def without(key):
    return {each: crc for each, crc in FILE.items() if each != key}


@pytest.mark.parametrize(
    ("changes", "rules"),
    [
        ({}, set()),
        ({"error": "AnyReaderError()"}, {"window-file"}),
        ({"messages": without(f"r {CAMERA} 49")}, {"window-file"}),
        ({"messages": FILE | {f"r {CAMERA} 49": 0}}, {"window-file"}),
        ({"undefined": []}, {"window-file"}),
        ({"messages": without("r calibration 2")}, {"window-latched"}),
        ({"messages": FILE | {"r calibration 1": 0}}, {"window-latched"}),
    ],
)
def test_a_saved_window_has_what_the_subscribers_got(changes, rules):
    content = {"messages": FILE, "undefined": [7], "error": ""} | changes
    events = [
        event("joined", 47, ids=["r calibration 2"]),
        event("undecodable", 50, topic="watchdog", crc=7),
        event("saved", 110, start_ns=47 * NS, end_ns=53 * NS, is_latched=True, **content),
    ]
    assert broken(site(*events, name=BLACK_BOX)) == rules


@pytest.mark.parametrize(
    ("first", "last", "rules"),
    [
        (47, 53, set()),
        (54, 53, {"gap-missed", "window-hidden"}),
        (65, 71, {"gap-missed", "window-hidden", "window-unrequested"}),
        (47, 60, {"window-unrequested"}),
    ],
    ids=["right", "missed", "late", "fired again"],
)
def test_an_incident_opens_one_window_at_its_time(first, last, rules):
    incident = event("incident", 50, start_ns=50 * NS, end_ns=50 * NS)
    box = site(incident, name=BLACK_BOX, stored=set(range(first, last + 1)), fate="window")
    kept = [
        ReportedGap("p", f"p/{CAMERA}", *it, "kept", None)
        for it in [(0, first - 1), (last + 1, 99)]
    ]
    assert wrong_gaps(box, *kept) == rules


@pytest.mark.parametrize(("end", "rules"), [(26, set()), (40, {"gap-unknown", "window-lost"})])
def test_a_killed_node_excuses_only_its_lease(end, rules):
    everything = event("fetch", 99, start_ns=0, end_ns=99 * NS, is_late=False)
    box = site(everything, event("vanished", 20, until=26), name=BLACK_BOX, fate="window")
    assert wrong_gaps(box, unknown(20, end, reason="vanished")) == rules


@pytest.mark.parametrize(
    ("second_kill", "start", "end", "is_right"),
    [(25, 20, 31, True), (25, 15, 31, False), (25, 20, 36, False), (28, 20, 34, False)],
    ids=["right", "early", "late", "apart"],
)
def test_only_overlapping_leases_make_one_gap(second_kill, start, end, is_right):
    everything = event("fetch", 99, start_ns=0, end_ns=99 * NS, is_late=False)
    kills = [event("vanished", at, until=at + 6) for at in (20, second_kill)]
    box = site(everything, *kills, name=BLACK_BOX, fate="window")
    assert (
        "window-lost" not in wrong_gaps(box, unknown(start, end, reason="vanished"))
    ) == is_right
