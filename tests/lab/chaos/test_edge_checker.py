"""Each rule of the edge checker rejects a broken round and accepts what the manual allows."""

import ast
from pathlib import Path

import pytest

from orderwire_lab.chaos.edge import checker, gap_checker, history, matching
from orderwire_lab.chaos.edge.plan import FAULTS, LOSSLESS_FAULTS, MEASURING_FAULTS, draw

NS = 10**9


class Round:
    """Message N is published at second N, and has its row then."""

    def __init__(self, site):
        self.site, self.events, self.totals, self.status = site, [], "20 forwarded in", 0
        self.rows = [self.row(number) for number in range(20)]
        for row in self.rows:
            fields = {"topic": "odom", "crc": row.crc, "fate": "row", "wall_ns": row.crc * NS}
            self.add("publish", row.crc, id=row.id, bytes=100, **fields)

    def row(self, number, at=None, stream="first"):
        at = number if at is None else at
        return history.LakeRow(
            number, f"r odom {number}", "p", "p/odom", stream, at * NS, at * 1_000, at
        )

    def log(self, arrivals=None):
        """Each record arrives after 0.1 s, or at the time given for its number."""
        for row in self.rows:
            at = (arrivals or {}).get(row.crc, row.crc + 0.1)
            self.add("logged", at, id=row.id, bytes=500, kafka_topic="t", offset=row.offset)

    def shift(self, numbers, seconds):
        for number in numbers:
            self.rows[number] = self.rows[number]._replace(timestamp_ms=(number + seconds) * 1_000)

    def restart(self, at, kill=False):
        if kill:
            self.kill("bridge", at)
        else:
            self.add("exited", at, began=at, status=0, log="stopped: ", asked=True)
        self.rows = [row._replace(stream="second") if row.crc > at else row for row in self.rows]

    def add(self, kind, at=0, **fields):
        self.events.append({"kind": kind, "at": at, "process": self.site, **fields})

    def kill(self, what, at):
        self.add("fault", fault=f"kill-{what}")
        self.add("killed", at, what=what, wall_ns=int(at * NS), dropped=0)

    def report(self, count):
        self.totals, self.status = f"{count} lost in, {count} dropped in (lost)", 1

    def broken(self, asked=True):
        exited = {"status": self.status, "log": f"stopped: {self.totals}\n", "asked": asked}
        events = [*self.events, {"kind": "exited", "at": 99, "process": self.site, **exited}]
        site = history.Site(self.site, "p", events, self.rows)
        return {rule for rule, _ in checker.check([site], self.rows)}


def test_losses_must_be_counted_exactly_unless_a_bridge_was_killed():
    story = Round("robot")
    assert not story.broken()
    del story.rows[10:12]
    assert story.broken() == {"silent-loss", "needless-loss"}
    story.restart(9.5)
    for count, broken in (1, {"silent-loss"}), (2, set()), (3, {"false-report"}):
        story.report(count)
        assert story.broken() == broken
    story.events.pop()
    story.kill("bridge", 9.5)
    assert not story.broken()
    story.report(7)
    assert story.broken() == {"false-report"}


def test_mosquitto_may_forget_only_its_last_seconds():
    story = Round("plant")
    story.kill("mosquitto", 10.5)
    del story.rows[9]
    assert not story.broken()
    del story.rows[2]
    assert story.broken() == {"silent-loss", "needless-loss"}


@pytest.mark.parametrize(
    ("site", "killed", "repeated", "is_allowed"),
    [
        ("plant", None, [19], False),
        ("plant", "bridge", [18, 19], True),
        ("plant", "bridge", [10], False),
        ("plant", "mosquitto", [17], True),
        ("plant", "mosquitto", [3], False),
        ("robot", "bridge", [19], False),
    ],
)
def test_duplicates_need_a_cause_that_the_manual_lists(site, killed, repeated, is_allowed):
    story = Round(site)
    story.rows += [story.row(number, 21, "second") for number in repeated]
    if killed:
        story.kill(killed, 20)
    assert story.broken() == (set() if is_allowed else {"duplicate"})


@pytest.mark.parametrize(
    ("rule", "change"),
    [
        ("returned", lambda story: story.add("returned", id="r odom 1")),
        ("integrity", lambda story: story.add("rejected", id="r odom 1")),
        ("integrity", lambda story: story.rows.append(story.row(99))),
        ("integrity", lambda story: story.rows.append(story.rows.pop()._replace(crc=1))),
        ("integrity", lambda story: story.rows.append(story.rows.pop()._replace(robot="q"))),
        ("order", lambda story: story.rows.append(story.rows.pop()._replace(offset=1))),
        ("exit-status", lambda story: setattr(story, "status", 1)),
        ("exit-status", lambda story: setattr(story, "totals", "1 gaps of unknown size")),
    ],
)
def test_a_fault_breaks_its_rule(rule, change):
    change(story := Round("robot"))
    assert story.broken() == {rule}


def test_a_bridge_must_not_end_by_itself_or_stay_ready_while_cut_off():
    story = Round("plant")
    assert story.broken(asked=False) == {"exit-status"}
    story.add("cut", 12, began=2)
    story.add("status", 5, began=4, status=200)
    story.add("status", 14, began=13, status=503)
    assert story.broken() == {"readiness"}
    story.add("status", 9, began=8, status=503)
    assert not story.broken()


@pytest.mark.parametrize(
    ("lost", "is_stored", "is_allowed"),
    [(2, False, False), (9, False, True), (9, True, False), (10, True, True), (15, False, False)],
)
def test_a_restart_explains_only_the_losses_around_it(lost, is_stored, is_allowed):
    story = Round("robot")
    if is_stored:
        story.add("stored", 9.2)
    story.restart(9.5, kill=True)
    del story.rows[lost]
    story.report(1)
    assert story.broken() == (set() if is_allowed else {"needless-loss"})


@pytest.mark.parametrize("site", ["robot", "plant"])
@pytest.mark.parametrize(
    ("lost", "reported", "broken"),
    [
        ([5], 1, set()),
        ([5], 0, {"silent-loss"}),
        ([5], 2, {"false-report"}),
        ([4, 5], 2, {"needless-loss"}),
        ([5, 6], 2, {"needless-loss"}),
    ],
)
def test_corruption_costs_only_the_messages_that_it_hits(site, lost, reported, broken):
    story = Round(site)
    places = [(row.id, row.crc * 10_000) for row in story.rows]
    story.add("damage", start=50_010, end=50_011, places=places)
    story.rows = [row for row in story.rows if row.crc not in lost]
    if reported:
        story.report(reported)
    assert story.broken() == broken


def test_corrupt_counts_must_be_reported_as_a_gap_which_covers_only_that_restart():
    story = Round("robot")
    story.restart(9.5)
    story.add("damage", 9.6, start=0, end=1, places=[])
    del story.rows[10]
    assert story.broken() == {"silent-loss"}
    story.totals = "1 gaps of unknown size\ncannot count what the restart has missed"
    story.status = 1
    assert not story.broken()
    del story.rows[15]
    assert story.broken() == {"silent-loss", "needless-loss"}


@pytest.mark.parametrize("error_s", [-86_400, -2, 2, 7_200])
def test_timestamps_must_follow_a_corrected_clock(error_s):
    story = Round("plant")
    story.add("clock", -1, error_s=error_s)
    story.add("clock", 9.5, error_s=0)
    story.log()
    story.shift(range(10), error_s)
    assert not story.broken()
    story.shift([11], error_s)
    assert story.broken() == {"timestamp"}
    story.rows[11] = story.row(11)._replace(stamp_ns=(11 + error_s) * NS)
    assert story.broken() == {"timestamp"}


@pytest.mark.parametrize("error_s", [-86_400, 9], ids=["uncorrected", "time of upload"])
def test_spooled_messages_must_get_the_time_of_their_publication(error_s):
    story = Round("robot")
    story.add("clock", -1, error_s=-86_400)
    story.add("clock", 12, error_s=0)
    story.add("offline", 14.5, began=4.5)
    story.log(dict.fromkeys(range(4, 15), 15))
    story.shift(range(5), -86_400)
    assert not story.broken()
    story.shift([6], error_s)
    assert story.broken() == {"timestamp"}


@pytest.mark.parametrize(("start", "broken"), [(0, set()), (1, {"expired"})])
def test_retention_must_not_delete_even_ingested_records(start, broken):
    story = Round("robot")
    story.log()
    story.add("retention", starts={"t": start})
    assert story.broken() == broken


@pytest.mark.parametrize(
    ("arrivals", "is_allowed"),
    [({3: 15, 6: 10.9}, True), ({3: 15, 6: 11.1}, False), ({3: 17}, False), ({6: 17}, False)],
)
def test_a_large_message_must_arrive_and_delay_no_small_one(arrivals, is_allowed):
    story = Round("robot")
    story.events[3]["bytes"] = 300_000
    story.add("slow", 16, began=2.5, kilobits=250)
    story.log(arrivals)
    assert story.broken() == (set() if is_allowed else {"starvation"})


@pytest.mark.parametrize(("moved", "broken"), [(1_010_000, set()), (1_010_001, {"transfer"})])
def test_a_return_may_cost_twice_the_backlog_and_a_megabyte(moved, broken):
    story = Round("robot")
    story.log()
    story.add("transfer", 15, began=5, bytes=moved)
    assert story.broken() == broken


@pytest.mark.parametrize(
    ("fault", "lost", "is_allowed"),
    [
        ("mqtt-acl", 10, True),
        ("mqtt-acl", 8, False),
        ("mqtt-acl", 13, False),
        ("mqtt-trusted", 10, False),
        ("restart-bridge", 10, False),
    ],
)
def test_only_a_lossy_server_may_lose_messages_and_only_during_a_stop(fault, lost, is_allowed):
    story = Round("plant")
    story.add("fault", fault=fault)
    story.restart(9.5)
    story.add("status", 12.5, began=12.4, connected=1)
    del story.rows[lost]
    assert story.broken() == (set() if is_allowed else {"silent-loss", "needless-loss"})


def with_slow_viewer(viewed, **fields):
    story = Round("robot")
    slow = {"began": 4.5, "viewer": "v", "reads_log": False, "is_frozen": False}
    story.add("slow-viewer", 15, **slow | fields)
    for number in viewed:
        story.add("viewed", viewer="v", id=f"r odom {number}")
    return story


@pytest.mark.parametrize(("arrival", "broken"), [(10.9, set()), (11.1, {"viewer-cost"})])
def test_a_slow_viewer_must_not_delay_the_recording(arrival, broken):
    story = with_slow_viewer(range(20))
    story.log({6: arrival})
    assert story.broken() == broken


def test_a_slow_viewer_must_not_cost_even_a_reported_image():
    story = with_slow_viewer(range(20))
    story.events[6]["topic"] = "camera/image"
    del story.rows[6]
    story.report(1)
    story.log()
    assert story.broken() == {"viewer-cost"}


@pytest.mark.parametrize(
    ("viewed", "counts", "reads_log", "is_allowed"),
    [
        ([3, 4, 5], {}, True, True),
        ([3, 4, 16], {"v": 11}, False, True),
        ([3, 4, 16], {}, False, False),
        ([3, 4, 16], {"v": 10}, False, False),
        ([3, 4, 16], {"v": 12}, False, False),
        ([3, 4, 16], {"another": 11}, False, False),
        ([3, 4, 16], {"v": 11}, True, False),
        ([3, 4, 4, 5], {}, False, False),
        ([4, 3], {}, False, False),
    ],
)
def test_a_viewer_catches_up_or_learns_what_it_missed(viewed, counts, reads_log, is_allowed):
    story = with_slow_viewer(viewed, reads_log=reads_log)
    story.log()
    for viewer, count in counts.items():
        story.add("viewer-lost", viewer=viewer, count=count)
    assert story.broken() == (set() if is_allowed else {"viewer-loss"})


@pytest.mark.parametrize(
    ("is_frozen", "began", "is_allowed"), [(True, 4, True), (True, 12, False), (False, 4, False)]
)
def test_only_a_long_freeze_may_exclude_a_viewer(is_frozen, began, is_allowed):
    story = with_slow_viewer([3], is_frozen=is_frozen, began=began)
    story.log()
    story.add("viewer-excluded", viewer="v")
    assert story.broken() == (set() if is_allowed else {"viewer-loss"})


@pytest.mark.parametrize("module", [checker, gap_checker, history, matching])
def test_the_checker_is_independent(module):
    tree = ast.parse(Path(module.__file__).read_text())
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom)]
    own = {history.__name__, matching.__name__}
    assert all(
        getattr(n, "module", "") in own or "orderwire" not in ast.unparse(n) for n in imports
    )


def test_a_bridge_need_not_count_what_the_proxy_has_removed():
    story = Round("robot")
    story.add("removed", id=story.rows.pop(5).id)
    assert not story.broken()
    story.report(1)
    assert story.broken() == {"false-report"}


@pytest.mark.parametrize("site", ["robot", "plant"])
def test_a_deleted_spool_explains_only_the_loss_of_its_backlog(site):
    story = Round(site)
    story.restart(12.5)
    story.add("spool-deleted", 12.6, began=4.5)
    story.totals = "13 earlier in"
    del story.rows[7:13]
    story.log()
    assert not story.broken()
    del story.rows[6]
    assert story.broken() == {"silent-loss", "needless-loss"}


@pytest.mark.parametrize("seed", range(3))
def test_some_rounds_have_only_lossless_faults(seed):
    kinds = [{fault.kind for fault in draw(seed, n, FAULTS).faults} for n in range(1, 51)]
    assert sum(each <= set(LOSSLESS_FAULTS) for each in kinds) >= 7


def test_no_broker_is_killed_during_a_measurement():
    plans = [draw(1, number, FAULTS) for number in range(100)]
    assert all(plan.may_run_with(plan) for plan in plans)
    assert not draw(1, 1, ["kill-broker"]).may_run_with(draw(1, 2, MEASURING_FAULTS))


def test_every_fault_is_scheduled():
    plans = [draw(1, number, FAULTS) for number in range(len(FAULTS))]
    assert {fault.kind for plan in plans for fault in plan.faults} == set(FAULTS)
    assert plans[0] == draw(1, 0, FAULTS)
