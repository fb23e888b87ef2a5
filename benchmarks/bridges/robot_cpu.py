"""The CPU time of the reference robot's bridge, against bare DDS readers that write MCAP with zstd.

All record the same robot at the same time. The bridge has the fleet guide's settings without
`upload-kbit`, and uploads over TLS to a server without Spark. The bare readers use the bridge's own
DDS binding and settings, and neither sync nor upload their files. One takes samples as they arrive.
The other pauses between rounds for as long as the bridge does.
A run in which any recorder misses a message is an error. Needs root for the network namespace.
"""

import argparse
import json
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing, redirect_stdout
from pathlib import Path

from confluent_kafka import Consumer, TopicPartition
from mcap.reader import make_reader
from mcap.writer import CompressionType, Writer

sys.path += [str(Path(__file__).parents[1]), str(Path(__file__).parents[2] / "tests/support")]

import harness
from broker_harness.monitoring import Scrape
from namespaces import network
from polling import DEADLINE_S
from robot_harness import jazzy
from robot_harness.deployment import BRIDGE_METRICS, BROKER, ROBOT, Deployment
from robot_harness.robot import Robot

from orderwire.recorder.dds.adapter import RECORDING_BATCH_S
from orderwire.recorder.dds.cyclone import DdsNode
from orderwire.recorder.dds.readers import READER_SAMPLES_MAX

PAUSES_S = {"bare_reader": 0, "batching_bare_reader": RECORDING_BATCH_S}
DDS_DOMAIN = 1
KAFKA_TOPIC = "orderwire_source.fleet.r1"
KEPT = "/camera/"
WARM_UP_S = 8


def subscribe(node, bag, channels):
    """Give each new ROS topic a reader, and map the reader's id to its channel in the file."""
    for _, writer in node.discovered(writers=True):
        if writer is None or not writer.profile.topic.startswith("rt/"):
            continue
        if all(profile != writer.profile for profile, _, _ in channels.values()):
            reader = node.reader(writer.profile, READER_SAMPLES_MAX)
            channel = bag.register_channel(writer.profile.topic.removeprefix("rt"), "cdr", 0)
            channels[reader.id] = writer.profile, reader, channel
    list(node.discovered(writers=False))
    list(node.participants())


def bare_reader(path, pause_s):
    """Record all topics until SIGTERM."""
    stopped = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    channels = {}
    with closing(DdsNode(DDS_DOMAIN, path.stem)) as node, path.open("wb") as file:
        bag = Writer(file, compression=CompressionType.ZSTD)
        bag.start("ros2")
        print(flush=True)
        while not stopped.is_set():
            for reader in node.ready(1):
                if reader in node.discovery:
                    subscribe(node, bag, channels)
                    continue
                _, _, channel = channels[reader]
                for data, _, source_ns, _ in node.take_labelled(reader):
                    bag.add_message(channel, time.time_ns(), data, source_ns)
            if pause_s:
                time.sleep(pause_s)
        bag.finish()


def published(journal):
    """Yield the topic and time of each message, as do the next two functions."""
    for path in journal.glob("*/*.jsonl"):
        with path.open() as file:
            for entry in map(json.loads, file):
                yield entry["topic"], entry["time_ns"]


def in_file(path):
    with path.open("rb") as file:
        for _, channel, message in make_reader(file).iter_messages(log_time_order=False):
            yield channel.topic, message.publish_time


def in_log(login):
    config = dict(line.split("=", 1) for line in login.read_text().splitlines())
    config |= {"bootstrap.servers": BROKER, "group.id": "check", "enable.partition.eof": True}
    with closing(Consumer(config)) as consumer:
        consumer.assign([TopicPartition(KAFKA_TOPIC, 0, 0)])
        while (record := consumer.poll(DEADLINE_S)) is not None and not record.error():
            if source_ns := dict(record.headers() or ()).get("dds-timestamp"):
                yield record.key().decode().split()[0].removeprefix(ROBOT), int(source_ns)


def count_since(start_ns, messages):
    return Counter(topic for topic, time_ns in messages if time_ns >= start_ns)


def check(folder, deployment, messages, start_ns):
    """Exit if a recorder lacks a message that was published after the warm-up."""
    expected = count_since(start_ns, messages)
    missing = {
        name: expected - count_since(start_ns, in_file(folder / f"{name}.mcap"))
        for name in PAUSES_S
    }
    unlogged = expected - count_since(start_ns, in_log(deployment.login))
    missing["bridge"] = {topic: n for topic, n in unlogged.items() if not topic.startswith(KEPT)}
    to_keep = sum(topic.startswith(KEPT) for topic, _ in messages)
    kept = Scrape(BRIDGE_METRICS)("bridge_messages_total", event="kept")
    if kept < to_keep:
        missing["bridge"][KEPT] = to_keep - kept
    if any(missing.values()):
        sys.exit(f"messages are missing: {missing}")


def measure(stack, seconds):
    """Return the figures of each recorder."""
    jazzy.install_folder()  # its first use needs the package registry
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="orderwire-robot-")))
    [host] = stack.enter_context(network(1))
    stack.enter_context(host.entered())
    readers = {name: host.python(__file__, "--bare", folder / f"{name}.mcap") for name in PAUSES_S}
    deployment = Deployment(stack, folder / "site", limits_upload=False, ingests=False)
    for reader in readers.values():
        reader.stdout.readline()
    robot = Robot(host, folder / "journal", domain=DDS_DOMAIN)
    robot.start_base()
    robot.start_rest()
    Scrape(BRIDGE_METRICS)  # the first request imports modules
    time.sleep(WARM_UP_S)

    recorders = {"bridge": deployment.bridge.process} | readers
    start_ns = time.time_ns()
    before_s = {name: harness.cpu_s_of([each.pid]) for name, each in recorders.items()}
    time.sleep(seconds)
    robot.halt()
    deployment.wait_for_upload()  # the work for any backlog counts too
    after_s = {name: harness.cpu_s_of([each.pid]) for name, each in recorders.items()}

    for reader in readers.values():
        reader.terminate()
        reader.wait(DEADLINE_S)
    messages = list(published(folder / "journal"))
    check(folder, deployment, messages, start_ns)
    robot.shut_down()
    count = count_since(start_ns, messages).total()
    return {name: figures(after_s[name] - before_s[name], count, seconds) for name in recorders}


def figures(cpu_s, messages, seconds):
    return {
        "messages_per_s": round(messages / seconds),
        "cpu_us_per_message": round(1e6 * cpu_s / messages, 1),
        "percent_of_core": round(100 * cpu_s / seconds, 1),
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=harness.at_least(2), default=40, help="default 40")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--bare", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.bare:
        bare_reader(given.bare, PAUSES_S[given.bare.stem])
        return
    with redirect_stdout(sys.stderr), ExitStack() as stack:
        peers = measure(stack, given.seconds)
    ours = peers.pop("bridge")
    ratios = {
        f"cpu_over_{name}": round(ours["cpu_us_per_message"] / each["cpu_us_per_message"], 2)
        for name, each in peers.items()
    }
    harness.report(
        "robot_cpu", ours=ours, rivals=peers, ratios=ratios, repeats=1, as_json=given.json
    )


if __name__ == "__main__":
    main()
