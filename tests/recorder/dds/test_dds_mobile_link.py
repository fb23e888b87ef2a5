"""A small robot with a kept camera, on a link of 1 Mbit/s with 100 ms of delay each way."""

import base64
import os
import time
from collections import Counter
from statistics import median

import pytest
from bridge_harness.small_sources import Publisher, play, small_robot
from broker_harness.persistent_topics import administer, consume
from confluent_kafka.admin import NewTopic
from namespaces import delay, network
from polling import Poller

from orderwire.records.records import decode_header
from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.serial
until = Poller(interval_s=0.5).blocking
DELAY_MAX_S = 5
"""Without compression, the delay grows by three seconds per second."""


@pytest.fixture
def hosts(stack):
    robot, server = stack.enter_context(network(2))
    delay(robot, server, 100)
    robot.limit(1, queue_ms=200)
    return robot, server


@pytest.fixture
def host(stack, hosts):
    return stack.enter_context(hosts[0].entered())


@pytest.mark.needs("root")
@pytest.mark.parametrize(
    ("seconds", "options"), [(6, ["--upload-kbit=900"]), (40, ["--upload-kbit=900"]), (40, [])]
)
def test_a_small_robot_and_its_window_keep_up(
    stack, tmp_path, hosts, dds, bridge, seconds, options
):
    _, server = hosts
    log = f"{server.address}:9092"
    with server.entered():
        broker = BrokerProcess.start(tmp_path / "log", "--insecure", listen=log, tied=True)
        stack.enter_context(broker)
        config = {"message.timestamp.type": "LogAppendTime"}
        administer(log, "create_topics", NewTopic("fleet", 1, config=config))
    recorder = bridge(
        *("ros2", "--in=/**", "--durability=persistent", f"--brokers={log}", "--kafka-topic=fleet"),
        *("--keep=/camera", "--upload-on=/alarm", "--before=200", "--after=0", *options),
    )
    camera, alarm = dds.writer("rt/camera"), dds.writer("rt/alarm")
    sensors = small_robot()
    until(lambda: camera.get_matched_subscriptions() and alarm.get_matched_subscriptions())
    published = Counter()

    def complete_log():
        with server.entered():
            records = [each for each in consume(log, "fleet") if each.key().decode() in published]
        return len(records) >= published.total() and records

    def film(_):
        camera.write(dds.types.String(base64.b85encode(os.urandom(20_000)).decode()))

    for sensor in sensors:  # a type's first message waits for its schema's upload
        sensor.publish(time.time())
        published[sensor.topic] += 1
    until(complete_log)
    filming = [*sensors, Publisher("camera", 4, film)]
    published.update(topic for topic, _, _ in play(filming, seconds / 3))
    alarm.write(dds.types.String("bump"))
    published["alarm"] += 1
    published.update(topic for topic, _, _ in play(sensors, seconds * 2 / 3))
    end_s = time.time()

    records = until(complete_log)
    assert Counter(each.key().decode() for each in records) == published
    delays_s = [
        each.timestamp()[1] / 1e3 - decode_header(each.headers()[0][1]).stamp / 1e9
        for each in records[len(sensors) :]
        if each.key() != b"camera"
    ]
    last_frame_s = max(each.timestamp()[1] / 1e3 for each in records if each.key() == b"camera")
    print(f"delay: median {median(delays_s):.2f} s, at most {max(delays_s):.2f} s")
    assert max(delays_s) < DELAY_MAX_S
    assert last_frame_s < end_s + 2 * DELAY_MAX_S
    assert recorder.stop() == 0
