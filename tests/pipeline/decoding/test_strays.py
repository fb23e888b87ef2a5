"""No value changes what a column means, however the records fall into batches and tasks."""

import json
import math
import random
from collections import Counter
from contextlib import closing
from dataclasses import dataclass

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from lake_harness.inline_spark import inline_spark
from registry_harness.tables import declared

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.decoder import RecordDecoder
from orderwire.pipeline.decoding.encodings.sources import SchemaSources
from orderwire.pipeline.decoding.inference.ownership import column_types
from orderwire.pipeline.decoding.notes import NoteKind, Remark, of_kind
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.ingestion.typed.landing import Landing
from orderwire.pipeline.ingestion.typed.task import DecodeTask
from orderwire.pipeline.spark.steps import run_alone
from orderwire.pipeline.storage.lake import Lake

LARGE = 2**53 + 1


def without_nulls(value):
    if isinstance(value, dict):
        return {name: without_nulls(each) for name, each in value.items() if each is not None}
    if isinstance(value, list):
        return [*map(without_nulls, value)]
    return "not a number" if isinstance(value, float) and math.isnan(value) else value


def encoded(records):
    return [each if isinstance(each, bytes) else json.dumps(each).encode() for each in records]


def decode(*records, kind=kinds.EMPTY):
    table, reasons = RecordDecoder(kind).decode(pa.array(encoded(records), pa.binary()))
    assert reasons == {}
    return without_nulls(table.to_pylist())


@pytest.mark.parametrize(
    ("own", "stray", "suffix", "stored"),
    [
        (9.5, "", "text", ""),
        (9.5, "26", "text", "26"),
        (9.5, {"tC": 45.5}, "object", {"tC": 45.5}),
        (9.5, True, "boolean", True),
        (9.5, [1, 2], "json", "[1,2]"),
        (9.5, {}, "json", "{}"),
        (9.5, LARGE, "long", LARGE),
        (LARGE, 0.5, "double", 0.5),
        (1, 2**64 - 1, "json", str(2**64 - 1)),
        ("ON", 1, "double", 1.0),
        (True, "ON", "text", "ON"),
        ({"x": 1}, "red", "text", "red"),
        ([1], ["a"], "json", '["a"]'),
        ([1], [LARGE, 0.5], "json", f"[{LARGE},0.5]"),
    ],
)
def test_a_value_of_another_type_goes_beside_its_column(own, stray, suffix, stored):
    rows = [{"a": own}, {f"a__{suffix}": stored}, {"a": own}]
    records = [{"a": each} for each in (own, stray, own)]
    assert decode(*records) == rows
    assert decode(*({"in": each} for each in records)) == [{"in": each} for each in rows]
    assert decode({"all": records}) == [{"all": rows}]


@pytest.mark.parametrize("first", ["", " ", "unavailable", "Unknown", "N/A", "---", "nan"])
def test_a_placeholder_decides_nothing(first):
    assert decode({"a": first}, {"a": 9.5}) == [{"a__text": first}, {"a": 9.5}]
    rows = decode({"a": first}, {"a": "ON"}, {"a": first})
    assert rows == [{"a__text": first}, {"a": "ON"}, {"a": first}]


def test_an_empty_array_or_object_decides_nothing():
    assert decode({"a": []}, {"a": {}}, {"a": 1})[2] == {"a": 1}


def test_spellings_stay_apart_under_names_that_their_order_does_not_change():
    later = [{"POWER": "ON"}, {"Power": 2}, {"POWER": "OFF"}]
    columns = [{"POWER__upper": "ON"}, {"Power__title": 2}, {"POWER__upper": "OFF"}]
    for step in (1, -1):
        assert decode({"POWER": None}, {"power": 1}, *later[::step])[2:] == columns[::step]


def test_a_declared_number_leaves_a_word_under_another_spelling_its_own_column():
    rows = decode({"POWER": "ON"}, {"POWER": 2}, {"power": 1}, kind=declared(power=pa.float64()))
    assert rows == [{"POWER__upper": "ON"}, {"power": 2}, {"power": 1}]


def test_a_field_cannot_pass_for_a_stray_column():
    rows = decode({"a": 1}, {"a": "x"}, {"a__text": 2}, {"a\0text": "y"})
    assert rows[1:] == [{"a__text": "x"}, {"a__text_2": 2}, {"_raw": b'{"a\\u0000text": "y"}'}]


def test_the_columns_of_a_field_are_found_in_any_case():
    records = [{"power": 1, "powers": 2}, {"power": ""}, {"POWER": "ON"}]
    schema = RecordDecoder(kinds.EMPTY).decode(pa.array(encoded(records)))[0].schema
    found = {each.name: kinds.is_stray(each) for each in kinds.columns_of(schema, "Power")}
    assert found == {"power": False, "power__text": True, "POWER__upper": False}


@pytest.mark.parametrize(
    "kind", [kinds.EMPTY, declared(celsius=pa.float64()), declared(value=pa.float64())]
)
def test_words_numbers_and_objects_share_a_table(kind):
    assert decode(b"Online", True, b"unavailable", 21.5, {"celsius": 70.5}, "ON", kind=kind) == [
        *({"value_text": each} for each in ("Online", "true", "unavailable")),
        {"value": 21.5},
        {"celsius": 70.5},
        {"value_text": "ON"},
    ]


@pytest.mark.parametrize(
    "odd", [b"Online", b"7", {"t": "n/a"}, {"t": {"tC": 1}}, {"on": 1}, {"new": {}}]
)
def test_strays_and_words_leave_the_other_records_to_the_bulk_parser(odd, monkeypatch):
    regular = {"t": 20.5, "on": True, "note": ""}
    values = pa.array(encoded(odd if n % 50 == 49 else regular for n in range(5_000)))
    singly, row = Counter(), RecordDecoder._row
    monkeypatch.setattr(RecordDecoder, "_row", lambda *given: singly.update("n") or row(*given))
    table, _ = (decoder := RecordDecoder(kinds.EMPTY)).decode(values)
    assert table["t"].is_valid().to_pylist() == [n % 50 != 49 for n in range(5_000)]
    assert decoder.notes[Remark(NoteKind.STRAY, "note__text")] == 4_900
    assert singly["n"] < 700
    singly.clear()
    RecordDecoder(kinds.settled(decoder.kind)).decode(values)
    assert singly["n"] == 100


@dataclass(eq=False)
class Part:
    rows: list
    chunk: int

    def records(self):
        for at in range(0, len(self.rows), self.chunk):
            yield pa.RecordBatch.from_pylist(self.rows[at : at + self.chunk], RECORD)


def landed(folder, batches):
    """Decode batches of parts as separate runs would. Return the columns, rows and strays."""
    folder.mkdir()
    kind, rows, strays = kinds.EMPTY, {}, 0
    with closing(SchemaSources({})) as sources:
        for parts in batches:
            landing = Landing(inline_spark(), Lake(folder), "t", sources)
            task = DecodeTask(kind, batch=0, folder=folder, dead_letter_folder=folder)
            steps = landing.infer(task, parts)
            kind, reports = run_alone(landing.spark, steps)
            columns = pa.schema(kinds.arrow_fields(kind))
            kind = kinds.as_inferred(kinds.from_arrow(pa.struct(columns)))
            for report in reports:
                assert report.dead_letters == {}
                strays += sum(of_kind(report.notes, NoteKind.STRAY).values())
                for row in (
                    row for n in report.files for row in pq.read_table(folder / n).to_pylist()
                ):
                    fields = {name: each for name, each in row.items() if name[0] != "_"}
                    rows[row["_timestamp_ms"]] = without_nulls(fields)
    return column_types(columns), rows, strays


def random_records(rng, count, *more):
    scalars = ["", "", "n/a", None, 1, 2, 2.0, 0.5, "ON", "nan", True, *more]

    def value(depth):
        if depth < 2 and rng.random() < 0.25:
            return {rng.choice("xy"): value(depth + 1), "id": 1}
        if rng.random() < 0.15:
            return rng.choice([[1], [0.5], ["a"], [1, "a"], [{"x": value(2), "id": 1}]])
        return rng.choice(scalars)

    usual = {"a": rng.choice(scalars), "b": {"x": rng.choice(scalars), "id": 1}}
    for _ in range(count):
        if count > 100 and rng.random() < 0.93:
            yield usual
        elif rng.random() < 0.15:
            yield rng.choice([b"Online", b"true", b"1", b"1.5", b'""'])
        else:
            yield {rng.choice(["a", "a", "A", "b"]): value(0)}


def cut(rng, rows, pieces):
    ends = sorted(rng.sample(range(1, len(rows)), min(pieces, len(rows)) - 1))
    return [rows[start:end] for start, end in zip([0, *ends], [*ends, len(rows)], strict=True)]


def as_tasks(rng, rows):
    """Divide by topic and then by offset, as an ingest does, in any order."""
    topics = [[row for row in rows if row["topic"] == topic] for topic in "pqr"]
    ranges = [part for each in topics if each for part in cut(rng, each, rng.randint(1, 2))]
    rng.shuffle(ranges)
    if rng.random() < 0.3:
        ranges = [[row for each in ranges for row in each]]
    return [Part(each, rng.choice([5 + len(each) // 3, 1_000])) for each in ranges]


@pytest.mark.parametrize("seed", range(200))
def test_batches_and_tasks_do_not_change_the_result(seed, tmp_path):
    rng = random.Random(seed)
    large = [LARGE] * 3 if seed % 4 == 3 else []  # between batches, a rewrite finds these
    payloads = encoded(random_records(rng, 400 if seed % 5 == 0 else 14, *large))
    rows = [
        {
            "topic": rng.choice("ppqr"),
            "partition": 0,
            "offset": at,
            "timestamp_ms": at,
            "value": each,
        }
        for at, each in enumerate(payloads)
    ]
    expected = landed(tmp_path / "whole", [[Part(rows, len(rows))]])
    assert len(expected[1]) == len(rows)
    for at, batches in enumerate((1, 1) if large else (1, 3, 14)):
        divided = [as_tasks(rng, each) for each in cut(rng, rows, batches)]
        assert landed(tmp_path / str(at), divided) == expected


def test_offsets_decide_in_a_partition_whose_timestamps_go_backwards(tmp_path):
    rows = [
        {"topic": "p", "partition": 0, "offset": at, "timestamp_ms": 9 - at, "value": each}
        for at, each in enumerate(encoded([{"a": 1.5}, {"a": "x"}, {"a": "y"}]))
    ]
    columns, *_ = landed(tmp_path / "t", [[Part(rows[:1], 9), Part(rows[1:], 9)]])
    assert columns == {"a": "double", "a__text": "string"}
