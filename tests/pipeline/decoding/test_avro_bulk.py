"""Reading Avro in bulk gives the same rows and dead letters as reading it with fastavro."""

import io
import json
from itertools import count
from random import Random

import fastavro
import numpy as np
import pyarrow as pa
import pytest

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.encodings import avro, avro_bulk
from orderwire.pipeline.decoding.encodings.columns import ValueRows
from orderwire.pipeline.decoding.encodings.payloads import PayloadDecoder, SchemaGroup

LOGICAL = {
    "int": ["date", "time-millis"],
    "long": ["timestamp-millis", "timestamp-nanos", "local-timestamp-micros", "time-micros"],
    "string": ["uuid"],
}
PRIMITIVES = ["boolean", "int", "long", "float", "double", "bytes", "string"]


def long(number):
    fastavro.schemaless_writer(content := io.BytesIO(), "long", number)
    return content.getvalue()


def random_type(random, names, depth=0):
    name = f"T{next(names)}"
    nested = ["record", "array", "map", "union"] * 2 if depth < 3 else []
    match random.choice([*PRIMITIVES, "enum", "fixed", "decimal", "uuid", *nested]):
        case "record":
            return random_record(random, names, depth + 1)
        case "array":
            return {"type": "array", "items": random_type(random, names, depth + 1)}
        case "map":
            return {"type": "map", "values": random_type(random, names, depth + 1)}
        case "union":
            drawn = [random_type(random, names, depth + 1) for _ in range(random.randint(1, 3))]
            types = {each["type"]: each for each in drawn if isinstance(each, dict)}
            branches = [*types.values(), *[{"type": "null"}] * random.randint(0, 1)]
            return random.sample(branches, len(branches)) if types else {"type": "long"}
        case "enum":
            return {"type": "enum", "name": name, "symbols": ["A", "B", "C"]}
        case "fixed":
            return {"type": "fixed", "name": name, "size": random.randint(1, 5)}
        case "uuid":
            return {"type": "fixed", "name": name, "size": 16, "logicalType": "uuid"}
        case "decimal":
            digits = {"precision": random.choice([5, 30, 50]), "scale": 2}
            return {"type": "bytes", "logicalType": "decimal", **digits}
        case primitive:
            logical = random.choice([None, *LOGICAL.get(primitive, [])])
            return {"type": primitive} | ({"logicalType": logical} if logical else {})


def random_record(random, names, depth=0):
    types = [random_type(random, names, depth) for _ in range(random.randint(1, 4))]
    fields = [{"name": f"f{n}", "type": each} for n, each in enumerate(types)]
    return {"type": "record", "name": f"T{next(names)}", "fields": fields}


def random_payload(random, schema):
    """Write the bytes directly, to reach extreme values and arrays of several blocks."""
    if isinstance(schema, list):
        index = random.randrange(len(schema))
        return long(index) + random_payload(random, schema[index])
    match schema["type"]:
        case "record":
            return b"".join(random_payload(random, each["type"]) for each in schema["fields"])
        case "array" | "map":
            content, keys = b"", count()
            for size in random.choice([[], [1], [3], [2, 1]]):
                content += long(size)
                for _ in range(size):
                    content += long(1) + b"%d" % next(keys) if "values" in schema else b""
                    content += random_payload(random, schema.get("items") or schema["values"])
            return content + long(0)
        case "int" | "long" as name:
            bound = 1 << random.randrange(32 if name == "int" else 64)
            return long(random.choice([-bound, bound - 1, random.randrange(-bound, bound)]))
        case "bytes" | "string" as name:
            size = random.randrange(12)
            text = "".join(random.choices("az\0ä€😀", k=size)).encode()
            content = text if name == "string" else random.randbytes(size)
            return long(len(content)) + content
        case "enum":
            return long(random.randrange(3))
        case "boolean":
            return bytes([random.randrange(2)])
        case name:
            return random.randbytes(schema.get("size", {"float": 4, "double": 8}.get(name, 0)))


def corrupted(random, payload):
    at = random.randrange(len(payload))
    inserted = random.choice([b"", b"\x01", b"\x02", b"\xff", b"\xff" * 10, random.randbytes(2)])
    return payload[:at] + inserted + payload[at + random.choice([0, 1, 1, len(payload)]) :]


@pytest.fixture
def compare(monkeypatch):
    """Assert that both readers agree, and return whether the bulk reader took all payloads."""
    read_all = avro_bulk.read_all
    monkeypatch.setattr(avro_bulk, "BYTES_PER_STEP", 0.01)
    monkeypatch.setattr(avro_bulk, "PAYLOADS_MIN", 1)

    def decoded(schema, payloads, bulk):
        monkeypatch.setattr(avro_bulk, "read_all", bulk)
        reader = avro.reader(json.dumps([schema]).encode())
        values = pa.array([b"before the slice", *payloads], pa.binary())[1:]
        groups = [SchemaGroup(reader, np.arange(len(values)))]
        rows, reasons = PayloadDecoder(kinds.EMPTY).decode_groups(values, groups)
        rows.validate(full=True)
        return rows.schema, repr(rows.to_pylist()), reasons  # NaN is not equal to itself

    def compare(schema, payloads):
        results = []

        def recording(*arguments):
            results.append(read_all(*arguments))
            return results[-1]

        assert decoded(schema, payloads, recording) == decoded(schema, payloads, lambda *_: None)
        return bool(results) and results[0] is not None

    return compare


@pytest.mark.parametrize("seed", range(100))
def test_random_schemas_and_corrupt_payloads(compare, seed):
    random = Random(seed)
    for _ in range(5):
        schema = random_record(random, count())
        payloads = [random_payload(random, schema) for _ in range(40)]
        assert compare(schema, payloads)
        for _ in range(3):
            compare(schema, [*payloads[:3], corrupted(random, payloads[3]), payloads[4]])


@pytest.mark.parametrize(
    ("schema", "usual", "unusual"),
    [
        ("boolean", b"\x01", b"\x02"),
        ("int", long(1), long(2**31)),
        ({"type": "int", "logicalType": "date"}, long(1), long(2**31)),
        ("long", long(1), b"\xff" * 9 + b"\x02"),
        ("long", long(1), b""),
        ("long", long(1), b"\x02\x02"),
        ("double", bytes(8), bytes(7)),
        ("string", b"\x02a", b"\x06\xed\xa0\x80"),
        ("string", b"\x02a", long(2**62)),
        ("bytes", b"\x02a", long(-1)),
        (["null", "long"], b"\x02\x02", long(-1) + b"\x02"),
        ({"type": "enum", "name": "E", "symbols": ["A"]}, long(0), long(1)),
        ({"type": "array", "items": "long"}, b"\x02\x02\x00", b"\x01\x02\x02\x00"),
        ({"type": "array", "items": "long"}, b"\x02\x02\x00", long(2**40)),
        ({"type": "map", "values": "int"}, b"\x02\x02a\x02\x00", b"\x04\x02a\x02\x02a\x04\x00"),
    ],
)
def test_unusual_payloads_are_left_to_fastavro(compare, schema, usual, unusual):
    schema = {"type": "record", "name": "R", "fields": [{"name": "f", "type": schema}]}
    assert compare(schema, [usual] * 4)
    assert not compare(schema, [usual, unusual, usual, usual])
    assert not compare(schema, [usual, usual, usual, unusual])


def test_payloads_without_bytes(compare):
    assert not compare("double", [b"", b""])


def test_too_few_long_arrays_are_left_to_fastavro():
    read = avro_bulk.array(avro_bulk.PRIMITIVES["long"])

    def in_bulk(payloads):
        rows = ValueRows(np.arange(len(payloads)), np.zeros(len(payloads), bool))
        return avro_bulk.read_all(read, pa.array(payloads), rows)

    payload = long(50) + long(7) * 50 + long(0)
    assert in_bulk([payload] * 200) is None
    assert in_bulk([payload] * 500).to_pylist() == [[7] * 50] * 500
