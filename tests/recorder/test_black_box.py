"""`--keep`, `--upload-on` and `fleet fetch`, with a real broker and an MQTT server."""

import asyncio
import json
import os
import threading
import time
from contextlib import asynccontextmanager
from tempfile import TemporaryDirectory

import pytest
from bridge_harness.processes import Bridge, Mosquitto
from broker_harness.persistent_topics import consume
from broker_harness.status import drops, source_when
from click.testing import CliRunner
from loopback import free_members
from polling import DEADLINE_S, NEVER_S
from view_cluster import until

from orderwire import Fifo, Participant, Persistent
from orderwire.cli.main import main
from orderwire.cli.options.times import time_text
from orderwire.pipeline.account.window import AccountWindow
from orderwire.recorder import black_box
from orderwire.recorder.black_box import BlackBox, Triggers
from orderwire.recorder.inbound import Inbound
from orderwire.recorder.report import Report
from orderwire.records.records import decode_header
from orderwire.records.requests import UploadRequest, decode_request
from orderwire.server.broker import BrokerProcess
from orderwire.server.console.fleet.sources import RunTotals, SourceSummary
from orderwire.spool.ring import recorder
from orderwire.spool.ring.ledger import read_ledger
from orderwire.spool.ring.store import RingStore
from orderwire.spool.status.run import BridgeRole

MINUTE_NS = 60 * 10**9


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("log") / "data", tied=True) as broker:
        yield broker.address


@asynccontextmanager
async def recording(brokers, spool, prefix, after_ns=0, before_ns=MINUTE_NS, alarms=("alarm",)):
    """Yield a bridge's input, its report, and a function that writes a message."""
    bridge, report = Participant("bridge", brokers=brokers, spool=spool), Report()
    patterns = (f"{prefix}/**",)
    bridge.declare_bridge(BridgeRole("mqtt", prefix, patterns, "", (f"{prefix}/kept/*",), 1 << 20))
    async with bridge, asyncio.timeout(DEADLINE_S):
        report.recording.begin(bridge.start_status(), prefix)
        triggers = Triggers(tuple(f"{prefix}/{each}" for each in alarms), before_ns, after_ns)
        box = BlackBox(bridge, triggers, report)
        inbound = Inbound(bridge, Fifo(), Persistent(), report, prefix=prefix, black_box=box)
        report.recording.connected()
        yield (
            inbound,
            report,
            lambda name, data: inbound.write(inbound.channel(name, Persistent()), data),
        )


def values(log, kafka_topic):
    return [each.value() for each in consume(log, kafka_topic)]


def is_uploaded(source):
    windows = source.runs[-1].windows()
    return windows and not any(each.waiting for each in windows)


def gaps_of(log, source, kafka_topic):
    window = AccountWindow()
    for record in consume(log, kafka_topic):
        window.add(decode_header(record.headers()[0][1]))
    return window.report([source], [kafka_topic]).gaps


def fetch(log, robot, start_ns, end_ns, *options):
    times = f"--start={time_text(start_ns)}", f"--end={time_text(end_ns)}"
    return CliRunner().invoke(main, ["fleet", "fetch", robot, f"--address={log}", *times, *options])


def test_a_trigger_is_stamped_at_once_and_stored_after_its_window(tmp_path, log, monkeypatch):
    monkeypatch.setattr(recorder, "PIN_S", NEVER_S)
    disk_responds = threading.Event()
    add_windows = RingStore.add_windows

    def add_slowly(store, *arguments):
        assert disk_responds.wait(DEADLINE_S)
        add_windows(store, *arguments)

    monkeypatch.setattr(RingStore, "add_windows", add_slowly)

    async def run():
        async with recording(log, tmp_path, "r1") as (inbound, report, write):
            write("odom", b"0")  # its upload is running when the alarm comes
            await inbound.participant.flush()
            write("kept/camera", b"before")
            write("alarm", b"1")
            write("odom", b"1")
            forwarded = report.events["in", "forwarded"]
            flushing = asyncio.create_task(inbound.flush())
            await asyncio.wait([flushing], timeout=1)  # expires
            unstored = inbound.participant._persistent.spool.incoming.samples
            disk_responds.set()
            assert (forwarded, unstored) == (3, 2)
            await flushing
            assert len(read_ledger(tmp_path / "ring").transfers) == 1
            write("kept/camera", b"after")
            write("kept/tf_static", b"always uploaded")
            await inbound.participant.flush()

    asyncio.run(run())
    assert values(log, "r1.kept.camera") == [b"before"]
    assert values(log, "r1.kept.tf--5fstatic") == [b"always uploaded"]
    assert values(log, "r1.alarm") == [b"1"]


def test_a_storm_is_bounded_and_reported_and_a_plain_participant_uploads_the_rest(tmp_path, log):
    async def run():
        async with recording(free_members("a")["a"], tmp_path, "r2") as (inbound, report, write):
            for number in range(150):
                write("kept/camera", (b"%d" % number).ljust(10_000))
                for _ in range(10):
                    write("alarm", b"1")
                await inbound.flush()
        async with Participant("other", brokers=log, spool=tmp_path) as other:
            await other.flush(DEADLINE_S)
            await asyncio.to_thread(source_when, log, "other", is_uploaded)
        return report

    report = asyncio.run(run())
    accepted = report.events["in", "trigger"] // 10
    assert report.events["in", "trigger_refused"] == 1_500 - 10 * accepted
    assert 60 < accepted < 90
    assert not report.dropped
    assert [int(each) for each in values(log, "r2.kept.camera")] == list(range(accepted))
    assert len(values(log, "r2.alarm")) == 1_500
    assert {(it.reason, it.count) for it in drops(source_when(log, "r2"))} == {
        ("trigger_storm", None)
    }


def test_a_stuck_trigger_ends_its_window_also_on_a_fast_link(tmp_path, log, monkeypatch):
    monkeypatch.setattr(black_box, "STORM_NS", 0)

    async def run():
        async with recording(log, tmp_path, "r3") as (inbound, report, write):
            for _ in range(3):
                write("alarm", b"1")
            await inbound.flush()
        return report.events

    events = asyncio.run(run())
    assert (events["in", "trigger"], events["in", "trigger_refused"]) == (1, 2)


def test_alarms_that_lie_apart_are_no_storm(tmp_path, log, monkeypatch):
    monkeypatch.setattr(black_box, "STORM_NS", 0)

    async def run():
        async with recording(log, tmp_path, "r6", before_ns=1) as (inbound, report, write):
            for _ in range(3):
                write("alarm", b"1")
                await inbound.flush()
        return report.events

    assert asyncio.run(run())["in", "trigger"] == 3


@pytest.mark.parametrize("minutes", [0, 9])
def test_a_window_has_its_kept_trigger_and_the_time_after_it(tmp_path, log, minutes):
    robot, after_ns = f"after{minutes}", minutes * MINUTE_NS

    async def run():
        async with recording(log, tmp_path, robot, after_ns, alarms=["kept/alarm"]) as running:
            inbound, _, write = running
            write("kept/camera", b"before")
            write("kept/alarm", b"1")
            await inbound.flush()
            write("kept/camera", b"after")
            await inbound.participant.ring().sync()
            await inbound.participant.flush()

    asyncio.run(run())
    (window,) = read_ledger(tmp_path / "ring").windows.values()
    assert window.end - window.start == MINUTE_NS + after_ns
    assert values(log, f"{robot}.kept.alarm") == [b"1"]
    assert values(log, f"{robot}.kept.camera") == [b"before"] + [b"after"] * bool(minutes)


@pytest.mark.parametrize("alarm", ["alarm", "kept/alarm"])
@pytest.mark.parametrize("first_window", ["open", "finished"])
def test_a_window_has_the_frames_that_waited_before_its_trigger(
    tmp_path, log, monkeypatch, alarm, first_window
):
    robot = f"{first_window}{len(alarm)}"

    async def run():
        async with recording(log, tmp_path, robot, alarms=[alarm]) as (inbound, report, write):
            ring = inbound.participant.ring()
            write("kept/camera", b"stored")
            with monkeypatch.context() as slow_disk:
                slow_disk.setattr(recorder, "BUFFER_BYTES_MAX", 0)
                write("kept/camera", b"waiting")
            write(alarm, b"1")
            assert inbound.pending == 2
            while first_window == "finished" and ring.unfinished:
                await asyncio.sleep(0.05)
            await inbound.flush()
            write("kept/camera", b"after")
            await ring.sync()
            await inbound.participant.flush()
            assert report.events["in", "trigger"] == 1

    asyncio.run(run())
    assert values(log, f"{robot}.kept.camera") == [b"stored", b"waiting"]
    assert values(log, f"{robot}.{alarm.replace('/', '.')}") == [b"1"]


def test_a_window_has_the_frames_that_waited_beyond_its_end(tmp_path, log, monkeypatch):
    async def run():
        async with recording(log, tmp_path, "beyond", 3 * 10**9) as (inbound, _, write):
            ring = inbound.participant.ring()
            write("kept/camera", b"stored")
            write("alarm", b"1")
            with monkeypatch.context() as slow_disk:
                slow_disk.setattr(recorder, "BUFFER_BYTES_MAX", 0)
                write("kept/camera", b"first")
                write("kept/camera", b"second")
            while ring.unfinished:
                await asyncio.sleep(0.05)
            write("kept/camera", b"after")
            await inbound.flush()
            await ring.sync()
            await inbound.participant.flush()

    asyncio.run(run())
    assert values(log, "beyond.kept.camera") == [b"stored", b"first", b"second"]


@pytest.mark.parametrize("limit", ["storm", "ring", "queue"])
def test_a_noisy_trigger_does_not_silence_another(tmp_path, log, monkeypatch, limit):
    if limit == "storm":
        monkeypatch.setattr(black_box, "STORM_NS", 0)
    if limit == "queue":
        monkeypatch.setattr(recorder, "WINDOWS_MAX", 1)
    offline, alarms = free_members("a")["a"], ["noise", "alarm"]

    async def run():
        async with recording(offline, tmp_path, limit, alarms=alarms) as (inbound, report, write):
            while report.events["in", "trigger_refused"] < 3:
                write("kept/camera", bytes(20_000))
                write("noise", b"1")
                await inbound.flush()
            write("kept/camera", b"incident")
            write("alarm", b"1")
            await inbound.flush()
        async with Participant("other", brokers=log, spool=tmp_path) as other:
            await other.flush(DEADLINE_S)

    asyncio.run(run())
    assert values(log, f"{limit}.kept.camera")[-1] == b"incident"
    assert not drops(source_when(log, limit))


@pytest.mark.needs("mosquitto")
def test_a_condition_in_the_configuration_file_selects_and_watches_its_topic(stack, tmp_path, log):
    server, file = Mosquitto(stack, tmp_path), tmp_path / "bridge.toml"
    file.write_text('keep = "camera"\nbefore = 600\nupload-when = ["oven/+.heat > 80"]')
    options = ["mqtt", f"--url={server.url}", f"--brokers={log}", "--durability=persistent"]
    bridge = Bridge(stack, tmp_path, *options, "--prefix=r7", f"--config={file}")
    bridge.wait_for("connected to")
    server.publish("camera", "-m", "frame")
    for topic in "oven/1", "oven/2":
        server.publish(topic, lines=[json.dumps({"heat": each}) for each in (20, 81, 90, 95)])
    until(lambda: bridge.count("in", "forwarded") == 8)
    assert bridge.count("in", "trigger") == 2
    source_when(log, "r7", is_uploaded)
    assert values(log, "r7.camera") == [b"frame"]


@pytest.mark.needs("mosquitto")
def test_fetches_work_in_any_order_and_while_the_robot_is_off(stack, tmp_path, log):
    server = Mosquitto(stack, tmp_path)
    options = ["mqtt", f"--url={server.url}", f"--brokers={log}", "--durability=persistent"]
    options += ["--prefix=r4", "--kafka-topic=fleet", "--keep=camera/#", "--keep-mib=1"]
    # A disk that other tests keep busy for seconds would stall the bridge, which is a gap.
    options += ["--spool", stack.enter_context(TemporaryDirectory(dir="/dev/shm"))]
    bridge, times = Bridge(stack, tmp_path, *options).wait_for("connected to"), [time.time_ns()]
    for first, stop in (0, 20), (20, 140), (140, 150), (150, 160), (160, 170):
        server.publish("camera/front", lines=[f"{n:<10000}" for n in range(first, stop)])
        until(lambda stop=stop: bridge.count("in", "kept") == stop)
        times.append(time.time_ns())
    source_when(log, "r4")

    later = json.loads(fetch(log, "r4", *times[3:5], "--topic=camera/+", "--json", "--wait").stdout)
    assert (later["state"], later["samples"], later["complete"]) == ("finished", 10, True)
    assert "selects nothing" in fetch(log, "r4", *times[:2], "--topic=lidar").stderr
    assert "no robot 'r9'" in fetch(log, "r9", *times[:2]).stderr
    assert "in the future" in fetch(log, "r4", 0, times[0] + 999 * MINUTE_NS).stderr
    assert bridge.stop() == 0

    offline = fetch(log, "r4", times[2], times[4])
    assert (offline.exit_code, offline.stdout) == (
        0,
        "r4: offline; the request waits until it connects\n",
    )
    bridge = Bridge(stack, tmp_path, *options)
    too_late = fetch(log, "r4", *times[:2], "--wait")
    assert too_late.exit_code == 1
    assert "overwritten" in too_late.stdout
    too_early = fetch(log, "r4", 0, MINUTE_NS, "--wait")
    assert too_early.exit_code == 1
    assert "no record of kept samples" in too_early.stdout

    source, records = source_when(log, "r4", is_uploaded), consume(log, "fleet")
    assert [int(each.value()) for each in records] == [*range(150, 160), *range(140, 150)]
    assert {each.key() for each in records} == {b"r4/camera/front"}
    assert all(times[2] // 10**6 <= it.timestamp()[1] <= times[4] // 10**6 for it in records)
    gaps = [each for each in gaps_of(log, source, "fleet") if each.topic == "r4/camera/front"]
    assert [each.state for each in gaps] == ["lost", "overwritten", "kept", "kept"]
    assert not any(each.overlaps(times[2], times[4] - 1_000) for each in gaps)
    summary = SourceSummary(source, RunTotals())
    assert [each["topic"] for each in summary.kept] == ["r4/camera/front"] * 2
    assert [each["samples"] for each in summary.windows] == [10, 10, 0, 0]
    assert bridge.stop() == 1


@pytest.mark.needs("mosquitto")
def test_a_kill_during_a_slow_upload_neither_loses_nor_repeats_a_frame(stack, tmp_path, log):
    server = Mosquitto(stack, tmp_path)
    options = ["mqtt", f"--url={server.url}", f"--brokers={log}", "--durability=persistent"]
    options += ["--prefix=r5", "--keep=camera", "--upload-on=alarm", "--before=100", "--after=0"]
    options += ["--partitions=2"]
    bridge = Bridge(stack, tmp_path, *options, "--upload-kbit=400").wait_for("connected to")
    server.publish("camera", lines=[f"{n} {os.urandom(5_000).hex()}" for n in range(200)])
    until(lambda: bridge.count("in", "kept") == 200)
    server.publish("alarm", "-m", "1")
    source_when(log, "r5", lambda it: any(0 < w.waiting < 200 for w in it.runs[-1].windows()))
    bridge.kill()
    Bridge(stack, tmp_path, *options)
    source_when(log, "r5", is_uploaded)
    records = consume(log, "r5.camera", 0) + consume(log, "r5.camera", 1)
    assert sorted(int(each.value().split()[0]) for each in records) == list(range(200))


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ("--keep=a --durability=volatile", "--keep has no effect without --durability persistent"),
        ("--in=a --keep-mib=5", "--keep-mib has no effect without --keep"),
        ("--in=a --upload-on=b", "--upload-on has no effect without --keep"),
        ("--in=a --upload-when=b.c>1", "--upload-when has no effect without --keep"),
        ("--keep=a --upload-when=b.c=1", "'b.c=1': = is no comparison"),
        ("--keep=a --upload-when=b*.c>1", "each wildcard as a whole level"),
        ("--keep=a --upload-when=b.c>1 --exclude=b", "--exclude leaves out 'b'"),
        ("--keep=a --before=5", "--before has no effect without --upload-on"),
        ("--keep=a --upload-on=b --after=nan", "nan is not a number"),
        ("--keep=a --upload-on=b --before=0 --after=0", "give the window a length"),
        ("--in=a --upload-kbit=100 --no-spool", "--no-spool cannot be combined"),
        ("--keep=a*b", "each wildcard as a whole level"),
        ("--keep=a/b --exclude=a/#", "--exclude leaves out 'a/b'"),
    ],
)
def test_options_that_do_not_fit_are_refused(options, problem):
    address = free_members("a")["a"]
    common = f"--url=mqtt://{address}", f"--brokers={address}", "--durability=persistent"
    result = CliRunner().invoke(main, ["bridge", "mqtt", *common, *options.split()])
    assert result.exit_code == 2
    assert problem in result.stderr


def test_requests_of_version_1_are_read_and_others_are_not():
    stored = b'{"version":1,"id":7,"start_ns":10,"end_ns":20,"topics":["r1/camera/**"]}'
    assert decode_request(stored) == UploadRequest(1, 7, 10, 20, ("r1/camera/**",))
    for value in None, b"\xff", stored.replace(b":1,", b":2,"), stored.replace(b"10", b"-1"):
        assert decode_request(value) is None
