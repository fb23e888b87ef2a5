"""The programs of the fixtures `init_plant` and `init_fleet`, for their capture and their tests.

They use the ports that `orderwire init` chooses, so run them in a network namespace.
"""

import contextlib
import json
import os
import shutil
from pathlib import Path

import released
from bag_harness import text
from bridge_harness.processes import Bridge, Mosquitto
from bridge_harness.rtps import RtpsWriter
from polling import DEADLINE_S, Poller

from orderwire.pipeline import Lake

MQTT_URL = "mqtt://127.0.0.1:1883"
_FIXED_HOST = Path(__file__).parents[1] / "bridge_harness/fixed_host"
_STRING = "std_msgs::msg::dds_::String_"
until = Poller(interval_s=0.2).blocking


def _environment(folder):
    """Keep a bridge's name with the fixture, and not in the user's home."""
    path = os.pathsep.join([str(_FIXED_HOST), *filter(None, [os.environ.get("PYTHONPATH")])])
    return {"XDG_STATE_HOME": str(folder / "state"), "PYTHONPATH": path}


@contextlib.contextmanager
def running_up(host, folder):
    """Run `up` with the settings of this folder, and check that it stops in order."""
    command = "-m", "orderwire", "up", "--config", folder / "up.toml", "--json"
    process = host.python(*command, env=os.environ | _environment(folder))
    assert process.stdout.readline()
    yield
    process.terminate()
    assert process.wait(DEADLINE_S) == 0


def start_bridge(stack, folder):
    config = f"--config={folder / 'bridge.toml'}"
    return Bridge(stack, folder.parent, config, env=_environment(folder)).wait_for("connected")


def start_mosquitto(stack, folder):
    return Mosquitto(stack, folder, "listener 1883 127.0.0.1", "allow_anonymous true")


def publish_celsius(mosquitto, *values):
    mosquitto.publish("plant/boiler", lines=[json.dumps({"celsius": each}) for each in values])


def wait_for_rows(folder, table, count):
    lake = Lake(folder / "lake")
    until(lambda: table in lake.tables() and lake.rows(table) >= count)


class Robot:
    """A bridge, and the writers of `/text` and `/alarm`. A message is its sequence number."""

    def __init__(self, stack, host, folder):
        self.bridge = start_bridge(stack, folder)
        self._writers = {
            name: RtpsWriter(
                stack, host.address, f"rt/{name}", _STRING, exclusive=False, prefix=prefix
            )
            for name, prefix in (("text", b"t" * 12), ("alarm", b"a" * 12))
        }

    def publish(self, name, number):
        """Return once the bridge has stored the message."""
        writer, payload, before = self._writers[name], text(number), self.bridge.count("in")

        def has_arrived():
            writer.announce()
            writer.write(number, payload + bytes(-len(payload) % 4))
            return self.bridge.count("in") > before

        until(has_arrived)
        until(lambda: self.bridge.metric("unstored_messages") == 0)


def unpack_fleet(parent, release):
    """Unpack `init_fleet`, with its new path in its settings and certificates valid today."""
    folder = released.unpack("init_fleet", parent, release)
    for path in folder.glob("*/*"):
        if path.suffix in (".properties", ".toml"):
            path.write_text(path.read_text().replace(str(released.CAPTURED_IN), str(parent)))
    for name in ("ca", "server"):
        released.redate(folder / "server/keys", name)
    ca = Path(shutil.copy(folder / "server/keys/ca.pem", folder / "robot"))
    enrolment = folder / "r2.enrolment"
    enrolment.write_text(json.dumps(json.loads(enrolment.read_text()) | {"ca": ca.read_text()}))
    return folder
