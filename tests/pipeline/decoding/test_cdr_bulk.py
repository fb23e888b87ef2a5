"""The bulk reader of CDR gives the same arrays and errors as decoding message by message."""

from random import Random

import numpy as np
import pyarrow as pa
import pytest

from orderwire.pipeline.decoding.encodings import cdr_bulk
from orderwire.pipeline.decoding.encodings.columns import ValueRows
from orderwire.pipeline.decoding.encodings.readers import reader_of
from orderwire.records.schemas import Schema, SchemaError
from orderwire.records.schemas.fields import Fit

VALUES = {
    "bool": [False, True],
    "byte": [0, 255],
    "string": ["", "a", "n°\0x", "🤖"],
    "float32": [-0.0, 0.1, float("inf")],
    "float64": [5e-324, float("nan")],
    **{f"uint{bits}": [0, 2**bits - 1] for bits in (8, 16, 32, 64)},
    **{f"int{bits}": [-(2 ** (bits - 1)), 1] for bits in (8, 16, 32, 64)},
}


def schema_of(root, **others):
    sections = [root, *(f"MSG: p/{name}\n{text}" for name, text in others.items())]
    return Schema("p/msg/Root", "cdr", "ros2msg", f"\n{'=' * 80}\n".join(sections).encode())


def random_messages(random, count):
    """Return a random type, and payloads of it."""
    types = {}
    for name in "Leaf", "Branch", "root":
        kinds = random.choices([*VALUES, *list(types) * 5], k=random.randint(1, 4))
        types[name] = [(kind, random.choice(["", "", "[]", "[2]", "[<=3]"])) for kind in kinds]

    def value(kind, shape=""):
        if shape:
            return [value(kind) for _ in range(2 if shape == "[2]" else random.randrange(4))]
        if kind in VALUES:
            return random.choice(VALUES[kind])
        return {f"f{index}": value(*field) for index, field in enumerate(types[kind])}

    def text(fields):
        return "\n".join(f"{kind}{shape} f{index}" for index, (kind, shape) in enumerate(fields))

    schema = schema_of(**{name: text(fields) for name, fields in types.items()})
    return schema, [schema.encode(value("root")) for _ in range(count)]


@pytest.fixture
def compare(monkeypatch):
    """A function that checks both readers, and returns whether the bulk reader accepted."""
    monkeypatch.setattr(cdr_bulk, "BYTES_PER_STEP", 0.01)
    read = cdr_bulk.CdrBulkReader.read
    results = []

    def watched(*arguments):
        results.append(read(*arguments))
        return results[-1]

    def outcome(reader, payloads, payloads_min):
        monkeypatch.setattr(cdr_bulk, "PAYLOADS_MIN", payloads_min)
        rows = ValueRows(np.arange(len(payloads)), np.zeros(len(payloads), bool))
        try:
            found = reader.read(pa.array([b"odd", *payloads])[1:], rows)
        except SchemaError as error:
            return str(error)
        found.validate(full=True)
        return found.type, repr(found.to_pylist()), rows.lossy.tolist()

    def check(schema, payloads, fit=Fit.ESTIMATED):
        reader = reader_of(schema, fit=fit)
        assert outcome(reader, payloads, 10**9) == outcome(reader, payloads, 1)
        return results[-1] is not None

    monkeypatch.setattr(cdr_bulk.CdrBulkReader, "read", watched)
    return check


@pytest.mark.parametrize(
    "seeds",
    [
        range(15),
        *(range(at, at + 15) for at in range(15, 150, 15)),
    ],
    ids=str,
)
def test_random_types_with_valid_and_corrupt_payloads(compare, seeds):
    for random in map(Random, seeds):
        schema, payloads = random_messages(random, 5)
        assert compare(schema, payloads)
        for fit in list(Fit) * 2:
            changed = list(map(bytearray, payloads))
            victim = random.choice(changed)
            at = random.randrange(len(victim))
            victim[at : at + random.choice([0, 1, 1, 999])] = [random.choice([0, 2, 255])]
            compare(schema, list(map(bytes, changed)), fit)


def test_spare_bytes_need_a_verified_definition(compare):
    schema = schema_of("int32 a")
    payload = schema.encode({"a": 1})
    assert compare(schema, [payload + bytes(3)], Fit.EXACT)
    assert not compare(schema, [payload + bytes(4)])
    assert compare(schema, [payload + bytes(4)], Fit.VERIFIED)
    assert not compare(schema, [payload[:-1], payload], Fit.VERIFIED)


def test_big_endian_payloads_are_declined(compare):
    assert not compare(schema_of("int32 a"), [bytes(7) + b"\1"])


@pytest.mark.parametrize("fields", ["# empty", "wstring a", "wstring[] a", "Empty[2] a"])
def test_unusual_types_are_declined(compare, fields):
    schema = schema_of(fields, Empty="# empty")
    assert not compare(schema, [schema.encode({})])
