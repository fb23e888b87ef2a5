"""A recording of the reference robot: the first message of each of its DDS writers.

To make it again, run as root: PYTHONPATH=tests/support python -m fleet_harness.recording
"""

import lzma
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

import msgspec
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from namespaces import network
from robot_harness import jazzy
from robot_harness.deployment import BROKER, ROBOT, Deployment
from robot_harness.robot import Robot

from orderwire import Schema
from orderwire.records.bridged import publisher_of
from orderwire.records.enrolled import samples_topic
from orderwire.records.names import split_key
from orderwire.records.schema_topic import LogSchemas

FILE = Path(__file__).with_name("robot.msgpack.xz")
RATE = 0.05
DRIVE_S = 21


class Writer(msgspec.Struct):
    topic: str
    guid: str
    schema: Schema
    is_latched: bool
    first: bytes
    """The payload of its first message."""
    headers: dict[str, bytes] = {}
    """The last value of each header."""


def load():
    return msgspec.msgpack.decode(lzma.decompress(FILE.read_bytes()), type=list[Writer])


def read_login(file):
    return dict(line.split("=", 1) for line in file.read_text().splitlines())


def _read_log(login):
    settings = read_login(login) | {"bootstrap.servers": BROKER}
    schemas = LogSchemas(settings)
    writers = {}
    with closing(Consumer(settings | {"group.id": "r", "enable.partition.eof": True})) as consumer:
        consumer.assign([TopicPartition(samples_topic(ROBOT), 0, OFFSET_BEGINNING)])
        while (record := consumer.poll()).error() is None:
            headers = dict(record.headers())
            guid = publisher_of(headers).decode()
            if guid not in writers:
                name, key = split_key(record.key())
                topic = name.removeprefix(ROBOT)
                schema = schemas.of(record.headers())
                writers[guid] = Writer(topic, guid, schema, key is not None, record.value())
            writers[guid].headers |= headers
    return list(writers.values())


def record(folder):
    jazzy.install_folder()  # its first use needs the package registry
    with network(1) as [host], host.entered(), ExitStack() as stack:
        deployment = Deployment(stack, folder / "site", ingests=False)
        robot = Robot(host, folder / "journal", RATE)
        robot.start_base()
        robot.start_rest()
        robot.drive(DRIVE_S)
        robot.stop()
        deployment.wait_for_upload()
        robot.shut_down()
        return _read_log(deployment.login)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        FILE.write_bytes(lzma.compress(msgspec.msgpack.encode(record(Path(scratch)))))
