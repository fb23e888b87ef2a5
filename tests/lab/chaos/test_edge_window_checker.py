"""The edge checker accepts the right rows and gaps of a black box, and rejects wrong ones."""

import pytest

from orderwire_lab.chaos.edge import window_checker
from orderwire_lab.chaos.edge.gap_checker import ReportedGap
from orderwire_lab.chaos.edge.history import LakeRow, Site
from orderwire_lab.chaos.edge.plan import ALARM, BLACK_BOX, CAMERA, FAULTS, WINDOW_FAULTS, draw

NS = 10**9
UPLOADED = {*range(47, 54), *range(70, 81)}


def gap(start, end, state, size=None, reason=None):
    return ReportedGap("p", f"p/{CAMERA}", start, end, state, size, reason)


RIGHT = [
    gap(0, 9, "overwritten"),
    gap(10, 20, "lost", 11, "overwritten"),
    gap(21, 46, "overwritten"),
    gap(54, 69, "kept"),
    gap(81, 99, "kept"),
]


def broken(uploaded, gaps, delay=0, faults=()):
    """Frame N is published at second N, and the alarm at second 50."""
    events = [
        {"kind": "started", "at": -2},
        {"kind": "fetch", "at": 90, "start_ns": 10 * NS, "end_ns": 20 * NS, "is_late": True},
        {"kind": "fetch", "at": 90, "start_ns": 70 * NS, "end_ns": 80 * NS, "is_late": False},
        {"kind": "exited", "at": 101, "began": 100, "log": ""},
        *faults,
    ]
    rows = []
    for topic, at in [(ALARM, 50), *((CAMERA, at) for at in range(100))]:
        sent = {"id": f"r {topic} {at}", "topic": topic, "fate": "window", "wall_ns": at * NS}
        events.append({"kind": "publish", "at": at, **sent})
        if topic == ALARM or at in uploaded:
            rows.append(LakeRow(0, sent["id"], stamp_ns=(at + delay * (at == 70)) * NS, offset=at))
    site = Site(BLACK_BOX, "p", [each | {"process": BLACK_BOX} for each in events], rows)
    return {rule for rule, _ in window_checker.check([site], gaps)}


@pytest.mark.parametrize(
    ("uploaded", "gaps", "rules"),
    [
        (UPLOADED, RIGHT, set()),
        (UPLOADED - {49}, RIGHT, {"gap-missed"}),
        (UPLOADED - {75}, [*RIGHT, gap(75, 75, "overwritten")], {"gap-missed"}),
        (UPLOADED, RIGHT[:-1], {"gap-missed"}),
        (UPLOADED, [gap(0, 46, "overwritten"), *RIGHT[3:]], {"gap-missed"}),
        (UPLOADED | {99}, RIGHT, {"window-unrequested"}),
        (UPLOADED, [*RIGHT, gap(72, 76, "kept")], {"window-hidden"}),
        (UPLOADED - {49}, [*RIGHT, gap(49, 49, "lost", 1, "overwritten")], {"window-lost"}),
        (UPLOADED - {49}, [*RIGHT, gap(49, 49, "lost", 1, "spool_corrupt")], {"window-lost"}),
    ],
)
def test_each_wrong_result_breaks_its_rule(uploaded, gaps, rules):
    assert broken(uploaded, gaps) == rules


@pytest.mark.parametrize("reason", ["nonsense", None, "ring_full", "lost", "restart"])
def test_no_reason_excuses_windows_without_frames(reason):
    lost = [gap(47, 53, "lost", 7, reason), gap(70, 80, "lost", 11, reason)]
    assert broken(set(), RIGHT + lost) == {"window-lost"}


@pytest.mark.parametrize(("frame", "rules"), [(49, set()), (75, {"window-lost"})])
def test_corruption_excuses_only_earlier_frames(frame, rules):
    faults = [
        {"kind": "damage", "began": 55, "at": 56},
        {"kind": "status", "began": 57, "at": 57, "connected": True},
    ]
    lost = gap(frame, frame, "lost", 1, "spool_corrupt")
    assert broken(UPLOADED - {frame}, [*RIGHT, lost], faults=faults) == rules


@pytest.mark.parametrize(("frame", "rules"), [(52, set()), (75, {"window-lost"})])
def test_a_restart_excuses_only_the_frames_of_its_downtime(frame, rules):
    faults = [
        {"kind": "exited", "began": 51.5, "at": 52, "log": ""},
        {"kind": "started", "at": 52.2},
        {"kind": "status", "began": 52.5, "at": 52.5, "connected": True},
    ]
    lost = gap(frame, frame, "lost", 1, "restart")
    assert broken(UPLOADED - {frame}, [*RIGHT, lost], faults=faults) == rules


def test_dds_may_lose_frames_that_no_window_requests():
    assert broken(UPLOADED, [*RIGHT, gap(30, 31, "lost", 2, "lost")]) == set()


def test_a_frame_must_have_its_original_time():
    assert broken(UPLOADED, RIGHT, delay=8) == {"window-unrequested"}


def test_fifty_rounds_have_several_triggers_and_fetches():
    kinds = [fault.kind for number in range(1, 51) for fault in draw(1, number, FAULTS).faults]
    assert min(map(kinds.count, WINDOW_FAULTS)) >= 5
