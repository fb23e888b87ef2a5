"""`lake erase` finds a value in any type, and `--verify` certifies none that is still there."""

import gzip
import json
import struct
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner
from deltalake import write_deltalake
from pyspark.sql.types import VariantVal

from orderwire.cli.main import main
from orderwire.pipeline import LakeError
from orderwire.pipeline.erasure.device import Device
from orderwire.pipeline.erasure.search import files_with

IMEI = 356938035643809
JSON_TEXT = {"orderwire.encoding": "json"}


def variant(value):
    encoded = VariantVal.parseJson(json.dumps(value))
    return {"value": encoded.value, "metadata": encoded.metadata}


def column(values, kind=None, metadata=None, name="Id"):
    """Return a table whose first row has the value to erase."""
    array = pa.array(values, kind)
    return pa.table([array], pa.schema([pa.field(name, array.type, metadata=metadata)]))


COLUMNS = {
    "long": (f"id={IMEI}.0", column([IMEI, IMEI + 1])),
    "double": (f"id={IMEI}", column([float(IMEI), IMEI + 1.0, float("nan")])),
    "float": ("id=0.1", column([0.1, 0.2], pa.float32())),
    "decimal": (f"id={IMEI}", column([Decimal(IMEI), Decimal(7)], pa.decimal128(20, 0))),
    "scaled": ("id=47.5", column([Decimal("47.500"), Decimal("47.501")], pa.decimal128(9, 3))),
    "boolean": ("id=True", column([True, False])),
    "binary": ("id=A17", column([b"A17", b"\xff"])),
    "base64": ("id=AAECAwQF", column([bytes(range(6)), b"A17"])),
    "date": ("id=1980-05-17", column([date(1980, 5, 17), date(1980, 5, 18)])),
    "time": ("id=2024-01-01T10:00:00", column([datetime(2024, 1, 1, 10, tzinfo=UTC), None])),
    "text": ("id=007", column(["007", "7"])),
    "json string": ("id=Süd", column(['"S\\u00FCd"', "4711", '"süd"'], None, JSON_TEXT)),
    "json number": ("id=4711", column(["4.711e3", '"A17"', "47110"], None, JSON_TEXT)),
    "json field": ("id.a=A17", column(['[{"A":"A17"}]', '{"b":"A17"}'], None, JSON_TEXT)),
    "variant": (f"id.a={IMEI}", column([variant({"a": IMEI}), variant({"b": IMEI}), None])),
    "struct": ("ID.serial=A17", column([{"Serial": "A17"}, {"Serial": "A170"}, None])),
    "array": ("id.n=4711", column([[{"n": 1.0}, {"n": 4711.0}], None, [], [{"n": 2.0}]])),
    "map": ("id.a.b=17", column([{"A.b": 17}, {"a": 17}, None], pa.map_(pa.string(), pa.int8()))),
    "union": ("id=17", column([{"a": 17}, {"b": "x"}], None, {"orderwire.union": "true"})),
    "renamed": ("id=A17", column(["A17", "B"], None, {"orderwire.path": "$.ID"}, "ID__text")),
    "_raw": ("a.id=17", column([b'{"a":{"ID":17}}', b'{"b":{"id":17}}', None], name="_raw")),
}


@pytest.mark.parametrize(("match", "rows"), COLUMNS.values(), ids=COLUMNS)
def test_a_value_is_matched_and_verified_in_the_type_of_its_column(match, rows, tmp_path):
    name, _, value = match.partition("=")
    device = Device([], [], [(name, value)])
    rows = pa.concat_tables([rows, rows]).combine_chunks().slice(len(rows))
    found = device.rows(rows.select(device.columns(rows.schema).names), {})
    assert found.tolist() == [True] + [False] * (len(rows) - 1)
    pq.write_table(rows.slice(0, 1), tmp_path / "rows.parquet")
    assert files_with(tmp_path, [value]) == ["rows.parquet"]
    assert files_with(tmp_path, ["990017", "other"]) == []


@pytest.mark.parametrize("value", ["007", "7e0", "7.5", "1" + "0" * 40, "NaN", "true", "x"])
@pytest.mark.parametrize("kind", [pa.int8(), pa.float32(), pa.decimal128(3, 0), pa.date32()])
def test_a_value_that_a_type_cannot_hold_selects_nothing(value, kind):
    assert not Device([], [], [("id", value)]).rows(column([7, None], kind), {}).any()


@pytest.mark.parametrize(
    ("value", "payload", "other"),
    [
        ("4711", b'{"a":{"ID" : 4711.0}}', b'{"id":47110,"x":4711}'),
        ("4711", b'{"id":[1,4.711E3]', b'{"id":[1],"x":[4711]}'),
        ("a/17", b'{"Id":"a\\/17"', b'{"id":"A/17"}'),
        ("Süd", "{'id': 'Süd'}".encode("cp1252"), b'{"valid":"S\\u00fcd"}'),
    ],
)
def test_an_undecoded_record_is_matched_in_any_spelling(value, payload, other):
    rows = pa.table({"topic": ["t"] * 3, "key": [b"k"] * 3, "value": [payload, other, None]})
    assert Device([], [], [("id", value)]).rows(rows, {}).tolist() == [True, False, False]


def arrow_stream(content):
    output, rows = pa.BufferOutputStream(), pa.table({"value": [content]})
    options = pa.ipc.IpcWriteOptions(compression="zstd")
    with pa.ipc.new_stream(output, rows.schema, options=options) as writer:
        writer.write(rows)
    return output.getvalue().to_pybytes()


@pytest.mark.parametrize(
    ("text", "content"),
    [
        (str(IMEI), b'{"imei":3.56938035643809E14}'),
        (str(IMEI), b"\0" + struct.pack("<d", IMEI)),
        (str(IMEI), b"\x08" + struct.pack("<q", IMEI)),
        ("meter-17", b"\x0a\x08meter-172\x01"),
        ("meter-17", b'{"log":"seen:\\nmeter-17"}'),
        ("meter-17", b"hall%20meter-17"),
        ("meter-17", "meter-17".encode("utf-16")),
        ("meter-17", gzip.compress(b"meter-17 " * 9, mtime=0)),
        ("Süd", json.dumps({"stats": json.dumps({"owner": "Süd"})}).encode()),
    ],
    ids=range(9),
)
def test_verification_decodes_files_and_payloads(text, content, tmp_path):
    lake, elsewhere = tmp_path / "lake", tmp_path / "elsewhere"
    for folder in lake, elsewhere:
        folder.mkdir()
    (lake / "linked").symlink_to(elsewhere)
    (elsewhere / "file").write_bytes(content)
    (lake / "staged.arrow").write_bytes(arrow_stream(content))
    pq.write_table(pa.table({"value": [content]}), lake / "rows.tmp")
    assert files_with(lake, [text]) == ["rows.tmp", "staged.arrow", "linked/file"]
    assert files_with(lake, ["meter-18", str(IMEI + 1)]) == []


@pytest.mark.parametrize(
    "content", [b"PAR1 cut", b"PK\x03\x04", gzip.compress(b"x" * 99, mtime=0)[:-9], b"OWAC cut"]
)
def test_verification_fails_at_a_file_that_it_cannot_read(content, tmp_path):
    (tmp_path / "file").write_bytes(content)
    with pytest.raises(LakeError, match=r"cannot search .*file .* not verified"):
        files_with(tmp_path, ["meter-17"])


def erase(root, *options):
    return CliRunner().invoke(main, ["lake", "erase", f"--lake={root}", *options])


def test_mixed_types_and_spellings_are_erased_from_every_table(devices):
    devices.send({"1": {"n": 1, "imei": IMEI}, "2": {"n": 2, "imei": IMEI + 1}})
    devices.send({"3": '{"n": 3, "imei": NaN}', "4": {"n": 4, "serial": 4711}})
    devices.send({"5": {"n": 5, "serial": "A17"}, "6": {"n": 6, "serial": "B", "SERIAL": "A17"}})
    devices.ingest()
    other = pa.table({"n": [1, 2, 3], "Serial": ["A17", "B", "C"], "IMEI": [7, IMEI, 7]})
    write_deltalake(devices.lake.root / "other", other, partition_by=["IMEI"])
    matches = f"--match=imei={IMEI}", "--match=serial=A17"
    done = erase(devices.lake.root, *matches, f"--verify={IMEI}", "--verify=A17")
    assert done.exit_code == 0, done.output
    assert (devices.column("n"), devices.column("n", "other")) == ([2, 3, 4], [3])


@pytest.mark.parametrize("checkpoints", ["classic", "v2"])
def test_a_deletion_vector_is_refused_with_advice_that_works(tmp_path, delta_sql, checkpoints):
    table = f"delta.`{tmp_path / 't'}`"
    properties = f"'delta.enableDeletionVectors' = true, 'delta.checkpointPolicy' = '{checkpoints}'"
    rows = "values ('meter-x', 1L), ('meter-y', 2L), ('meter-z', 3L) as r(id, _timestamp_ms)"
    delta_sql(
        f"create table {table} using delta tblproperties ({properties}, "
        f"'delta.checkpointInterval' = 1) as select /*+ coalesce(1) */ * from {rows}"
    )
    delta_sql(f"delete from {table} where id = 'meter-x'")
    for option in "--before=2024-01-01", "--match=id=meter-y":
        refused = erase(tmp_path, option)
        assert (refused.exit_code, "deletionVectors" in refused.stderr) == (1, True)
    delta_sql(refused.stderr[refused.stderr.index("REORG") :])
    done = erase(tmp_path, "--match=id=meter-y", "--verify=meter-x", "--verify=meter-y")
    assert done.exit_code == 0, done.output
    assert [row["id"] for row in delta_sql(f"select id from {table}")] == ["meter-z"]
