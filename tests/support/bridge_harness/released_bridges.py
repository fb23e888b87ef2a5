"""The two bridges of the fixture `bridges`, which have only default names and directories.

These depend on the addresses, which are therefore fixed. Use them in a network namespace.
"""

import os
from pathlib import Path

from bridge_harness.processes import Bridge, Mosquitto
from registry_harness.sparkplug import metric, payload
from view_cluster import until

BROKERS = "127.0.0.1:9092"
_FIXED_HOST = Path(__file__).with_name("fixed_host")
_INT32 = 3


def _start(stack, state, *arguments):
    path = os.pathsep.join([str(_FIXED_HOST), *filter(None, [os.environ.get("PYTHONPATH")])])
    env = {"STATE_DIRECTORY": str(state), "PYTHONPATH": path}
    arguments += ("--durability=persistent", f"--brokers={BROKERS}")
    return Bridge(stack, state.parent, *arguments, env=env).wait_for("connected")


def start_ros2(stack, state):
    return _start(stack, state, "ros2", "--in=/text", "--prefix=fleet/r1", "--kafka-topic=robots")


def start_mqtt(stack, state):
    """Return a new MQTT server and its bridge."""
    server = Mosquitto(stack, state.parent, "listener 1883 127.0.0.1", "allow_anonymous true")
    options = ("--url=mqtt://127.0.0.1:1883", "--in=spBv1.0/#", "--prefix=plant")
    return server, _start(stack, state, "mqtt", *options, "--kafka-topic=plant")


def publish_sparkplug(server, bridge, folder, sequences):
    """Send these messages of one edge node, and wait until the bridge has stored them."""
    message = folder / "sparkplug-message"
    for sequence in sequences:
        message.write_bytes(payload(metric("level", 1, _INT32, sequence), seq=sequence))
        server.publish(f"spBv1.0/hall/{'NDATA' if sequence else 'NBIRTH'}/press", "-f", message)
    until(lambda: bridge.count("in") == len(sequences))
    until(lambda: bridge.metric("unstored_messages") == 0)
