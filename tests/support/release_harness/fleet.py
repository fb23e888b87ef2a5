"""The servers and writers of the fixtures `account`, `enrolled` and `definitions`."""

import contextlib
from pathlib import Path

import released
from bag_harness import TEXT, text
from bridge_harness.released_robots import start_broker
from confluent_kafka import Producer
from lake_harness.plant import Plant
from lake_harness.recorders import Recorder
from lake_harness.robots import version
from polling import DEADLINE_S

from orderwire import Fifo, Persistent, Topic, sync
from orderwire.records.schema_topic import encode_schema, schemas_topic

ACCOUNT_LAKES = {"raw": (), "typed": ("--table=plant",), "fleet": ("--table-per=topic",)}
"""The lakes of `account`, and the options of their ingests."""
ADMIN = "--client-config=admin.properties"
"""The paths in the properties of `enrolled` are relative, so work in that fixture's folder."""
LATE_SCHEMA = version("float32 heat")
LATE_TICKET = "?" + "7" * 32


def recorder(brokers, robot, stream, *, serial=0):
    """Return the recorder of `plant/ROBOT/heat`. With a `serial` it continues a stored run."""
    plant = Plant(brokers, None, None)
    plant.site = "plant"
    plant.logs = {(topic, 0): [] for topic in plant.admin.list_topics(timeout=DEADLINE_S).topics}
    recorder = Recorder(plant, robot)
    recorder.stream, recorder.serial = stream, serial
    return recorder


def ingest_account(brokers, folder, name):
    options = ("--lake", folder / name, "--topic=plant/#", *ACCOUNT_LAKES[name])
    return released.run_inline("ingest", "--bootstrap", brokers, *options)


def reported_gaps(lake):
    """Return the part of `lake gaps` that is neither prose nor a path. The lake has losses."""
    (report,) = released.run("lake", "gaps", "--lake", lake, status=1)
    return {key: report[key] for key in ("gaps", "coverage", "as_of", "warnings")}


def assert_same_gaps(lake, wanted):
    """Compare with an earlier release's `reported_gaps`, whose rows may have fewer keys."""
    found = reported_gaps(lake)
    for table in ("gaps", "coverage"):
        pairs = zip(wanted[table], found[table], strict=True)
        found[table] = [{key: new[key] for key in old} for old, new in pairs]
    assert found == wanted, (found, wanted)


def read_properties(path):
    return dict(line.split("=", 1) for line in Path(path).read_text().splitlines())


def start_secured_broker(*options):
    """Start the broker of `enrolled`, with TLS, logins and ACLs."""
    keys = Path("keys").resolve()
    options += (f"--tls-cert={keys}/server.pem", f"--tls-key={keys}/server.key")
    options += ("--sasl=SCRAM-SHA-256", "--authorize", "--super-user=User:admin")
    return start_broker(Path("broker").resolve(), *options)


def unpack_enrolled(folder, release, fixture="enrolled"):
    """Unpack the fixture `enrolled` or `restored`, with certificates that are valid today."""
    enrolled = released.unpack(fixture, folder, release)
    for name in ("ca", "server"):
        released.redate(enrolled / "keys", name)
    return enrolled


@contextlib.contextmanager
def enrolled_robot(brokers, name, numbers):
    """Write these samples with the robot's own login and spool, and yield its participant."""
    prefix, login = f"fleet/{name}", read_properties(f"{name}.properties")
    durability = Persistent(kafka_topic=f"orderwire_source.fleet.{name}")
    options = {"brokers": brokers, "broker_config": login, "spool": f"{name}-spool"}
    with sync.Participant(prefix, **options) as robot:
        if numbers:
            writer = robot.writer(Topic(f"{prefix}/**", Fifo(), durability=durability, schema=TEXT))
            for number in numbers:
                writer.write(text(number), key=f"{prefix}/text")
        yield robot


def drive_enrolled(brokers, name, numbers):
    """Upload the robot's backlog and these samples."""
    with enrolled_robot(brokers, name, numbers) as robot:
        assert robot.flush(DEADLINE_S) == {}


def ingest_enrolled(brokers, lake="lake"):
    options = ("--lake", lake, "--topic=fleet/**", "--table-per=topic")
    return released.run_inline("ingest", "--bootstrap", brokers, ADMIN, *options)


def define_late(brokers, topic, identity):
    """Log `LATE_SCHEMA` for the samples of this Kafka topic that have this hash or ticket."""
    producer = Producer({"bootstrap.servers": brokers})
    producer.produce(schemas_topic(topic), encode_schema(LATE_SCHEMA), identity)
    assert producer.flush(DEADLINE_S) == 0
