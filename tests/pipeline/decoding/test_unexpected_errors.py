"""An error that no decoder expects costs only its own record, unless the machine is at fault."""

import json
from decimal import Decimal

import pyarrow as pa
import pytest

from orderwire.pipeline.decoding import kinds, rows
from orderwire.pipeline.decoding.formats.base import RefusedRecords
from orderwire.pipeline.decoding.formats.by_schema import BySchema
from orderwire.pipeline.decoding.formats.debezium.format import Debezium
from orderwire.pipeline.decoding.formats.text import Text
from orderwire.pipeline.decoding.json_text import to_json
from orderwire.pipeline.decoding.plan import Decoding
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.errors import SchemaLookupError


def batch(payloads, key=b"plant/boiler"):
    record = {"topic": "plant", "partition": 0, "timestamp_ms": 1, "key": key}
    records = [record | {"offset": n, "value": each} for n, each in enumerate(payloads)]
    return pa.RecordBatch.from_pylist(records, RECORD)


def decode(records, payload_format=BySchema, **options):
    """Return the maker, the rows, and the reasons by offset."""
    kind, extra = payload_format.with_defaults(kinds.EMPTY), payload_format.extra_columns
    maker = rows.RowMaker(Decoding(kind, format=payload_format, extra=extra, **options))
    found, reasons = [], {}
    for piece in maker.decode(records):
        if isinstance(piece, RefusedRecords):
            reasons.update(zip(piece.records["offset"].to_pylist(), piece.reasons, strict=True))
        else:
            found += piece.to_pylist()
    return maker, found, reasons


@pytest.fixture
def poison(monkeypatch):
    """Let marked payloads raise in the last step, when they have already changed the types."""
    with_metadata = rows.with_metadata

    def install(error):
        sizes = []

        def failing(decoding, kind, decoded, notes):
            sizes.append(len(decoded.records))
            if any(b"poison" in each for each in decoded.records["value"].to_pylist()):
                raise error
            return with_metadata(decoding, kind, decoded, notes)

        monkeypatch.setattr(rows, "with_metadata", failing)
        return sizes

    return install


@pytest.mark.parametrize("payload_format", [BySchema, Text, Debezium])
def test_the_other_records_are_decoded_as_if_the_bad_ones_were_absent(poison, payload_format):
    bad = {0, 41, 42, 99}
    fields = [{"n": "poison", "own": 1} if n in bad else {"n": n} for n in range(100)]
    payloads = [json.dumps({"op": "c", "after": each, "source": {"a": 1}}) for each in fields]
    payloads[7] = b"\xff"
    records = batch(payloads, b'{"id":1}')
    clean, expected, _ = decode(records.filter([n not in bad for n in range(100)]), payload_format)
    poison(KeyError("surprise"))
    maker, found, reasons = decode(records, payload_format)
    assert (len(found), found, reasons.keys()) == (95, expected, {7, *bad})
    assert kinds.settled(maker.kinds[-1]) == kinds.settled(clean.kinds[-1])
    assert maker.notes.keys() == clean.notes.keys()


@pytest.mark.parametrize(("shared", "topic"), [(True, "plant/boiler"), (False, "plant")])
def test_the_reason_names_the_topic_and_the_error(poison, shared, topic):
    poison(ValueError("\ud800" + "x" * 10_000))
    _, _, reasons = decode(batch(["poison"], b"plant/boiler own-key"), shared=shared)
    assert reasons[0].startswith("unexpected ValueError at test_unexpected_errors.py:")
    assert f"for topic '{topic}'" in reasons[0]
    assert len(reasons[0].encode()) < 400


def test_one_bad_record_about_doubles_the_work(poison):
    sizes = poison(TypeError())
    _, found, _ = decode(batch(["1"] * 999 + ["poison"]))
    assert (len(found), len(sizes) < 40, sum(sizes) < 2_200) == (999, True, True)


@pytest.mark.parametrize(
    "error",
    [
        MemoryError(),
        pa.ArrowMemoryError(),
        OSError(28, "No space left on device"),
        ModuleNotFoundError("fastavro"),
        SchemaLookupError("the registry does not respond"),
        RuntimeError("can't start new thread"),
    ],
)
def test_a_failure_of_the_environment_fails_the_task(poison, error):
    poison(error)
    with pytest.raises(type(error)):
        decode(batch(["1", "poison"]))


def test_a_json_record_needs_no_search(poison, monkeypatch):
    sizes = poison(None)
    monkeypatch.setattr("orderwire.pipeline.decoding.inference.bare_payloads.to_json", float)
    _, found, reasons = decode(batch(["21.5", "[1]"] * 50), shared=True)
    assert (len(found), len(reasons), sizes) == (50, 50, [50])
    assert "TypeError" in reasons[1]
    assert "'plant/boiler'" in reasons[1]


def test_numbers_that_json_lacks_are_kept():
    _, found, reasons = decode(batch(["21.5", "[20.1, NaN]", '{"a": ["x", {"b": -Infinity}]}']))
    assert reasons == {}
    assert (found[1]["value_text"], found[2]["a__json"]) == ("[20.1,NaN]", '["x",{"b":-Infinity}]')
    assert to_json({"a": (Decimal("Infinity"), "NaN")}) == b'{"a":[Infinity,"NaN"]}'
