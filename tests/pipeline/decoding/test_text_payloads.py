"""Payloads without fields, as MQTT devices publish them."""

from datetime import date
from decimal import Decimal
from itertools import permutations

import pyarrow as pa
import pyarrow.dataset as ds
import pytest

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.decoder import RecordDecoder
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.ingestion.typed.task import DecodeTask

TEXTS = ["ON", "Offline", "nan", "021", "+4.5", "2024-03-09", "1e3", "21.50", "[INFO] up", "21 °C"]
WORDS = ("ON", "maybe", "yesterday", "1_0", "٣")


def declared(**fields):
    return kinds.as_declared(kinds.from_arrow(pa.struct(fields.items())))


def decode(payloads, kind, **options):
    table, reasons = RecordDecoder(kind).decode(pa.array(payloads, pa.binary()), **options)
    return [{k: v for k, v in r.items() if v is not None} for r in table.to_pylist()], reasons


@pytest.mark.parametrize("name", ["value", "Value"])
def test_a_declared_string_takes_plain_text(name):
    rows, reasons = decode([*TEXTS, '"ON"', '{"value": "x"}'], declared(**{name: pa.string()}))
    assert (rows, reasons) == ([{name: each} for each in (*TEXTS, "ON", "x")], {})


def test_broken_json_and_binary_data_are_not_text():
    broken = [b'{"value": "x', b"\xff", b"a\0b", b"\0\0\0\0\7x"]
    assert decode(broken, declared(value=pa.string()))[0] == []
    assert decode(broken, kinds.EMPTY)[0] == []
    assert decode(["ON"], declared(id=pa.int64(), value=pa.string())) == ([{"value": "ON"}], {})


def test_the_text_format_does_not_interpret_json():
    texts = [*TEXTS, '"ON"', '{"a": 1}', "null", " x\n"]
    rows, _ = decode([*texts, b"ON\0"], declared(value=pa.string()), text=True)
    assert rows == [*({"value": each} for each in texts), {"value": "ON", "_raw": b"ON\0"}]


@pytest.mark.parametrize(
    ("column", "accepted", "rejected"),
    [
        (
            pa.float64(),
            {"021": 21, "+4.5\r\n": 4.5, ".5": 0.5, "-inf": -float("inf")},
            ["ON", "1,5"],
        ),
        (pa.int32(), {"021": 21, "+4": 4, "7\0": 7}, ["+4.5", "nan", "1_0", "٣", "+1e999999999"]),
        (pa.decimal128(4, 2), {"+4.5": Decimal("4.50")}, ["+4.555"]),
        (pa.bool_(), {"ON": True, "False": False}, ["maybe"]),
        (pa.date32(), {"2024-03-09\n": date(2024, 3, 9)}, ["yesterday"]),
    ],
)
@pytest.mark.parametrize("options", [{}, {"text": True}])
def test_text_is_converted_to_the_declared_type(column, accepted, rejected, options):
    rows, reasons = decode([*accepted, *rejected], declared(value=column), **options)
    words = [] if options else [each for each in rejected if each in WORDS]
    assert rows == [
        *({"value": each} for each in accepted.values()),
        *({"value_text": each} for each in words),
    ]
    assert len(reasons) == len(rejected) - len(words)


@pytest.mark.parametrize("other", ["true", '"n/a"', "Online"])
def test_another_value_leaves_a_column_of_numbers_numeric(other):
    expected = {
        "20": {"value": 20},
        "20.5": {"value": 20.5},
        other: {"value_text": other.strip('"')},
    }
    for payloads in permutations(expected):
        assert decode(payloads, kinds.EMPTY) == ([expected[each] for each in payloads], {})
    stored = kinds.as_inferred(kinds.from_arrow(pa.struct([("value", pa.float64())])))
    assert decode([other], stored) == ([expected[other]], {})


def test_quoted_strings_are_in_the_column_value():
    rows = [{"value": "open"}, {"value": ""}, {"value": "Online"}]
    assert decode(['"open"', '""', "Online"], kinds.EMPTY) == (rows, {})


class Batch(list):
    def records(self):
        yield pa.RecordBatch.from_pylist(self, RECORD)


@pytest.mark.parametrize(("upsert", "tombstones"), [(False, [0, 1]), (True, [0])])
def test_a_cleared_retained_message_is_a_tombstone(tmp_path, upsert, tombstones):
    via = [{"key": "orderwire-via", "value": b"mqtt://plant:1883"}]
    records = [
        {"offset": offset, "key": b"k", "value": value, "headers": headers}
        for offset, (value, headers) in enumerate([(b"", via), (b"", None), (b"1", via)])
    ]
    task = DecodeTask(
        kinds.EMPTY, upsert=upsert, batch=0, folder=tmp_path, dead_letter_folder=tmp_path
    )
    done = task(Batch(records))
    rows = ds.dataset([str(tmp_path / name) for name in done.files]).to_table().to_pylist()
    assert [row["_offset"] for row in rows if row["_tombstone"]] == tombstones
    assert sum(done.dead_letters.values()) == 2 - len(tombstones)
