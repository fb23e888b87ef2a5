"""What waits in Mosquitto's queue is marked, and what overflows it is a gap."""

import os
import subprocess
import time
from contextlib import nullcontext
from functools import partial

import pytest
from bridge_harness.mqtt_plant import STOCK, TRUST, Plant
from bridge_harness.processes import program
from polling import DEADLINE_S
from view_cluster import until

from orderwire.recorder.mqtt.lag import BEHIND_S, CAUGHT_UP_S
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.processes import suspended

pytestmark = pytest.mark.needs("mosquitto")

LARGE = "0" * 4_000


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("mqtt") / "log", tied=True) as broker:
        yield broker.address


@pytest.fixture
def plant(stack, tmp_path, log):
    return partial(Plant, stack, tmp_path, log)


def late(report):
    return [gap for gap in report.gaps if gap.state == "late"]


def has_gap(source):
    return any(each.reason == "server_queue" for each in source.runs[0].drops())


def catch_up(site):
    """Wait until the run covers the present, which takes an empty queue and a decided burst."""
    now_ns = time.time_ns()
    return site.source(lambda source: source.runs[-1].covered_ns > now_ns)


@pytest.mark.parametrize(
    ("absence", "changes", "options"),
    [
        ("stop", (), [TRUST]),
        ("stop", STOCK, ["--protocol=3.1.1"]),
        ("kill", STOCK, []),
        ("break", (), [TRUST]),
        ("stall", STOCK, []),
        ("pause", STOCK, ["--protocol=3.1.1"]),
    ],
)
def test_messages_that_waited_are_marked_and_their_time_is_late(plant, absence, changes, options):
    site = plant(*changes, has_link=True)
    began_s = time.time()
    site.start(*options)
    ends = {"stop": site.bridge.stop, "kill": site.kill}
    (ends | {"break": site.link.cut, "stall": site.link.stall}).get(absence, int)()
    with suspended(site.bridge.process.pid) if absence == "pause" else nullcontext():
        sent_ns = time.time_ns()
        site.publish(range(300))
        published_s = time.time()
        time.sleep(
            BEHIND_S if absence in ("stall", "pause") else CAUGHT_UP_S
        )  # the lateness itself
    site.link.heal()
    if absence in ends:
        site.start(*options)
    site.receive(300)
    catch_up(site)
    live_ns = time.time_ns()
    site.publish(["live"])
    site.receive(301)
    _, report = site.stop()
    assert site.marked() == [*(f"{each} queued" for each in range(300)), "live"]
    for record in site.records()[:300]:
        earliest_s = record.timestamp()[1] / 1_000 - int(dict(record.headers())["mqtt-queued"])
        assert began_s - 2 * BEHIND_S < earliest_s < published_s
    assert {(gap.reason, gap.is_failure) for gap in late(report)} == {("queued", True)}
    assert min(gap.start_ns for gap in late(report)) < sent_ns
    assert max(gap.end_ns for gap in late(report)) < live_ns


def test_an_absence_in_which_nothing_waited_is_not_late(plant):
    site = plant()
    site.publish(["retained"], retain=True)
    site.start(TRUST)
    site.bridge.stop()
    site.start(TRUST)
    site.publish(["live"])
    site.receive(1)
    unknown, report = site.stop()
    assert (site.marked(), unknown, late(report)) == (["retained", "live"], set(), [])
    assert {each.reason for each in report.assumptions} == {"drop_counter", "trusted_session"}


@pytest.mark.parametrize(
    ("qos", "change", "stops_at_once"),
    [
        (0, "", False),
        (0, "", True),
        (1, "", True),
        (0, "max_queued_messages 30", False),
        (0, "sys_interval 0", False),
    ],
)
def test_an_overflow_is_a_gap_although_no_message_follows(plant, qos, change, stops_at_once):
    site = plant(*STOCK, change)
    site.start(*["--mqtt-queue=100000"] * ("30" in change))
    sent_ns = time.time_ns()
    with suspended(site.bridge.process.pid):
        site.server.publish("a/n", "-q", qos, lines=["1" if qos else LARGE] * 6_000)
        site.publish([])
    resumed_ns = time.time_ns()
    site.receive(100)
    if not stops_at_once:  # no status may cover the burst without its gap
        source = site.source(lambda it: has_gap(it) or it.runs[0].covered_ns > resumed_ns)
        assert has_gap(source)
    _, report = site.stop()
    assert len(site.records()) < 6_000
    gaps = [gap for gap in report.gaps if gap.state == "unknown" and gap.start_ns < sent_ns]
    reasons = {"server_queue", "after_account"} if stops_at_once else {"server_queue"}
    assert reasons & {gap.reason for gap in gaps}


def test_a_burst_that_the_server_has_not_cut_short_is_no_gap(plant):
    site = plant(*STOCK)
    site.start()
    with suspended(site.bridge.process.pid):
        site.publish(range(1_500), qos=0)
    site.receive(1_500)
    unknown, _ = site.stop()
    assert (unknown - {"paused"}, len(site.records())) == (set(), 1_500)


def test_another_clients_overflow_is_no_gap(plant):
    site = plant(*STOCK)
    command = [program("mosquitto_sub"), "-h", "127.0.0.1", "-p", str(site.server.port), "-q", "1"]
    subprocess.run([*command, "-c", "-i", "gone", "-t", "#", "-E"], check=True, timeout=DEADLINE_S)
    site.start()
    site.server.publish("a/n", lines=range(1_500))
    site.receive(1_500)
    command += ["-t", "$SYS/broker/publish/messages/dropped", "-C", "1"]
    until(lambda: int(subprocess.check_output(command, timeout=DEADLINE_S)) >= 500)
    unknown, _ = site.stop()
    assert (unknown - {"paused"}, len(site.records())) == (set(), 1_500)


def test_messages_that_wait_for_a_full_spool_are_marked(stack, tmp_path):
    with BrokerProcess.start(tmp_path / "log", tied=True) as broker:
        site = Plant(stack, tmp_path, broker.address)
        site.start("--spool-mib=1")
        site.publish(["first"])
        until(site.marked)
        with suspended(broker.pid):
            site.publish(f"{each}.{os.urandom(2_000).hex()}" for each in range(1_500))
            site.bridge.wait_for("are not acknowledged")
            time.sleep(BEHIND_S - 1)  # the lateness itself, of which the stall has taken 3 s
            written = int(site.bridge.count("in"))
        site.receive(1_501)
        _, report = site.stop()
        marks = [each.endswith(" queued") for each in site.marked()]
    assert marks[written:] == [True] * (1_501 - written) != []
    assert late(report)
