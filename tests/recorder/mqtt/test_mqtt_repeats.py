"""Mosquitto sends messages again, and the log has each once or marks it."""

import shutil
import signal
import subprocess
from functools import partial

import pytest
from bridge_harness.mqtt_plant import STOCK, TRUST, Plant
from bridge_harness.processes import program
from msgspec.structs import replace
from polling import DEADLINE_S
from registry_harness.sparkplug import payload
from view_cluster import until

from orderwire.recorder.mqtt.receipt_file import ReceiptFile
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.processes import suspended

pytestmark = pytest.mark.needs("mosquitto")


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("mqtt") / "log", tied=True) as broker:
        yield broker


@pytest.fixture
def plant(stack, tmp_path, log):
    return partial(Plant, stack, tmp_path, log.address, has_link=True)


def store(site, count):
    until(lambda: site.bridge.count("in") >= count and not site.bridge.metric("unstored_messages"))


def finish(site):
    """Return the records without the mark `queued`, and the reasons of the `duplicate` gaps."""
    site.publish(["end"])
    until(lambda: any(each.startswith("end") for each in site.marked()))
    _, report = site.stop()
    records = [each.replace(" queued", "") for each in site.marked()[:-1]]
    return records, [gap.reason for gap in report.gaps if gap.state == "duplicate"]


@pytest.mark.parametrize(
    ("event", "changes", "options"),
    [
        ("break", STOCK, []),
        ("break", (), [TRUST, "--protocol=3.1.1"]),
        ("stop", (), [TRUST]),
        ("kill", STOCK, []),
        ("kill", STOCK, ["--no-spool", "--protocol=3.1.1"]),
    ],
)
def test_each_of_several_equal_readings_has_one_record(plant, event, changes, options):
    site = plant(*changes)
    site.start(*options)
    site.link.loses_acknowledgements = True
    site.publish(["ON"] * 5)
    store(site, 5)
    site.link.stall()
    site.publish(["ON"] * 2)  # these are in flight, so they come again with DUP
    site.link.cut()
    if event == "stop":
        site.bridge.stop()
    elif event == "kill":
        site.kill()
    site.link.heal()
    if event != "break":
        site.start(*options)
    assert finish(site) == (["ON"] * 7, [])


@pytest.mark.parametrize("reached", ["spool", "log"])
def test_a_kill_before_the_acknowledgement_repeats_and_loses_nothing(plant, log, reached):
    options = ["--mqtt-client-id=bridge", *["--no-spool"] * (reached == "log")]
    site = plant(*STOCK)
    site.start(*options)
    site.publish(["first", "second"])
    until(lambda: len(site.marked()) == 2)
    (receipts,) = site.state.rglob("*receipts")
    site.link.loses_acknowledgements = True
    with suspended(log.pid):
        site.publish(["ON"] * 5)
        (store if reached == "spool" else Plant.receive)(site, 7)
        site.bridge.kill()
    if reached == "spool":  # the kill precedes each note that they are stored
        file = ReceiptFile(receipts, "bridge")
        snapshot, batches, _ = file.read()
        file.replace(snapshot, batches[0], is_last=False)
        for count, batch in enumerate(batches[1:], 2):
            waiting = sum(len(each.places) for each in batches[:count])
            file.append(replace(batch, waiting=waiting))
        file.close()
    site.link.cut()
    site.link.heal()
    site.start(*options)
    assert finish(site) == (["first", "second", *["ON"] * 5], [])


def test_without_its_receipts_a_bridge_marks_what_is_sent_again(plant, tmp_path):
    site = plant(*STOCK)
    site.start("--mqtt-client-id=bridge", f"--spool={tmp_path}/spool")
    site.link.loses_acknowledgements = True
    site.publish("12")
    until(lambda: len(site.marked()) == 2)
    site.kill()
    site.link.cut()
    site.link.heal()
    shutil.rmtree(tmp_path / "spool")
    site.publish("3")
    site.start("--mqtt-client-id=bridge", f"--spool={tmp_path}/spool")
    assert finish(site) == (["1", "2", "1 repeat", "2 repeat", "3"], ["maybe_repeated"])


def test_what_a_crashed_server_had_in_flight_is_skipped_and_what_it_had_queued_is_marked(plant):
    site = plant("autosave_interval 0", "max_inflight_messages 2")
    site.start("--protocol=3.1.1")
    with suspended(site.bridge.process.pid):
        site.publish("1234")
        site.save_server()
    site.publish("5")
    store(site, 5)
    with suspended(site.bridge.process.pid):
        site.restart_server(signal.SIGKILL)
        site.publish("6")  # it gets the packet id of 5
    assert finish(site) == ([*"12345", "3 repeat", "4 repeat", "6"], ["maybe_repeated"])


def test_sparkplug_numbers_continue_across_repeats(plant):
    def publish(kind, *numbers):
        payloads = [payload(sent_ms=1 + each, seq=each) for each in numbers]
        site.publish(payloads, topic=f"a/spBv1.0/hall/{kind}/edge")

    site = plant()
    site.start(TRUST)
    site.link.loses_acknowledgements = True
    publish("NBIRTH", 0)
    publish("NDATA", 1, 2)
    store(site, 3)
    site.link.stall()
    publish("NDATA", 3, 5)
    site.link.cut()
    site.link.heal()
    site.receive(5)
    _, report = site.stop()
    headers = [dict(each.headers()) for each in site.records()]
    assert [each["sparkplug-seq"] for each in headers] == b"0 1 2 3 5".split()
    assert [each.get("sparkplug-skipped") for each in headers] == [*[None] * 4, b"1"]
    assert [gap.count for gap in report.gaps if gap.reason == "lost"] != []
    assert site.bridge.process.returncode == 1


@pytest.mark.parametrize(
    ("event", "protocol", "mark"),
    [
        ("break", "5", b"1"),
        ("kill", "5", b"1"),
        ("kill", "3.1.1", b"1"),
        ("crash", "5", b"superseded"),
    ],
)
def test_an_earlier_retained_value_is_current_unless_the_server_has_restarted(
    plant, event, protocol, mark
):
    site = plant(*STOCK, "autosave_interval 0")
    site.start(f"--protocol={protocol}")
    command = [program("mosquitto_sub"), "-h", "127.0.0.1", "-p", str(site.server.port)]
    command += ["-t", "$SYS/broker/uptime", "-C", "1"]
    until(lambda: int(subprocess.check_output(command, timeout=DEADLINE_S).split()[0]) > 2)
    site.publish(["OFF"], retain=True)
    store(site, 1)
    site.save_server()
    site.publish(["ON"], retain=True)
    until(lambda: [it.stat().st_size for it in site.state.rglob("mqtt-retained")] == [16 + 2 * 16])
    site.link.cut()
    if event == "kill":
        site.kill()
    if event == "crash":
        site.restart_server(signal.SIGKILL)
    else:
        site.publish(["OFF"], qos=0, retain=True)
    site.link.heal()
    if event == "kill":
        site.start(f"--protocol={protocol}")
    until(lambda: len(site.records()) == 3)
    last = site.records()[-1]
    assert (last.value(), dict(last.headers())["mqtt-replayed"]) == (b"OFF", mark)
