"""Each bridge, up to an Orderwire reader, against a bare subscriber of the same library.

Needs Mosquitto, and root for a network namespace that keeps DDS off the network:

    uv run python benchmarks/bridges/run.py
"""

import argparse
import asyncio
import contextlib
import json
import os
import socket
import statistics
import struct
import sys
import tempfile
import time
from pathlib import Path

import psutil
from confluent_kafka import Consumer, KafkaException, TopicPartition

sys.path.append(str(Path(__file__).parents[1]))
sys.path.append(str(Path(__file__).parents[2] / "tests/support"))

from bridge_harness.processes import Bridge, Mosquitto, program
from harness import at_least, cpu_s_of
from namespaces import network
from polling import DEADLINE_S

from orderwire import Fifo, Participant, Topic, sync
from orderwire.server.broker import BrokerProcess

PAYLOAD = "x" * 100
PUBLISHER_LINES_MAX = 25_000
"""Per run of `mosquitto_pub`, whose packet ids would otherwise wrap."""
DEVICES = 100_000
WINDOW = 400
"""Foxglove has no flow control, so its publisher stays at most two of these ahead."""
CASES = {  # system, protocol or type, QoS, persistent
    "MQTT 3.1.1, QoS 0": ("mqtt", "3.1.1", 0, False),
    "MQTT 5, QoS 0": ("mqtt", "5", 0, False),
    "MQTT 5, QoS 1": ("mqtt", "5", 1, False),
    "MQTT 5, QoS 1, persistent": ("mqtt", "5", 1, True),
    "MQTT 5, QoS 1, 100,000 topics in one Kafka topic": ("fleet", "5", 1, True),
    "ROS 2, `String`": ("ros2", "String", 1, False),
    "ROS 2, `Imu`": ("ros2", "Imu", 1, False),
    "ROS 2, `Imu`, persistent": ("ros2", "Imu", 1, True),
    "Foxglove": ("foxglove", "", 0, False),
}


class Meter:
    """Measures from the end of the first fifth of the messages, which is a warm-up."""

    def __init__(self, count, pid=None):
        self._process = psutil.Process(pid)
        self._marks, self._seen, self._readings = [count, count // 5], 0, []

    def add(self, count=1):
        """Return whether all messages have arrived."""
        self._seen += count
        while self._marks and self._seen >= self._marks[-1]:
            self._marks.pop()
            cpu_s, memory = cpu_s_of([self._process.pid]), self._process.memory_info().rss
            self._readings.append((self._seen, time.perf_counter(), cpu_s, memory))
        return not self._marks

    def result(self):
        """Return messages per second, CPU µs per message and memory growth in MiB."""
        count, wall_s, cpu_s, memory = (b - a for a, b in zip(*self._readings, strict=True))
        return count / wall_s, 1e6 * cpu_s / max(count, 1), memory / 2**20


def dds_endpoint(kind, type_name):
    from bridge_harness import ros_types
    from cyclonedds.domain import DomainParticipant
    from cyclonedds.qos import Policy, Qos
    from cyclonedds.topic import Topic

    participant = DomainParticipant(0)
    topic = Topic(participant, "rt/data", getattr(ros_types, type_name))
    limits = Policy.ResourceLimits(max_samples=4_096)
    qos = Qos(Policy.Reliability.Reliable(DEADLINE_S * 10**9), Policy.History.KeepAll, limits)
    return kind(participant, topic, qos)


def dds_publisher(count, type_name):
    """Serialises once, so that the subscriber is the bottleneck."""
    from cyclonedds._clayer import ddspy_write
    from cyclonedds.pub import DataWriter

    writer = dds_endpoint(DataWriter, type_name)
    data = writer.data_type(*[PAYLOAD] * (type_name == "String")).serialize()
    data += bytes(-len(data) % 4)
    while not writer.get_matched_subscriptions():
        time.sleep(0.01)
    time.sleep(0.3)  # a volatile reader starts at the first heartbeat
    for _ in range(count):
        assert ddspy_write(writer._ref, data) == 0
    sys.stdin.read()


def dds_subscriber(count, type_name):
    from cyclonedds.core import ReadCondition, WaitSet
    from cyclonedds.sub import DataReader

    reader, meter = dds_endpoint(DataReader, type_name), Meter(count)
    waitset = WaitSet(reader.participant)
    waitset.attach(ReadCondition(reader, 127))
    print(flush=True)
    while not meter.add(len(reader.take(256))):
        assert waitset.wait(DEADLINE_S * 10**9)
    print(*meter.result())


def mqtt_subscriber(count, protocol, qos, port):
    from paho.mqtt import client as paho

    version = paho.MQTTv5 if protocol == "5" else paho.MQTTv311
    client, meter = paho.Client(paho.CallbackAPIVersion.VERSION2, protocol=version), Meter(count)
    client.on_subscribe = lambda *_: print(flush=True)
    client.on_message = lambda *_: meter.add() and client.disconnect()
    client.connect("127.0.0.1", int(port))
    client.subscribe("data/#", int(qos))
    client.loop_forever()
    print(*meter.result())


def fleet_publisher(count, port):
    """Send prepared MQTT 3.1.1 packets at QoS 1, so that the subscriber is the bottleneck."""

    def packet(kind, body):
        size = len(body)
        return bytes([kind, *([size] if size < 128 else [size & 127 | 128, size >> 7])]) + body

    def publication(number):
        topic = b"data/device%d/temp" % (number % DEVICES)
        head = struct.pack(f">H{len(topic)}sH", len(topic), topic, number % 65_535 + 1)
        return packet(0x32, head + PAYLOAD.encode())

    packets = list(map(publication, range(count)))
    with socket.create_connection(("127.0.0.1", int(port))) as link, link.makefile("rb") as replies:
        link.sendall(packet(0x10, b"\0\4MQTT\4\2\0\0\0\0"))
        assert replies.read(4) == b"\x20\2\0\0"
        for at in range(0, count, WINDOW):
            link.sendall(b"".join(some := packets[at : at + WINDOW]))
            replies.read(4 * len(some))


def count_logged(meter, brokers):
    settings = {"bootstrap.servers": brokers, "group.id": "benchmark", "log_level": 0}
    with contextlib.closing(Consumer(settings)) as consumer:
        end = before = 0
        while not meter.add(end - before):
            time.sleep(0.05)
            with contextlib.suppress(KafkaException):  # until the topic exists
                before = end
                _, end = consumer.get_watermark_offsets(TopicPartition("devices", 0), DEADLINE_S)
    return meter.result()


def foxglove_server(_count):
    import foxglove

    foxglove.start_server()
    channel, data = foxglove.Channel("data", message_encoding="json"), as_json()
    print(flush=True)
    for _ in sys.stdin:
        for _ in range(WINDOW):
            channel.log(data)


def as_json():
    return json.dumps({"x": PAYLOAD[9:]}).encode()


def watch(meter, publish):
    """Count what a WebSocket client gets. `publish` sends one window."""
    from websockets.sync.client import connect

    with connect("ws://127.0.0.1:8765", subprotocols=["foxglove.sdk.v1"], proxy=None) as client:
        while not (channels := json.loads(client.recv(DEADLINE_S)).get("channels")):
            pass
        time.sleep(0.5)  # the server confirms neither a new channel nor a subscription
        wanted = [{"id": 1, "channelId": channels[0]["id"]}]
        client.send(json.dumps({"op": "subscribe", "subscriptions": wanted}))
        time.sleep(0.5)
        publish()
        while True:
            publish()
            for _ in range(WINDOW):
                assert isinstance(client.recv(DEADLINE_S), bytes)
            if meter.add(WINDOW):
                return meter.result()


def measure_foxglove(stack, folder, host, count, *, bridged):
    if not bridged:
        child = host.python(__file__, "--role", "foxglove_server", count)
        child.stdout.readline()
        return watch(Meter(count, child.pid), lambda: print(file=child.stdin, flush=True))
    bridge = Bridge(stack, folder, "foxglove").wait_for("ws://")
    writer = stack.enter_context(sync.Participant("writer")).writer(Topic("data", Fifo()))
    writer.wait_matched(timeout_s=DEADLINE_S)
    writer.write(data := as_json())
    meter = Meter(count, bridge.process.pid)
    return watch(meter, lambda: [writer.write(data) for _ in range(WINDOW)])


async def read(meter, publish):
    async with Participant("reader") as participant:
        reader = participant.reader("data", order=Fifo())
        await asyncio.sleep(0.5)  # the bridge has no writer yet whose match could be awaited
        publish()
        async with asyncio.timeout(2 * DEADLINE_S):
            async for _ in reader:
                if meter.add():
                    return meter.result()
    raise AssertionError("the reader was closed")


def measure(case, count, *, bridged):
    system, variant, qos, persistent = case
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        os.environ["XDG_STATE_HOME"] = str(folder)
        host = stack.enter_context(stack.enter_context(network(1))[0].entered())
        if system == "foxglove":
            return measure_foxglove(stack, folder, host, count, bridged=bridged)
        options = [system, "--in=data"]
        publisher = [sys.executable, __file__, "--role", "dds_publisher", count, variant]
        subscriber = ["dds_subscriber", count, variant]
        if system == "mqtt":
            server = Mosquitto(stack, folder)
            options += [f"--url={server.url}", f"--protocol={variant}"]
            subscriber = ["mqtt_subscriber", count, variant, qos, server.port]
            (folder / "lines").write_text(f"{PAYLOAD}\n" * PUBLISHER_LINES_MAX)
            publish = f"{program('mosquitto_pub')} -p {server.port} -t data -q {qos} -l"
            rounds = -(-count // PUBLISHER_LINES_MAX)
            publisher = ["sh", "-c", "; ".join([f"{publish} < {folder}/lines"] * rounds)]
        if system == "fleet":
            server, count = Mosquitto(stack, folder), max(count, 3 * DEVICES)
            options = ["mqtt", "--in=data/#", f"--url={server.url}", "--kafka-topic=devices"]
            subscriber = ["mqtt_subscriber", count, variant, qos, server.port]
            publisher = [sys.executable, __file__, "--role", "fleet_publisher", count, server.port]
        if not bridged:
            child = host.python(__file__, "--role", *subscriber)
            child.stdout.readline()
            host.start(*publisher)
            return [*map(float, child.stdout.readline().split())]
        if persistent:
            broker = stack.enter_context(BrokerProcess.start(folder / "log", tied=True))
            options += ["--durability=persistent", f"--brokers={broker.address}"]
            options.append(f"--spool={folder / 'spool'}")
        bridge = Bridge(stack, folder, *options).wait_for("connected")
        meter = Meter(count, bridge.process.pid)
        if system == "fleet":
            host.start(*publisher)
            result = count_logged(meter, broker.address)
        else:
            result = asyncio.run(read(meter, lambda: host.start(*publisher)))
        assert bridge.stop() == 0, bridge.log
        return result


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=at_least(5_000), default=100_000)
    parser.add_argument("--repeats", type=at_least(1), default=1)
    parser.add_argument("--only", default="", help="run the cases whose name contains this")
    parser.add_argument("--role", nargs="+", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.role:
        role, count, *rest = given.role
        globals()[role](int(count), *rest)
        return
    columns = "Bare, per s", "Bridge, per s", "Ratio", "Bare CPU, µs", "Bridge CPU, µs"
    print(f"| Case | {' | '.join(columns)} | Bridge growth, MiB |\n|---|{'--:|' * 6}")
    for name, case in CASES.items():
        if given.only in name:
            with contextlib.redirect_stdout(None):
                runs = [
                    [
                        *measure(case, given.messages, bridged=False),
                        *measure(case, given.messages, bridged=True),
                    ]
                    for _ in range(given.repeats)
                ]
            bare, bare_us, _, ours, our_us, growth = map(statistics.median, zip(*runs, strict=True))
            print(
                f"| {name} | {bare:,.0f} | {ours:,.0f} | {ours / bare:.2f} | {bare_us:.1f} "
                f"| {our_us:.1f} | {growth:.1f} |",
                flush=True,
            )


if __name__ == "__main__":
    main()
