"""`bridge ros2` and `bridge dds` with Cyclone DDS and Fast DDS, in a network namespace."""

import itertools
import signal
import struct
from select import select

import pytest
from bridge_harness.dds import BACKPRESSURE, STRING, cdr, matched, string_topic, take, texts, total
from bridge_harness.rtps import RtpsWriter
from polling import DEADLINE_S
from view_cluster import until

from orderwire import Fifo, Persistent, Schema, Topic, TransientLocal
from orderwire.records.schemas.ros2 import Ros2Types
from orderwire.server.broker import BrokerProcess
from orderwire.sync import Participant

pytestmark = pytest.mark.needs("root")


def test_writers_of_any_qos_arrive_once_with_their_schema(dds, bridge, ana):
    policy, string = dds.policy, dds.types.String
    latched = [dds.writer("rt/tf_static", policy.Durability.TransientLocal) for _ in "ab"]
    for writer, text in zip(latched, "ab", strict=True):
        writer.write(string(text))
    live = ana.reader("robot/*", order=Fifo())
    running = bridge("ros2", "--in=/robot/**", "--in=/tf_static")

    type_hash = f"typehash={Ros2Types().type_hash('sensor_msgs/msg/Imu')};".encode()
    imu = matched(dds.writer("rt/robot/imu", policy.Userdata(type_hash), data_type=dds.types.Imu))
    message = dds.types.Imu(linear_acceleration=dds.types.Vector3(x=9.5))
    imu.write(message, timestamp=123)
    sample = live.take(DEADLINE_S)
    assert (sample.topic, sample.data) == ("robot/imu", message.serialize())
    assert sample.schema.decode(sample.data)["linear_acceleration"]["x"] == 9.5
    assert sample.headers["dds-timestamp"] == b"123"
    ours = imu.get_matched_subscription_data(imu.get_matched_subscriptions()[0])
    assert ours.qos[policy.Userdata].data.startswith(type_hash)

    sensor = matched(dds.writer("rt/robot/mixed", policy.Reliability.BestEffort))
    reliable = matched(dds.writer("rt/robot/mixed"), 2)
    sensor.write(string("sensor"))
    assert texts(live, 1) == ["sensor"]
    expected = ["x" * 3_000_000, *map(str, range(5_000))]
    for text in expected:
        reliable.write(string(text))
    assert texts(live, len(expected)) == expected

    late = ana.reader("tf_static", order=Fifo(), durability=TransientLocal())
    assert sorted(texts(late, 2)) == ["a", "b"]
    assert running.stop() == 0
    assert "5005 forwarded in" in running.log


def test_excluded_topics_pass_in_neither_direction(dds, bridge, ana):
    camera, imu = dds.writer("rt/in/camera/raw"), dds.writer("rt/in/imu")
    incoming, outgoing = ana.reader("in/**", order=Fifo()), dds.reader("rt/out/goal")
    running = bridge("ros2", "--in=/in/**", "--out=/out/**", "--exclude=/*/camera/**")
    matched(imu)
    for writer in camera, imu:
        writer.write(dds.types.String("imu" if writer is imu else "camera"))
    assert texts(incoming, 1) == ["imu"]
    writers = [ana.writer(string_topic(name)) for name in ("out/camera/zoom", "out/goal")]
    until(outgoing.get_matched_publications)
    for writer in writers:
        writer.wait_matched(timeout_s=DEADLINE_S)
        writer.write(cdr(writer.topic.name))
    assert [each.data for each in take(outgoing, 1)] == ["out/goal"]
    assert not camera.get_matched_subscriptions()
    assert running.stop() == 0
    assert "1 forwarded in, 1 forwarded out" in running.log


def test_topics_are_merged_by_source_timestamp_and_a_stop_loses_none(dds, bridge, ana):
    reader = ana.reader("*", order=Fifo())
    running = bridge("ros2", "--in=*", "--merge-ms=1000")
    a, b = (matched(dds.writer(name)) for name in ("rt/a", "rt/b"))
    for writer, timestamp in (a, 20), (a, 40), (b, 10), (b, 30):
        writer.write(dds.types.String(str(timestamp)), timestamp)
    assert texts(reader, 4) == ["10", "20", "30", "40"]
    b.write(dds.types.String("35"), 35)
    b.write(dds.types.String("clock step"), 5)
    assert b.wait_for_acks(DEADLINE_S * 10**9)
    assert running.stop() == 0
    assert texts(reader, 2) == ["35", "clock step"]
    assert "2 late in" in running.log


def test_samples_go_out_without_loops_and_mismatches_are_reported(dds, bridge, ana):
    policy = dds.policy
    latched = ana.writer(string_topic("map", durability=TransientLocal()))
    latched.write(cdr("a"), key="a")
    latched.write(cdr("b"), key="b")
    running = bridge("ros2", "--in=**", "--out=**")
    until(lambda: running.count("out") == 2)
    late = dds.reader("rt/map", policy.Durability.TransientLocal)
    assert sorted(each.data for each in take(late, 2)) == ["a", "b"]

    theirs, ours = dds.reader("rt/chat"), ana.reader("chat", order=Fifo(), own=False)
    until(theirs.get_matched_publications)
    writer = ana.writer(Topic("chat", Fifo()))
    writer.wait_matched(timeout_s=DEADLINE_S)
    writer.write(b"not CDR")
    writer.write(cdr("out"))
    assert [each.data for each in take(theirs, 1)] == ["out"]

    other = bridge("ros2", "--in=chat", "--out=chat")
    talker = matched(dds.writer("rt/chat"), 3)
    until(lambda: theirs.get_subscription_matched_status().current_count == 3)
    writer.wait_matched(2, DEADLINE_S)
    talker.write(dds.types.String("in"))
    assert texts(ours, 2) == ["in", "in"]
    until(lambda: running.count("out", "looped") == other.count("out", "looped") == 1)
    writer.write(cdr("twice"))
    assert [each.data for each in take(theirs, 3)] == ["in", "twice", "twice"]
    talker.write(dds.types.String("end"))
    assert texts(ours, 2) == ["end", "end"]

    _strict = dds.reader("rt/chat", policy.Deadline(10**6))
    running.wait_for("incompatible QoS: a reader of 'rt/chat' requests a deadline")
    assert running.metric("incompatible_total") == 1
    assert running.stop() == 1
    assert "1 dropped out (invalid)" in running.log


def test_position_sends_the_log_to_a_running_reader(stack, tmp_path, dds, bridge):
    broker = stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True))
    with Participant("ana", brokers=broker.address) as ana:
        ana.writer(string_topic("goal", durability=Persistent())).write_many([cdr("a"), cdr("b")])
    reader = dds.reader("rt/goal")
    running = bridge("ros2", "--out=goal", "--position=robot", "--brokers", broker.address)
    assert [each.data for each in take(reader, 2)] == ["a", "b"]
    assert running.stop() == 0


def test_keyed_xcdr2_topics_in_a_partition_pass_both_ways(dds, bridge, ana):
    reader = ana.reader("Valves", order=Fifo())
    running = bridge("dds", "--in=Valves", "--out=Commands")
    options = {"data_type": dds.types.Valve, "partition": "hall"}
    xcdr2 = dds.policy.DataRepresentation(use_xcdrv2_representation=True)
    valves = [dds.types.Valve(name, 1) for name in "aba"]
    theirs, writer = (
        dds.reader("Commands", xcdr2, **options),
        dds.writer("Valves", xcdr2, **options),
    )
    matched(writer).write(valves[0])
    writer.dispose(valves[0])
    writer.write(valves[1])
    writer.write(valves[2])
    samples = [reader.take(DEADLINE_S) for _ in valves]
    assert [dds.types.Valve.deserialize(each.data) for each in samples] == valves
    assert samples[0].schema == Schema("plant/Valve", "cdr")
    until(theirs.get_matched_publications)
    back = ana.writer(Topic("Commands", Fifo(), schema=samples[0].schema))
    back.wait_matched(timeout_s=DEADLINE_S)
    back.write_many([each.data for each in samples])
    assert sorted(each.name for each in take(theirs, 3)) == ["a", "a", "b"]
    assert running.stop() == 0
    assert "plant::Valve passes as bytes" in running.log


@pytest.mark.needs("fastdds")
def test_fast_dds_in_both_directions_and_after_a_restart(host, bridge, ana, fast_dds):
    reader = ana.reader("in/*", order=Fifo())
    running = bridge("ros2", "--in=in/*", "--out=out/*")
    large = "x" * 1_000_000
    for flags, order in (("reliable", "<"), ("reliable", ">"), ("reliable keyed", "<")):
        talker = host.start(fast_dds, "pub", "rt/in/a", STRING, "durable", *flags.split())
        print(cdr("one", order).hex(), cdr(large, order).hex(), sep="\n", file=talker.stdin)
        talker.stdin.flush()
        assert sorted(texts(reader, 2)) == ["one", large]
        talker.stdin.close()

    owners = [
        host.start(fast_dds, "pub", "rt/in/c", STRING, "reliable", "durable", "keyed", "exclusive")
        for _ in "ab"
    ]
    for text in "a", "bb", "a", "bb":  # the key is the length
        print(cdr(text).hex(), file=owners[len(text) - 1].stdin, flush=True)
        assert texts(reader, 1) == [text]

    sensor = host.start(fast_dds, "pub", "rt/in/b", STRING)
    until(lambda: print(cdr("b").hex(), file=sensor.stdin, flush=True) or reader.pending)
    assert texts(reader, 1) == ["b"]

    ana.writer(string_topic("out/a", durability=TransientLocal())).write(cdr(large))
    listener = host.start(fast_dds, "sub", "rt/out/a", STRING, "reliable", "durable")
    assert listener.stdout.readline() == cdr(large).hex() + "\n"
    writer = ana.writer(Topic("out/b", Fifo()))
    for flags in (), ("reliable",):
        listener = host.start(fast_dds, "sub", "rt/out/b", STRING, *flags)
        until(lambda: writer.write(cdr("b")) and select([listener.stdout], [], [], 0)[0])  # noqa: B023
        assert listener.stdout.readline() == cdr("b").hex() + "\n"
    assert running.stop() == 0


def test_byte_order_and_sequence_numbers_come_from_the_packet(stack, host, bridge, ana):
    reader = ana.reader("value", order=Fifo())
    running = bridge("ros2", "--in=value")
    writer = RtpsWriter(stack, host.address, "rt/value", "std_msgs::msg::dds_::Float64_")
    numbers = itertools.count(2**32 - 2)

    def write(value, order="<"):
        writer.write(
            next(numbers), bytes([0, order == "<", 0, 0]) + struct.pack(f"{order}d", value)
        )

    until(lambda: writer.announce() or write(0) or reader.pending)
    write(21.5, ">")
    writer.dispose(next(numbers))
    write(22.5)
    for _ in range(3):
        next(numbers)
    write(23.5, ">")
    samples = iter(lambda: reader.take(DEADLINE_S), None)
    values = filter(None, (each.schema.decode(each.data)["data"] for each in samples))
    assert [*itertools.islice(values, 3)] == [21.5, 22.5, 23.5]
    assert running.stop() == 1
    assert "3 dropped in (lost)" in running.log
    assert "a writer of 'rt/value' sends no key hashes" in running.log


def test_samples_overwritten_while_the_bridge_is_suspended_are_counted(dds, bridge):
    running = bridge("ros2", "--in=*")
    writer = matched(dds.writer("rt/feed", dds.policy.History.KeepLast(2)))
    writer.write(dds.types.String("first"))
    until(lambda: running.count("in") == 1)
    running.process.send_signal(signal.SIGSTOP)
    for _ in range(100):  # more than the largest socket buffer
        writer.write(dds.types.String("x" * 400_000))
    running.process.send_signal(signal.SIGCONT)
    assert writer.wait_for_acks(DEADLINE_S * 10**9)
    assert running.stop() == 1
    lost = total(running, r"dropped in \(lost\)")
    assert (total(running, "forwarded in") + lost, total(running, "lost in")) == (101, lost)
    assert "samples of 'rt/feed' did not reach the bridge" in running.log


@pytest.mark.parametrize("keep_all", [False, True])
def test_under_backpressure_a_camera_costs_other_topics_nothing(
    dds, bridge, ana, tmp_path, keep_all
):
    (tmp_path / "sitecustomize.py").write_text(BACKPRESSURE)
    reader = ana.reader("command", order=Fifo())
    running = bridge("ros2", "--in=*", env={"PYTHONPATH": str(tmp_path)})
    history = [] if keep_all else [dds.policy.History.KeepLast(10)]
    camera = matched(dds.writer("rt/camera", *history, data_type=dds.types.Image))
    command = matched(dds.writer("rt/command", *history))
    command.write(dds.types.String("first"))
    assert texts(reader, 1) == ["first"]
    (tmp_path / "full").touch()
    count = 60 if keep_all else 100  # the reader of an image topic holds 64
    for number in range(count):
        camera.write(dds.types.Image("x" * 10_000))
        command.write(dds.types.String(str(number)))
        if number % 10 == 9:
            assert all(each.wait_for_acks(DEADLINE_S * 10**9) for each in (camera, command))
    running.process.terminate()
    (tmp_path / "full").unlink()
    assert texts(reader, count) == [*map(str, range(count))]
    assert running.process.wait(DEADLINE_S) == (not keep_all)
    dropped = 0 if keep_all else total(running, r"dropped in \(overflow\)")
    assert total(running, "forwarded in") + dropped == 1 + 2 * count
    assert ("dropping samples of 'camera'" in running.log) == (not keep_all)


def test_a_writer_that_ends_while_it_is_blocked_is_reported(dds, bridge, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(BACKPRESSURE)
    (tmp_path / "full").touch()
    running = bridge("ros2", "--in=*", env={"PYTHONPATH": str(tmp_path)})
    camera = matched(dds.writer("rt/camera", data_type=dds.types.Image))
    camera.write(dds.types.Image("first"))
    until(lambda: running.metric("pending_messages", direction="in"))
    for _ in range(70):
        camera.write(dds.types.Image("x"))
    camera.__del__()
    late = dds.writer("rt/late")  # its discovery follows that of the deletion
    matched(late)
    (tmp_path / "full").unlink()
    running.wait_for("their writer left while it was blocked")
    assert running.stop() == 1


def test_ownership_and_last_values_are_per_key(dds, bridge, ana):
    policy, valve = dds.policy, dds.types.Valve
    kept = policy.Durability.TransientLocal
    states = dds.writer("States", kept, policy.History.KeepLast(1), data_type=valve)
    expected = {str(number): 0 for number in range(1_100)} | {"7": 1_100}
    for name in expected:
        states.write(valve(name, 0))
    for position in range(1_101):
        states.write(valve("7", position))
    reader = ana.reader("Valves", order=Fifo())
    running = bridge("dds", "--in=*")
    events = matched(dds.writer("Events", kept))
    for number in range(1_100):
        events.write(dds.types.String(str(number)))
    until(lambda: running.count("in") == 2_200)
    late = ana.reader("States", order=Fifo(), durability=TransientLocal())
    values = [valve.deserialize(late.take(DEADLINE_S).data) for _ in expected]
    assert {each.name: each.position for each in values} == expected
    late = ana.reader("Events", order=Fifo(), durability=TransientLocal())
    assert texts(late, 1_100) == [*map(str, range(1_100))]

    exclusive = policy.Ownership.Exclusive
    strong, weak = (
        matched(dds.writer("Valves", exclusive, policy.OwnershipStrength(each), data_type=valve))
        for each in (2, 1)
    )

    def check(writer, written, delivered):
        for each in written:
            writer.write(each)
        assert [valve.deserialize(reader.take(DEADLINE_S).data) for _ in delivered] == delivered

    check(strong, [valve("a", 1)], [valve("a", 1)])
    others = [valve("bc"[number % 2], number) for number in range(50)]
    check(weak, [valve("a", 2), *others], others)
    strong.unregister_instance(valve("a", 0))
    check(strong, [valve("d", 1)], [valve("d", 1)])
    check(weak, [valve("a", 3)], [valve("a", 3)])
    assert running.stop() == 0
    assert "1 not_owner in" in running.log


def test_records_go_only_to_other_domains_after_a_restart(stack, tmp_path, dds, bridge):
    broker = stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True))
    log = "--brokers", broker.address
    ana = stack.enter_context(Participant("ana", brokers=broker.address))
    commands = ana.writer(string_topic("command", durability=Persistent()))
    commands.write(cdr("logged by 0.3.0"), headers={"dds-timestamp": "1"})
    commands.flush()
    first = bridge("ros2", "--in=command", "--durability=persistent", *log)
    talker = matched(dds.writer("rt/command"))
    talker.write(dds.types.String("from this domain"))
    until(lambda: first.count("in") == 1)
    assert first.stop() == 0

    robot = dds.reader("rt/command", dds.policy.IgnoreLocal.Participant)
    same = bridge("ros2", "--out=command", "--position=same", *log)
    other = bridge("ros2", "--out=command", "--position=other", "--dds-domain=1", *log)
    until(robot.get_matched_publications)
    commands.write(cdr("new"))
    assert [each.data for each in take(robot, 1)] == ["new"]
    until(lambda: (same.count("out", "looped"), other.count("out")) == (1, 2))
    assert same.count("out", "unknown_origin") == 1
    assert "that do not name their DDS domain" in same.log
