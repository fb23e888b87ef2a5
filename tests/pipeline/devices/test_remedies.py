"""Following the advice of a dead letter, a warning or an error gives the intended rows."""

import json
from datetime import UTC, datetime
from decimal import Decimal

import pytest
from pyspark.sql import types
from registry_harness.producers import avro_bytes, record

from orderwire.pipeline.errors import OptionError

DOUBLE = types.DoubleType()


def struct(**fields):
    return types.StructType([types.StructField(*field) for field in fields.items()])


CSV = {"schema": struct(a=DOUBLE, b=DOUBLE), "payload_format": "csv"}
AT = datetime(2026, 3, 2, 8, tzinfo=UTC)


@pytest.mark.parametrize(
    ("payload", "options", "advice", "remedy", "stored"),
    [
        (
            '{"a": "C+o="}',
            {"schema": struct(a=types.DecimalType(5, 2))},
            "--base64-decimals",
            {"base64_decimals": True},
            Decimal("30.50"),
        ),
        (
            json.dumps({"a": int(AT.timestamp())}),
            {"schema": struct(a=types.TimestampType())},
            "--epoch-unit",
            {"epoch_unit": "s"},
            AT,
        ),
        (
            '{"a": "2,5"}',
            {"schema": struct(a=DOUBLE)},
            "--decimal-comma",
            {"decimal_comma": True},
            2.5,
        ),
        ("1.5;2", CSV, "--csv-delimiter", {"csv_delimiter": ";"}, 1.5),
        (b'{"a": "\x81"}', {"charset": "cp1252"}, "correct --charset", {"charset": "cp850"}, "ü"),
    ],
    ids=["base64", "epoch", "comma", "delimiter", "charset"],
)
def test_a_dead_letter_names_the_option_that_decodes_it(
    table, payload, options, advice, remedy, stored
):
    assert table.ingest(payload, **options) == (0, 1)
    assert advice in table.reasons()[0]
    assert table.ingest(**options | remedy, retry_dead_letters=True) == (1, 0)
    assert (table.column("a"), table.reasons()) == ([stored], [])


def test_avro_is_decoded_with_the_options_that_its_dead_letters_name(table, tmp_path):
    (file := tmp_path / "a.avsc").write_text(json.dumps(schema := record(a="long")))
    bare = avro_bytes(schema, {"a": 7})
    assert table.ingest(b"\0\0\0\0\1" + bare) == (0, 1)
    assert "--schema-file" in table.reasons()[0]
    assert table.ingest(bare, schema_file=file, retry_dead_letters=True) == (1, 1)
    assert "--unframed" in table.reasons()[0]
    table.ingest(schema_file=file, unframed=True, retry_dead_letters=True)
    assert (table.column("a"), table.reasons()) == ([7, 7], [])


def test_a_field_of_an_oversized_record_gets_a_column_by_declaring_it(table, caplog):
    document = json.dumps({"info": {f"k{n}": n for n in range(950)}})
    table.ingest(document)
    assert "Declare the fields that you need with --schema" in caplog.text
    table.ingest(document, schema=struct(info=struct(k7=DOUBLE)))
    assert table.column("info") == [None, {"k7": 7}]


def test_variant_holds_the_values_that_a_declared_type_would_change(table):
    table.ingest('{"a": 9007199254740993}')
    with pytest.raises(OptionError, match="declare a wider type, or variant"):
        table.ingest(schema=struct(a=DOUBLE))
    table.ingest('{"a": "x"}', schema=struct(a=types.VariantType()))
    assert table.column("a") == ["9007199254740993", '"x"']
