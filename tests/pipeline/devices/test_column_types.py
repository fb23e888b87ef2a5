"""Real devices in one table, frozen types, and columns that other programs add."""

import json
from datetime import UTC, date, datetime
from decimal import Decimal
from threading import Event

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable, QueryBuilder, Schema, write_deltalake
from lake_harness import device_payloads
from pyspark.sql import types
from released import run_inline

from orderwire.cli.ingest.service import IngestService
from orderwire.pipeline import Lake, Recovery
from orderwire.pipeline.decoding import remembered
from orderwire.pipeline.errors import LakeError, OptionError
from orderwire.pipeline.ingestion.typed.landing import Landing

DOUBLE, STRING = types.DoubleType(), types.StringType()


def struct(**fields):
    return types.StructType([types.StructField(*field) for field in fields.items()])


def opened(table):
    return DeltaTable(table.lake.path("t"))


def query(table, columns, where="true"):
    found = (
        QueryBuilder()
        .register("t", opened(table))
        .execute(f"SELECT {columns} FROM t WHERE {where}")
    )
    return tuple(pa.table(found).to_pylist()[0].values())


def add_column(table, field):
    opened(table).alter.add_columns(Schema.from_arrow(pa.schema([field])).fields)


def type_of(table, name):
    return table.lake.schema("t").field(name).type


def rewrites(table):
    return table.lake.recorded("t", "widen") or 0


@pytest.mark.parametrize("schema", [None, struct(celsius=DOUBLE)], ids=["inferred", "declared"])
def test_four_kinds_of_device_share_a_table(table, schema, caplog):
    payloads = [payload for _, payload in device_payloads.messages()]
    assert table.ingest(*payloads[:8], schema=schema) == (8, 0)
    assert table.ingest(*payloads[8:]) == (len(payloads) - 8, 0)
    assert query(table, "max(power), max(temperature), max(energy)") == (26, 14.5, 2)
    assert query(table, "count(*)", "state = 'ON'") == (3,)
    assert query(table, "count(*)", "\"POWER__upper\" = 'ON'") == (4,)
    nested = "max(temperature__object['tC']), max(\"ENERGY__upper\"['Power'])"
    assert query(table, nested) == (45, 243)
    assert query(table, "max(uplink_message['decoded_payload']['level__text'])") == (
        "out of range",
    )
    assert query(table, "max(value)") == (128,)
    assert query(table, "count(*)", "value_text IN ('Online', 'Offline')") == (2,)
    assert "'temperature__object'" in caplog.text
    assert "field POWER is in column POWER__upper, not in power" in caplog.text
    assert rewrites(table) == 0


def test_strays_are_counted_in_the_summary_and_the_metrics(table):
    table.publish('{"power": 9.5}', '{"power": ""}', '{"power": {"W": 1}}', "Online")
    options = "--address", table.servers, "--lake", table.lake.root, "--topic", table.topic
    (printed,) = run_inline("ingest", *options, "--table=t")
    assert (printed["added"]["t"], printed["strays"]) == (4, {"t": 2})
    service = IngestService()
    table.ingest('{"power": true}', on_progress=service.report)
    (family,) = (each for each in service.metrics() if "stray_values" in each.name)
    assert [sample[1:] for sample in family.samples] == [({"table": "t"}, 1)]


@pytest.mark.parametrize("odd", ["ovf", {"tC": 45.5}, True], ids=["text", "object", "boolean"])
def test_a_declaration_corrects_a_type_that_an_odd_first_value_has_decided(table, odd, caplog):
    records = [{"t": each, "in": [{"t": each}]} for each in (odd, odd, odd, 9.5, 26)]
    table.ingest(*map(json.dumps, records))
    assert "declare it with --schema and --bad-fields null" in caplog.text
    schema = struct(t=DOUBLE, **{"in": types.ArrayType(struct(t=DOUBLE))})
    assert table.ingest(json.dumps(records[0]), '{"t": 3}', schema=schema, bad_fields="null") == (
        2,
        0,
    )
    assert table.column("t") == [None, None, None, 9.5, 26, None, 3]
    assert [each[0]["t"] for each in table.column("in")[:5]] == [None, None, None, 9.5, 26]
    assert json.loads(table.column("_raw")[0]) == records[0]


def test_bare_numbers_get_their_column_back_from_a_list_of_devices(table):
    devices = json.dumps(dict(device_payloads.zigbee_join())["zigbee2mqtt/bridge/devices"])
    table.ingest(devices, "41.5")
    assert table.column("value__double") == [None, 41.5]
    assert table.ingest(devices, "7", schema=struct(value=DOUBLE)) == (2, 0)
    assert table.column("value") == [None, 41.5, None, 7]


@pytest.mark.parametrize(
    ("payload", "advice", "fields", "options", "stored"),
    [
        ("021", "add 'value double' to --schema", {"value": DOUBLE}, {}, 21),
        ("23,5", "--decimal-comma", {"value": DOUBLE}, {"decimal_comma": True}, 23.5),
        ("255,0,0", "add 'value_text string'", {"value_text": STRING}, {}, "255,0,0"),
        ("[INFO] up", "add 'value_text string'", {"value_text": STRING}, {}, "[INFO] up"),
        ("21 °C".encode("cp1252"), "--charset cp1252", {}, {"charset": "cp1252"}, "21 °C"),
    ],
)
def test_the_advice_for_a_payload_keeps_the_other_records(
    table, payload, advice, fields, options, stored
):
    assert table.ingest('{"celsius": 70.5}', payload, schema=struct(celsius=DOUBLE)) == (1, 1)
    assert advice in table.reasons()[0]
    assert "--format text" not in table.reasons()[0]
    options |= {"schema": struct(celsius=DOUBLE, **fields), "retry_dead_letters": True}
    assert table.ingest('{"celsius": 95.5}', **options) == (2, 0)
    assert table.column("celsius") == [70.5, None, 95.5]
    assert table.column(next(iter(fields), "value_text"))[1] == stored


def test_a_rewrite_names_its_effect_and_the_remedy(table, caplog):
    table.ingest('{"temp": 20, "n": 1}')
    table.ingest('{"temp": 20.5}')
    assert "A stream that reads the table fails" in caplog.text
    assert "--freeze-types" in caplog.text
    options = "--address", table.servers, "--lake", table.lake.root, "--topic", table.topic
    run_inline("ingest", *options, "--table=t", "--freeze-types")  # without a batch
    large = 2**53 + 1
    table.ingest(json.dumps({"n": 1.5, "new": 1, "id": large, "in": {"list": [1]}}))
    table.ingest(json.dumps({"n": 2, "new": 1.5, "id": 0.5, "in": {"list": [0.5]}}))
    assert [table.column(name)[2:] for name in ("n", "n__double", "new", "id", "in")] == [
        [None, 2],
        [1.5, None],
        [1, 1.5],
        [large, None],
        [{"list": [1]}, {"list": [0.5]}],
    ]
    with pytest.raises(OptionError, match=r"frozen.* column n .*--no-freeze-types"):
        table.ingest(schema=struct(n=DOUBLE))
    assert rewrites(table) == 1
    table.ingest(schema=struct(n=DOUBLE), freeze_types=False)
    assert table.column("n") == [1, None, 1.5, 2]


@pytest.mark.spark
def test_a_stream_reads_a_frozen_table_through_fractions_and_strays(table, delta, tmp_path):
    copy = str(tmp_path / "copy")
    for payloads in (['{"temp": 20}'], ['{"temp": 20.5}', '{"temp": {"tC": 1}}']):
        table.ingest(*payloads, freeze_types=True)
        rows = delta.readStream.format("delta").load(str(table.lake.path("t"))).select("temp")
        writer = rows.writeStream.option("checkpointLocation", str(tmp_path / "checkpoint"))
        writer.trigger(availableNow=True).start(copy, format="parquet").awaitTermination()
    assert pq.read_table(copy)["temp"].sort().to_pylist() == [20, 20.5, None]


def test_a_table_that_forbids_rewrites_continues_with_frozen_types(table):
    table.ingest('{"temp": 20}')
    opened(table).alter.set_table_properties({"delta.appendOnly": "true"})
    with pytest.raises(LakeError, match="--freeze-types"):
        table.ingest('{"temp": 20.5}')
    assert table.ingest(freeze_types=True) == (1, 0)
    assert table.column("temp__double") == [None, 20.5]


def test_a_fraction_leaves_stored_identifiers_exact(table):
    table.ingest('{"id": 9007199254740993}')
    for _ in range(2):
        table.ingest('{"id": 0.5}', '{"id": 1}')
    assert table.column("id") == [2**53 + 1, None, 1, None, 1]
    assert rewrites(table) == 0


ADDED = {
    "price": (pa.decimal128(9, 2), 1.5, Decimal("1.50")),
    "count": (pa.int32(), "7", 7),
    "ratio": (pa.float32(), 1, 1.0),
    "day": (pa.date32(), "2026-03-02", date(2026, 3, 2)),
    "at": (pa.timestamp("us", "UTC"), "2026-03-02T08:00Z", datetime(2026, 3, 2, 8, tzinfo=UTC)),
    "code": (pa.string(), 17, "17"),
    "place": (pa.struct([("floor", pa.int16())]), {"floor": 2}, {"floor": 2}),
    "total": (pa.int64(), 2.0, 2),
}


@pytest.mark.parametrize("moment", ["between runs", "between batches", "decoded", "checked"])
def test_columns_that_another_program_adds_count_as_declared(table, moment, monkeypatch):
    record = json.dumps({name: given for name, (_, given, _) in ADDED.items()})
    stop, steps = Event(), []

    def add_once():
        if "price" not in table.lake.schema("t").names:
            for name, (stored, _, _) in ADDED.items():
                add_column(table, pa.field(name, stored))
            add_column(table, pa.field("other", pa.map_(pa.int32(), pa.string())))

    def before(owner, name):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *a, **k: add_once() or original(*a, **k))

    def follow(progress):
        if not steps and moment != "between runs":
            steps.append(progress)
            if moment == "between batches":
                add_once()
            else:
                before(*{"decoded": (Landing, "preparing"), "checked": (Lake, "prepare")}[moment])
            table.publish(record, '{"total": 2.5}')
        if progress.rows.get("t_dead_letters"):
            stop.set()

    table.ingest('{"n": 1}')
    if moment == "between runs":
        add_once()
        table.publish(record, '{"total": 2.5}')
    assert table.ingest(interval_s=0.05, stop=stop, on_progress=follow) == (1, 1)
    assert table.ingest('{"total": 3.5}', '{"n": 1.5}') == (1, 1)
    assert table.reasons()[0].endswith("does not fit type long")
    for name, (stored, _, value) in ADDED.items():
        assert (type_of(table, name), table.column(name)) == (stored, [None, value, None])


def test_an_added_column_is_not_taken_over_if_the_batch_infers_its_type(table, monkeypatch):
    def add_first(lake, name, schema, **options):
        if "total" in schema.names and "total" not in lake.schema("t").names:
            add_column(table, pa.field("total", pa.int64()))
        return prepare(lake, name, schema, **options)

    table.ingest('{"n": 1}')
    prepare = Lake.prepare
    monkeypatch.setattr(Lake, "prepare", add_first)
    assert table.ingest('{"total": 2, "new": 1}') == (1, 0)
    assert table.ingest('{"total": 2.5}', '{"new": 1.5}') == (1, 1)
    assert (type_of(table, "total"), type_of(table, "new")) == (pa.int64(), pa.float64())


def test_a_column_that_is_added_to_a_table_of_an_earlier_release(table):
    table.ingest('{"n": 1}')
    earlier = {remembered.PROPERTY: '{"version":2}'}
    opened(table).alter.set_table_properties(earlier, raise_if_not_exists=False)
    stop = Event()

    def follow(progress):
        if "total" not in table.lake.schema("t").names:
            add_column(table, pa.field("total", pa.int64()))
            table.publish('{"n": 1.5}', '{"total": 2.5}')
        if sum(progress.rows.values()) == 2:
            stop.set()

    assert table.ingest(interval_s=0.05, stop=stop, on_progress=follow) == (1, 1)
    assert (type_of(table, "n"), type_of(table, "total")) == (pa.float64(), pa.int64())


def test_a_type_that_another_program_has_changed_stays(table):
    table.ingest('{"a": 1, "b": 1}', schema=struct(b=types.LongType()))
    rows = table.lake.read_arrow("t")
    for name in "ab":
        rows = rows.set_column(rows.column_names.index(name), name, rows[name].cast(pa.int32()))
    write_deltalake(table.lake.path("t"), rows, mode="overwrite", schema_mode="overwrite")
    recovery = Recovery(accept_deleted_rows=True)
    assert table.ingest('{"a": 2, "b": 2}', '{"a": 2.5}', recovery=recovery) == (1, 1)
    assert type_of(table, "a") == type_of(table, "b") == pa.int32()


def test_a_rewrite_keeps_comments_properties_and_added_fields(table):
    table.ingest('{"temp": 20, "in": {"temp": 20}}')
    floor = pa.field("floor", pa.int16(), metadata={"comment": "from 0"})
    add_column(table, pa.field("in", pa.struct([floor])))
    opened(table).alter.set_column_metadata("temp", {"comment": "in °C"})
    opened(table).alter.set_table_properties({"owner": "hall"}, raise_if_not_exists=False)
    table.ingest('{"temp": 20.5, "in": {"temp": 20.5, "floor": 2, "new": 1}}')
    assert rewrites(table) == 1
    assert table.lake.schema("t").field("temp").metadata == {b"comment": "in °C".encode()}
    assert type_of(table, "in").field("floor").equals(floor, check_metadata=True)
    assert table.column("in")[1] == {"temp": 20.5, "floor": 2, "new": 1}
    assert opened(table).metadata().configuration["owner"] == "hall"
