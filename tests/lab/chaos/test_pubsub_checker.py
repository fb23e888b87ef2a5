"""Each rule of the publish/subscribe checker rejects a broken history and accepts its repair."""

import ast
import copy
import itertools
import mmap
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from orderwire_lab.chaos.journal import Journal, Journals
from orderwire_lab.chaos.pubsub import checker
from orderwire_lab.chaos.pubsub.local import KeptViews, is_shared, unix_peers
from orderwire_lab.chaos.pubsub.plan import (
    DURABILITIES,
    FAULTS,
    GROUPS,
    ORDERS,
    SERVER_FAULTS,
    draw,
)


class Story:
    """A history of one channel: ana and ben write, carl and dora read."""

    def __init__(self, order="fifo", durability="volatile", late=False, offered=None):
        self.events = []
        channel = {"channel": "c", "order": order, "durability": durability, "domain": "d"}
        for name in ("carl", "dora"):
            self.add("reader", name, id=name, name=name, late=late, position=name, **channel)
        self.reader = self.events[-1]
        channel["durability"] = offered or durability
        for name in ("ana", "ben"):
            self.add("writer", name, id=name, name=name, topics=["t"], **channel)
            self.add("matched", name, id=name)

    def add(self, kind, process="run", **fields):
        self.events.append({"kind": kind, "at": len(self.events), "process": process, **fields})
        return self

    def write(self, samples, *, key=None, clock=None, flushed=True):
        for writer, seq in parse(samples):
            fields = {"writer": writer, "seq": seq, "topic": "t"}
            self.add("write", writer, key=key, clock=clock or {}, crc=seq, **fields)
            if flushed:
                self.add("flushed", writer, **fields)
        return self

    def read(self, readers, samples, **changed):
        for reader, (writer, seq) in itertools.product(readers.split(), parse(samples)):
            fields = {"writer": writer, "seq": seq, "topic": "t", "source": writer, "crc": seq}
            fields |= {"replayed": False, "dropped_before": 0, "out_of_order": 0}
            self.add("deliver", reader, reader=reader, **fields | changed)
        return self

    def drop(self, process, reason, count, domain="d", channel=None, **reader):
        fields = {"reason": reason, "count": count, "domain": domain, "channel": channel}
        return self.add("drop", process, **fields, **reader)

    def missed(self, writer, name, count, domain="d"):
        return self.add("missed", writer, name=name, count=count, domain=domain)

    def resume(self):
        """Kill dora, and start the reader `dora2` at her position."""
        self.add("gone", "dora").add("reader")
        self.events[-1] = self.reader | {"at": len(self.events), "process": "dora2", "id": "dora2"}
        return self

    @property
    def broken(self):
        return {rule for rule, _ in checker.check(checker.RoundHistory(self.events))}


def parse(samples):
    return [({"a": "ana", "b": "ben"}[each[0]], int(each[1:])) for each in samples.split()]


BOTH = "carl dora"


@pytest.mark.parametrize("durability", DURABILITIES)
@pytest.mark.parametrize("order", ORDERS)
def test_complete_delivery_is_valid_and_a_duplicate_is_not(order, durability):
    story = Story(order, durability).write("a1 b1 a2").read(BOTH, "a1 b1 a2")
    assert story.broken == set()
    assert story.read("dora", "a2", replayed=True).broken == {"duplicate"}


@pytest.mark.parametrize("change", [{"source": "ben"}, {"topic": "u"}, {"crc": 0}], ids=str)
def test_a_changed_sample(change):
    assert Story().write("a1").read(BOTH, "a1", **change).broken == {"integrity"}


def test_a_sample_that_no_write_accepted():
    assert Story().read("carl", "a1").broken == {"integrity"}
    story = Story().write("a1").add("rejected", writer="ana", seq=1)
    assert story.broken == set()
    assert story.read("carl", "a1").broken == {"integrity"}


@pytest.mark.parametrize("order", ORDERS)
def test_sender_order(order):
    story = Story(order).write("a1 a2").read(BOTH, "a2 a1")
    assert story.broken == (set() if order == "unordered" else {"order"})


@pytest.mark.parametrize("order", ORDERS)
def test_an_effect_before_its_cause(order):
    story = Story(order).write("a1").write("b1", clock={"ana": 1}).read(BOTH, "b1 a1")
    assert story.broken == (set() if order in ("unordered", "fifo") else {"order"})


def test_a_late_cause_must_be_counted():
    story = Story("causal", "persistent").write("a1 a2").write("b1", clock={"ana": 2})
    assert story.read(BOTH, "b1").read(BOTH, "a1 a2", out_of_order=1).broken == {"order"}
    story.events[-1]["out_of_order"] = story.events[-3]["out_of_order"] = 2
    assert story.broken == set()


@pytest.mark.parametrize(("order", "broken"), [("total", {"agreement"}), ("causal", set())])
def test_readers_that_disagree(order, broken):
    assert Story(order).write("a1 b1").read("carl", "a1 b1").read("dora", "b1 a1").broken == broken


def test_no_report_excuses_a_gap_in_total_order():
    story = Story("total").write("a1 a2 a3").read("carl", "a1 a2 a3").read("dora", "a1 a3")
    assert story.drop("dora", "lost", 1).add("ended", id="dora").broken == {"total-gap"}


def test_only_an_excluded_member_may_miss_the_end():
    story = Story("total").write("a1 a2").read("carl", "a1 a2").read("dora", "a1")
    assert story.broken == {"total-gap"}
    assert story.add("ended", id="dora").broken == set()


def test_survivors_deliver_a_killed_writers_last_sample_all_or_none():
    story = Story("total").write("a1 a2").add("gone", "ana").read(BOTH, "a1")
    assert story.broken == set()
    assert story.read("carl", "a2").broken == {"total-gap"}


def lossy(durability="volatile", offered=None, missed=3):
    story = Story(durability=durability, offered=offered).write("a1 a2 a3 a4")
    story.read("carl", "a1 a2 a3 a4").read("dora", "a1")
    return story.missed("ana", "dora", missed) if missed else story


@pytest.mark.parametrize("offered", DURABILITIES)
def test_a_volatile_readers_loss_is_reported_whatever_the_writer_offers(offered):
    story = lossy(offered=offered, missed=0)
    story.drop("dora", "lost", 3, channel="c", durability="transient")
    assert story.broken == {"silent-loss", "empty-flush"}
    assert story.drop("dora", "lost", 3).broken == {"empty-flush"}
    story.missed("ana", "dora", 2).missed("ana", "carl", 1).missed("ben", "dora", 1)
    assert story.missed("ana", "dora", 1, domain="other").broken == {"empty-flush"}
    assert copy.deepcopy(story).drop("dora", "late", 1).broken == set()
    assert story.missed("ana", "dora", 1).broken == set()


@pytest.mark.parametrize("offered", DURABILITIES[1:])
def test_a_history_reader_counts_exactly_what_was_not_repaired(offered):
    def story(dropped_before):
        return lossy("transient", offered).read(
            "dora", "a4", replayed=True, dropped_before=dropped_before
        )

    assert story(2).broken == story(0).drop("dora", "lost", 2, channel="c").broken == set()
    assert story(1).broken == story(0).drop("dora", "lost", 2).broken == {"gap-count"}
    assert story(3).broken == {"false-report"}
    assert story(2).drop("dora", "lost", 3, channel="c").broken == {"false-report"}


def test_a_flush_must_not_name_a_member_that_reads_the_log():
    assert Story(offered="persistent").missed("ana", "dora", 1).broken == set()
    assert Story(durability="persistent").missed("ana", "dora", 1).broken == {"false-report"}
    known = Story(durability="persistent").write("a1").read(BOTH, "a1").resume().read("dora2", "a1")
    assert known.missed("ana", "dora", 1).broken == {"false-report"}
    unknown = Story(durability="persistent").resume().write("a1").read("carl dora2", "a1")
    assert unknown.missed("ana", "dora", 1).broken == set()


def test_a_cause_from_the_log_binds_only_readers_of_the_log():
    for durability, broken in ("volatile", set()), ("persistent", {"order"}):
        story = Story("causal", durability, offered="persistent").write("a1")
        assert story.write("b1", clock={"ana": 1}).read(BOTH, "b1 a1").broken == broken


@pytest.mark.parametrize(
    ("events", "resumed", "broken"),
    [
        ("commit committed", "a2 a3", set()),
        ("commit committed", "a1 a2 a3", {"position"}),
        ("commit committed election", "a1 a2 a3", set()),
        ("commit committed", "a3", {"flushed", "log-hole"}),
        ("commit", "a2 a3", set()),
        ("commit", "a1 a2 a3", set()),
        ("", "a2 a3", {"flushed", "log-hole"}),
    ],
)
def test_a_reader_resumes_after_its_last_commit(events, resumed, broken):
    story = Story(durability="persistent").write("a1 a2 a3").read("carl", "a1 a2 a3")
    story.read("dora", "a1")
    for kind in events.split():
        story.add(kind, reader="dora")
    assert story.read("dora", "a2").resume().read("dora2", resumed).broken == broken


def test_a_loss_must_be_reported_in_full():
    assert lossy().broken == {"silent-loss"}
    assert lossy().drop("dora", "lost", 2).broken == {"silent-loss"}
    assert lossy().drop("dora", "lost", 2).drop("ana", "unsent", 1).broken == set()
    assert lossy().read("dora", "a4", dropped_before=2).broken == set()


def test_reports_about_something_else_excuse_nothing():
    story = lossy().drop("carl", "lost", 9).drop("ben", "unsent", 9).drop("ana", "lost", 9)
    story.drop("dora", "unsent", 9).drop("dora", "lost", 9, domain="other")
    story.drop("dora", "expired", 9, channel="other").add("unreachable", "dora", name="ana")
    assert story.broken == {"silent-loss"}


def test_a_report_counts_once():
    story = lossy().read("dora", "a4", dropped_before=1).drop("dora", "lost", 1)
    assert story.broken == {"silent-loss", "reader-gap"}
    story = Story().write("a1").drop("ana", "unsent", 1)
    story.missed("ana", "carl", 1).missed("ana", "dora", 1)
    assert story.broken == {"silent-loss"}, "two readers missed it"
    assert story.drop("ana", "unconfirmed", 1).broken == set()


def test_a_killed_writer_must_be_reported():
    story = lossy().add("gone", "ana")
    assert story.broken == {"silent-loss"}
    assert story.add("unreachable", "dora", name="ana").broken == set()


def test_a_later_reader_is_owed_the_samples_after_its_first():
    story = Story().write("a1 a2 a3 a4").read("carl", "a1 a2 a3 a4")
    story.events[1]["at"] = 1_000
    assert story.read("dora", "a2 a3").broken == {"silent-loss", "empty-flush"}
    assert story.read("dora", "a4").broken == set()


def test_a_stale_last_value():
    story = Story("causal", "transient").write("a1 a2", key="x").write("a3", key="y")
    story.read(BOTH, "a1 a3").drop("carl", "expired", 1).drop("dora", "lost", 1)
    assert story.broken == {"last-value", "gap-count"}
    assert story.read(BOTH, "a2", replayed=True).broken == set()


def test_only_a_later_value_of_another_writer_replaces_a_missed_one():
    story = Story("fifo", "transient").write("a1", key="x").write("a2", key="y")
    story.write("b1", key="x")
    assert copy.deepcopy(story).read(BOTH, "a2", dropped_before=1).read(BOTH, "b1").broken == set()
    assert story.read(BOTH, "a1 a2").broken == {"last-value", "gap-count"}


def test_a_write_that_blocks_may_replace_one_that_began_later():
    def owed_b1(story):
        for _ in range(5):  # longer than the clocks' slack
            story.add("healed")
        story.write("b1", key="x").read("dora", "a1")
        violations = checker.RULES["last-value"](checker.RoundHistory(story.events))
        return {text.split()[0] for text in violations if "ben#1" in text}

    def begun():
        return Story("fifo", "transient").write("a1", key="x", flushed=False)

    assert "dora" not in owed_b1(begun())
    assert "dora" in owed_b1(begun().read("carl", "a1")), "a1 was delivered before b1 began"
    assert "dora" in owed_b1(begun().write("a2", key="y")), "its call returned before b1 began"


def test_an_older_value_must_not_replace_the_last():
    story = Story("fifo", "transient").write("a1 a2", key="x")
    story.read("carl", "a2").read("dora", "a2", dropped_before=1)
    assert story.read("carl", "a1", replayed=True).broken == {"last-value"}


def test_only_an_unclean_election_may_lose_a_flushed_sample():
    story = Story(durability="persistent").write("a1").drop("carl", "lost", 1)
    assert story.broken == {"flushed"}
    assert story.add("election").broken == set()
    assert story.write("b1").read("dora", "b1").broken == {"flushed"}


@pytest.mark.parametrize("late", [False, True])
def test_a_hole_in_the_log(late):
    story = Story(durability="persistent", late=late).write("a1 a2 a3", flushed=False)
    assert story.add("ended", id="ana").read(BOTH, "a1").broken == set()
    assert story.read("carl", "a3").broken == {"log-hole"}
    assert story.drop("carl", "lost", 1).broken == ({"log-hole"} if late else set())


def test_only_a_failed_writer_may_leave_a_hole_across_partitions_and_it_is_reported():
    story = Story(durability="persistent", late=True).write("a1 a2 a3", flushed=False)
    for event in story.events[:2]:
        event["spread"] = True
    assert "log-hole" in story.read("carl", "a1 a3").drop("carl", "lost", 1).broken
    assert story.add("gone", "ana").broken == set()
    assert story.read("dora", "a3").broken == {"log-hole"}


def test_trimming_excuses_only_earlier_samples():
    story = Story(durability="persistent", late=True).write("a1").add("trimmed").write("a2 a3")
    assert copy.deepcopy(story).read(BOTH, "a2 a3").broken == set()
    assert story.read(BOTH, "a3").broken == {"flushed", "log-hole"}


def requested(deadline=100):
    return (
        Story().add("request", "ana", id="q", deadline=deadline).add("handled", id="q", name="ben")
    )


def test_requests():
    assert requested().add("reply", id="q", source="ben", text="q ben").broken == set()
    assert requested().add("unanswered", id="q", error="TimeoutError").broken == set()
    for story in (
        requested(deadline=0),
        requested().add("handled", id="q", name="carl"),
        requested().add("handled", id="unknown", name="carl"),
        requested().add("reply", id="q", source="carl", text="q ben"),
        requested().add("reply", id="q", source="ben", text="other ben"),
        requested().add("unanswered", id="q", error="NoRespondersError"),
    ):
        assert story.broken == {"request"}


def test_a_stop_excuses_only_the_request_in_flight():
    def late(before, after):
        story = Story().add("stopped", before).add("request", "ana", id="q", deadline=100)
        return story.add("stopped", after).add("handled", "ben", id="q", name="ben", at=200).broken

    assert late("ben", "carl") == {"request"}
    assert late("carl", "ben") == late("carl", "ana") == set()


def test_recovery():
    assert Story().write("a1", flushed=False).read(BOTH, "a1").broken == {"recovery"}
    story = requested().write("a1 b1").read(BOTH, "a1 b1").add("healed")
    assert len(list(checker.unconnected(checker.RoundHistory(story.events)))) == 5
    story.write("a2 b2").read(BOTH, "a2 b2").add("reply", "ana")
    assert list(checker.unconnected(checker.RoundHistory(story.events))) == []
    story.add("ended", id="dora")
    assert list(checker.unconnected(checker.RoundHistory(story.events))) == [
        "dora has not been replaced"
    ]


def test_exactly_the_members_of_one_host_have_local_links():
    story = Story()
    for pid, (name, host) in enumerate([("ana", "a"), ("ben", "a"), ("carl", "c")]):
        story.add("started", name, name=name, host=host, pid=pid)
    assert story.add("linked", "ana", pid=0).add("linked", "ana", pid=9).broken == {"local-link"}
    assert story.add("linked", "ben", pid=0).broken == set()
    assert story.add("linked", "ben", pid=2).broken == {"local-link"}


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has local links")
def test_the_kernel_names_the_peer_of_a_unix_socket():
    ours, theirs = socket.socketpair()
    code = "from orderwire_lab.chaos.pubsub.local import unix_peers; print(*unix_peers())"
    with ours, theirs:
        printed = subprocess.check_output([sys.executable, "-c", code], stdin=theirs, text=True)
        assert os.getpid() in map(int, printed.split())
        assert os.getpid() in unix_peers()


def test_a_view_that_is_writable_or_changes_later(tmp_path):
    views, events = KeptViews(Journal(tmp_path, "ana"), "reader"), Journals(tmp_path).read
    memory = mmap.mmap(-1, 10_000)
    view, other = memoryview(memory).toreadonly(), memoryview(bytes(10_000))
    assert (is_shared(view), is_shared(other)) == (True, False)
    views.add(view)
    views.add(other)
    assert events() == []
    memory[0] = 1
    for data in other, memoryview(memory), b"bytes":
        views.add(data)
    assert [each["text"].split()[1] for each in events()] == ["kept", "got", "got"]


def test_an_unexpected_exception():
    assert Story().add("error", "ana", text="KeyError").broken == {"error"}


def test_the_checker_imports_only_the_standard_library():
    nodes = list(ast.walk(ast.parse(Path(checker.__file__).read_text())))
    names = [node.module for node in nodes if isinstance(node, ast.ImportFrom)]
    names += [each.name for node in nodes if isinstance(node, ast.Import) for each in node.names]
    assert {name.partition(".")[0] for name in names} <= sys.stdlib_module_names


def test_a_partly_written_event_is_read_once_it_is_complete(tmp_path):
    journals = Journals(tmp_path)
    Journal(tmp_path, "ana").record("first")
    with (tmp_path / "ana.jsonl").open("ab", buffering=0) as file:
        file.write(b'{"kind": "second",')
        assert [each["kind"] for each in journals.read()] == ["first"]
        file.write(b' "at": 0}\n')
    assert [each["kind"] for each in journals.read()] == ["first", "second"]


def test_the_rounds_of_a_seed_cover_every_fault_order_and_durability():
    plans = [draw(7, number, FAULTS) for number in range(1, 2 * len(FAULTS) + 1)]
    assert plans[4] == draw(7, 5, FAULTS) != draw(8, 5, FAULTS)
    assert sorted(plan.faults[0].kind for plan in plans) == sorted(FAULTS * 2)
    assert all(each.kind not in SERVER_FAULTS for plan in plans for each in plan.faults[1:])
    assert sorted(plan.group for plan in plans[:30]) == sorted(GROUPS * 10)
    assert {len(plan.local) for plan in plans} == {0, 2, 3, 4}
    pairs = {(each.order, each.durability) for plan in plans for each in plan.channels}
    assert pairs == set(itertools.product(ORDERS, DURABILITIES))
    channels = [each for plan in plans for each in plan.channels]
    mixed = {
        (each.order, each.durability, requested)
        for each in channels
        for readers in each.readers.values()
        for requested in readers
    }
    matching = itertools.combinations_with_replacement(DURABILITIES[::-1], 2)
    assert mixed == {(order, *pair) for pair in matching for order in ORDERS}
    assert {each.order for each in channels if each.positions} == set(ORDERS)


def restarted():
    """Dora, who reads the log, has been killed and started again."""
    return Story(durability="persistent").resume().add("unreachable", "ana", name="dora")


@pytest.mark.parametrize("reported", [1, 1_000_000])
@pytest.mark.parametrize("kind", ["matched", "reachable"])
def test_a_restart_excuses_no_report_after_the_reconnection(kind, reported):
    samples = " ".join(f"a{seq}" for seq in range(1, 501))
    story = restarted().add(kind, "ana", id="ana", name="dora")
    assert story.write(samples).read("carl dora2", samples).broken == set()
    assert story.missed("ana", "dora", reported).broken == {"false-report"}


def test_a_restart_excuses_only_the_writes_before_the_reconnection():
    story = restarted().write("a1 a2").add("reachable", "ana", name="dora").write("a3 a4")
    assert story.read("carl dora2", "a1 a2 a3 a4").missed("ana", "dora", 2).broken == set()
    assert story.missed("ana", "dora", 1).broken == {"false-report"}


def test_the_timeout_of_a_replaced_incarnation_excuses_no_report():
    story = Story(durability="persistent").add("reachable", "ana", name="dora").resume()
    story.add("reachable", "ana", name="dora").add("unreachable", "ana", name="dora")
    story.write("a1").read("carl dora2", "a1")
    assert story.missed("ana", "dora", 1).broken == {"false-report"}


@pytest.mark.parametrize("order", ["fifo", "causal", "published"])
def test_a_reader_that_was_closed_since_must_have_learnt_of_its_gap(order):
    story = Story(order).write("a1 a2 a3 a4 a5").read("carl", "a1 a2 a3 a4 a5")
    assert story.add("ended", id="dora").read("dora", "a2").broken == set()
    assert copy.deepcopy(story).read("dora", "a4", dropped_before=1).broken == set()
    assert story.read("dora", "a4").drop("ana", "unsent", 1).broken == {"reader-gap"}


def transfer(name, story=None, taken=(0, 1, 2), dropped_before=0, waited=False, losses=()):
    story = (story or Story()).add("transfer", transfer=name, name="dora")
    for seq in range(3):
        story.add("sent", "ana", transfer=name, seq=seq, waited=waited)
    for seq in taken:
        story.add("taken", transfer=name, seq=seq, size=3 << 20, dropped_before=dropped_before)
    return story.add("finished", transfer=name, losses=dict(losses))


@pytest.mark.parametrize(
    ("name", "rule"),
    [("held", "hold"), ("frames", "viewer"), ("bulk", "urgent"), ("alarms", "urgent")],
)
def test_the_reader_of_a_scene_misses_nothing(name, rule):
    assert transfer(name).broken == transfer(name, losses={"carl": 1}).broken == set()
    unfinished = transfer(name)
    unfinished.events.pop()
    for story in (
        unfinished,
        transfer(name, taken=(0, 1)),
        transfer(name, taken=(0, 2, 1)),
        transfer(name, dropped_before=1),
        transfer(name, losses={"dora": 1}),
    ):
        assert story.broken == {rule}


def test_a_holding_reader_drops_nothing():
    story = Story().drop("dora", "dropped", 1, channel="c")
    assert story.broken == set()
    story.reader["holds"] = True
    assert story.broken == {"hold"}


def test_only_the_camera_must_not_wait():
    assert transfer("held", waited=True).broken == set()
    assert transfer("frames", waited=True).broken == {"viewer"}


def test_an_alarm_waits_only_for_the_bytes_in_flight():
    story = transfer("bulk", transfer("alarms", taken=(0, 1)))
    story.add("taken", transfer="alarms", seq=2, dropped_before=0)
    assert story.broken == {"urgent"}
    story.events[-1]["at"] -= 2.5  # before the third bulk sample
    assert story.broken == set()


@pytest.mark.parametrize(
    ("name", "rule"),
    [
        ("scan/fifo/namesake", "namesake"),
        ("plant/first", "first-write"),
        ("map", "overtaken"),
        ("poses", "overtaken"),
    ],
)
def test_a_transfer_in_any_order_must_still_be_complete(name, rule):
    def broken(**options):
        story = transfer(name, **options)
        next(each for each in story.events if each["kind"] == "transfer")["any_order"] = True
        return story.broken

    assert broken(taken=(2, 0, 1)) == set()
    assert broken(taken=()) == broken(taken=(0, 1, 1, 2)) == {rule}
    assert broken(taken=(1, 2), dropped_before=1) == {rule}, "a report is no excuse"
    assert transfer(name).add("finished", transfer=name, losses={"dora": 1}).broken == {rule}


def namesakes(*processes):
    """Both of these processes are called like the first."""
    story = Story()
    for event in story.events:
        if event["process"] in processes and "name" in event:
            event["name"] = processes[0]
    return story


def test_writers_of_one_name_have_their_own_sequences():
    story = namesakes("ana", "ben").write("a1 a2 b1").read("carl", "a1 a2 b1", source="ana")
    assert story.read("dora", "a1 a2").broken == {"silent-loss", "empty-flush"}
    assert story.read("dora", "b1", source="ana").broken == set()


def test_a_flush_counts_for_each_reader_of_one_name():
    story = namesakes("carl", "dora").write("a1").drop("ana", "unsent", 2)
    assert story.missed("ana", "carl", 1).broken == {"empty-flush"}
    assert story.missed("ana", "carl", 1).broken == set()


def test_the_loss_of_an_earlier_incarnation_excuses_nothing():
    story = lossy().add("gone", "ana").add("unreachable", "dora", name="ana", at=-1)
    assert story.broken == {"silent-loss"}


def test_a_namesake_excuses_only_the_writes_before_it_connects():
    story = Story(durability="persistent").add("namesake", "dora").write("a1")
    story.add("reachable", "ana", name="dora").write("a2").read(BOTH, "a1 a2")
    assert story.missed("ana", "dora", 1).broken == set()
    assert story.missed("ana", "dora", 1).broken == {"false-report"}


def test_only_a_reader_without_an_order_has_reports_for_any_order():
    story = lossy().drop("dora", "expired", 3, domain="any order", channel="c")
    assert story.broken == {"silent-loss"}
    story.reader["follows"] = True
    assert story.broken == set()
