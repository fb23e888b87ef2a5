"""What rclpy decodes, `Schema.decode` and the ingest decode to the same values."""

import pickle
import subprocess
from decimal import Decimal

import pyarrow as pa
import pytest
from lake_harness.robots import Robots
from polling import DEADLINE_S
from robot_harness import jazzy
from sweeps import swept

from orderwire import Schema
from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.encodings.sources import SchemaSources
from orderwire.pipeline.decoding.plan import Decoding
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.decoding.rows import RowMaker
from orderwire.records.records import SCHEMA_HEADER, TYPE_HASH_HEADER, TYPE_VERIFIED
from orderwire.records.schema_topic import reference
from orderwire.records.schemas import SchemaError
from orderwire.records.schemas.ros2 import Ros2Types

pytestmark = pytest.mark.needs("ros2")

RANDOM_MESSAGES = 6
HARD = (
    "sensor_msgs/msg/JointState",
    "std_msgs/msg/Empty",
    "test_msgs/msg/UnboundedSequences",
    "test_msgs/msg/WStrings",
    "test_msgs/srv/Empty_Event",
    "test_msgs/action/Fibonacci_FeedbackMessage",
)


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    file = tmp_path_factory.mktemp("jazzy") / "messages"
    command = [*jazzy.python(), "-m", "robot_harness.serialized", file, str(RANDOM_MESSAGES)]
    subprocess.run(command, check=True, timeout=DEADLINE_S)
    return pickle.loads(file.read_bytes())


def comparable(value):
    """Undo how a table stores empty messages and `uint64`, and make NaN equal to itself."""
    if value == "{}" or (isinstance(value, dict) and value.get("value") == "{}"):
        return {}
    if isinstance(value, dict):
        return {name: comparable(each) for name, each in value.items() if name[0] != "_"}
    if isinstance(value, list):
        return list(map(comparable, value))
    return repr(int(value) if isinstance(value, Decimal) else value)


def test_every_type_decodes_without_a_hash(installed):
    share, corpus = installed
    types = Ros2Types(share)
    refused = set()
    for name, (_, samples) in corpus.items():
        schema = types.schema(name)
        for payload, value in samples:
            try:
                assert repr(schema.decode(payload)) == repr(value), name
            except SchemaError:
                refused.add(name)
    assert len(corpus) > 250
    assert not refused


@pytest.mark.parametrize("files", ["*.[msa]*", "*.idl"], ids=["msg", "idl"])
def test_every_definition_has_its_hash_and_gives_rows(installed, files):
    share, corpus = installed
    folders = [each for kind in ("msg", "srv", "action") for each in share.glob(f"*/{kind}")]
    types = Ros2Types([file for folder in folders for file in folder.glob(files)])
    sources = SchemaSources({})
    for name, (type_hash, samples) in corpus.items():
        sources.add_logged([schema := types.schema(name)])
        headers = [(SCHEMA_HEADER, reference(schema)), (TYPE_HASH_HEADER, type_hash.encode())]
        common = {"topic": "t", "partition": 0, "offset": 0, "timestamp_ms": 1, "headers": headers}
        records = [common | {"value": payload + b"\xff" * 9} for payload, _ in samples]
        batch = pa.RecordBatch.from_pylist(records, RECORD)
        maker = RowMaker(Decoding(kinds.EMPTY, schemas=sources.known))
        maker.decode(batch)
        sources.look_up(maker.grouper.missing)
        maker.grouper.missing.clear()
        *refused, rows = maker.decode(batch)
        assert not refused, name
        assert comparable(rows.to_pylist()) == comparable([value for _, value in samples]), name


@pytest.mark.parametrize("names", [HARD, *swept([None])])
def test_tables_hold_the_published_values(installed, servers, tmp_path, names):
    share, corpus = installed
    robots, types = Robots(servers, tmp_path), Ros2Types(share)
    for name in names or corpus:
        type_hash, samples = corpus[name]
        schema = types.schema(name)
        ways = (schema, TYPE_VERIFIED), (schema, None), (Schema(name, "cdr"), type_hash)
        for logged, header in ways:
            for payload, _ in samples:
                robots.log("r1", logged, payload, header, topic=name)
    robots.ingest(types=share)
    for name in names or corpus:
        values = [value for _, value in corpus[name][1]]
        assert comparable(robots.rows(name.replace("/", "."))) == comparable(values * 3), name
