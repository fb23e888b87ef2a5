"""Sparkplug B metrics become rows with names and types, without Spark."""

import gzip
import json
import random
import shutil
import zlib
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path

import pyarrow as pa
import pyarrow.dataset as ds
import pytest
from lake_harness.memory_client import MemoryClient
from lake_harness.reference_plant import Row
from lake_harness.tag_rows import records_of, row_maker, rows_by_offset
from msgspec.structs import replace
from registry_harness.sparkplug import (
    BOOLEAN,
    BYTES,
    DATASET,
    DOUBLE,
    FLOAT,
    INT,
    LONG,
    STRING,
    TEMPLATE,
    field,
    metric,
    payload,
)
from registry_harness.sparkplug_sessions import REORDERINGS, delayed, sessions, shuffled

from orderwire.base.names import topic_name
from orderwire.pipeline.decoding.formats.sparkplug.births import arrival
from orderwire.pipeline.decoding.formats.sparkplug.format import Sparkplug
from orderwire.pipeline.decoding.formats.sparkplug.store import FOLDER, history_file
from orderwire.pipeline.decoding.kinds import EMPTY
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.ingestion.typed.task import DecodeTask
from orderwire.pipeline.log.arrow import record_batches
from orderwire.pipeline.log.offsets import TopicPartition
from orderwire.recorder.mqtt.sparkplug import NodeSequences
from orderwire.recorder.report import Report
from orderwire.records.names import kafka_name
from orderwire.records.records import HEADER, RecordHeader, encode_header, with_correction

AT_MS, AT = 1_710_000_000_123, datetime(2024, 3, 9, 16, 0, 0, 123000, UTC)
INT32, TEXT = 3, 12
SAVED = Path(__file__).parents[1] / "ingestion" / "fixtures" / "sparkplug_births_v1.json"


class Batches(list):
    def records(self):
        return iter(self)


class Plant:
    """A log of one node and its device, and a table's folder."""

    def __init__(self, folder):
        self.folder, self.client, self.clock = folder, MemoryClient(), count(1)

    def topic(self, kind):
        device = "/pump 1" if kind.startswith("D") else ""
        name = "STATE/scada" if kind == "STATE" else f"Hall 1/{kind}/edge{device}"
        return kafka_name(topic_name(f"spBv1.0/{name}"))

    def publish(self, kind, *metrics, value=None, time_ms=None, burst=None, headers=(), **more):
        self.client.create(topic := self.topic(kind), 1)
        self.client.append(topic, 0, payload(*metrics, **more) if value is None else value)
        header = burst and encode_header(RecordHeader(1, 1, 1, "", topic, "", 5, number=burst))
        log = self.client.logs[TopicPartition(topic, 0)]
        pairs = ((HEADER, header),) if header else ()
        log[-1] = replace(log[-1], time_ms=time_ms or next(self.clock), pairs=(*pairs, *headers))

    def receive(self, arriving, *, checked=True):
        """Log messages, with the headers of a bridge that checks their order."""
        sequences = NodeSequences(Report(), lambda _: checked)
        for at, each in enumerate(arriving):
            headers = sequences.headers(each.as_mqtt(), at / 1_000)
            self.publish(each.kind, value=each.data, headers=headers.items())

    def check_names(self, sent):
        found = {}
        for kind in {each.kind for each in sent if each.name}:
            rows, reasons = self.decode(kind, "long_value", "name")
            assert reasons == {}
            found.update(rows)
        assert found == {at: each.name for at, each in enumerate(sent) if each.name}

    def decode(self, kind, *columns):
        """Return the chosen columns of a topic's rows, and the reasons by offset."""
        topic = self.topic(kind)
        contexts = Sparkplug.read_contexts(self.client, self.folder, [topic], ())
        task = DecodeTask(
            EMPTY,
            batch=0,
            folder=self.folder,
            dead_letter_folder=self.folder,
            format=Sparkplug,
            contexts=contexts,
        )
        messages = self.client.logs[TopicPartition(topic, 0)]
        done = task(Batches(record_batches(topic, 0, messages, RECORD)))
        rows, dead = (
            ds.dataset([str(self.folder / name) for name in names]).to_table().to_pylist()
            for names in (done.files, done.dead_letters)
        )
        reasons = {each["offset"]: each["reason"] for each in dead}
        assert sorted([*{row["_offset"] for row in rows}, *reasons]) == [m.at for m in messages]
        return [tuple(map(row.__getitem__, columns)) for row in rows], reasons


@pytest.fixture
def plant(tmp_path):
    return Plant(tmp_path)


def session(number):
    return metric("bdSeq", None, 4, number, LONG)


CELLS = field(1, field(1, 2**32 - 1)) + field(1, field(6, "x"))
VALUES = [
    (1, INT, 256 - 12, "long_value", -12),
    (1, INT, 2**32 - 12, "long_value", -12),
    (2, INT, 2**16 - 12, "long_value", -12),
    (2, INT, 2**64 - 12, "long_value", -12),
    (3, INT, 2**32 - 12, "long_value", -12),
    (3, INT, 0, "long_value", 0),
    (4, LONG, 2**63, "long_value", -(2**63)),
    (5, INT, 255, "long_value", 255),
    (7, INT, 2**32 - 12, "long_value", 2**32 - 12),
    (7, LONG, 2**32 - 12, "long_value", 2**32 - 12),
    (8, LONG, 2**64 - 1, "uint64_value", 2**64 - 1),
    (9, FLOAT, 12.1, "double_value", 12.1),
    (10, DOUBLE, 0.1 + 0.2, "double_value", 0.1 + 0.2),
    (11, BOOLEAN, 0, "boolean_value", False),
    (12, STRING, "", "string_value", ""),
    (13, LONG, AT_MS, "timestamp_value", AT),
    (14, STRING, "é", "string_value", "é"),
    (17, BYTES, b"\xff", "bytes_value", b"\xff"),
    (23, BYTES, b"\xff\xff\x02\x00", "json_value", "[-1,2]"),
    (30, BYTES, b"\x00\x00\xc0\x3f", "json_value", "[1.5]"),
    (32, BYTES, b"\x03\0\0\0\x9f", "json_value", "[true,false,false]"),
    (33, BYTES, b"a\0\0", "json_value", '["a",""]'),
    (34, BYTES, AT_MS.to_bytes(8, "little"), "json_value", '["2024-03-09T16:00:00.123000Z"]'),
    (
        16,
        DATASET,
        field(2, "n") + field(2, "s") + field(3, INT32) + field(3, TEXT) + field(4, CELLS),
        "json_value",
        '{"columns":["n","s"],"types":["Int32","String"],"rows":[[-1,"x"]]}',
    ),
    (3, 7, 1, "is_null", True),
]


def test_data_takes_names_and_types_from_the_birth(plant):
    listed = list(enumerate(VALUES))
    plant.publish("DBIRTH", *(metric(f"m{n}", n, t, v, at) for n, (t, at, v, _, _) in listed))
    plant.publish("DDATA", *(metric(None, n, None, v, at) for n, (_, at, v, _, _) in listed))
    columns = sorted({each[3] for each in VALUES})
    for kind in ("DBIRTH", "DDATA"):
        rows, _ = plant.decode(kind, "name", "_raw", *columns)
        assert [(name, raw) for name, raw, *_ in rows] == [(f"m{n}", None) for n, _ in listed]
        for (_, _, *found), (*_, column, value) in zip(rows, VALUES, strict=True):
            filled = {name: v for name, v in zip(columns, found, strict=True) if v is not None}
            assert filled == {"is_null": False} | {column: value}


def test_rows_name_their_origin_times_and_properties(plant):
    def quality(datatype):
        return field(9, field(1, "Quality") + field(2, field(1, datatype) + field(3, 500)))

    plant.publish("DBIRTH", metric("rpm", 1, INT32, 0, more=quality(INT32)), sent_ms=AT_MS)
    old = metric(None, 1, None, 5, more=field(3, 1_000) + field(5, 1) + quality(None))
    plant.publish("DDATA", old, metric("rpm", None, None, 6), sent_ms=AT_MS, seq=2)
    origin = ("group_id", "edge_node_id", "device_id", "message_type", "seq", "birth_timestamp")
    assert plant.decode("DDATA", *origin)[0] == [("Hall 1", "edge", "pump 1", "DDATA", 2, AT)] * 2
    assert plant.decode("DDATA", "timestamp", "is_historical", "properties", "datatype")[0] == [
        (datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC), True, '{"Quality":500}', "Int32"),
        (AT, False, None, "Int32"),
    ]


def test_template_members_are_rows(plant):
    def motor(name, alias, member, more):
        return metric(name, alias, name and 19, field(2, member) + more, TEMPLATE)

    member = metric("rpm", None, INT32, 0)
    plant.publish(
        "NBIRTH",
        motor("Motor", None, member, field(5, 1)),
        motor("m1", 1, member, field(4, "Motor")),
    )
    plant.publish("NDATA", motor(None, 1, metric("rpm", value=2**32 - 1), field(4, "Motor")))
    rows, _ = plant.decode("NBIRTH", "name", "json_value")
    assert [name for name, _ in rows] == ["Motor", "m1", "m1/rpm"]
    assert json.loads(rows[0][1])["members"] == {"rpm": "Int32"}
    assert plant.decode("NDATA", "name", "long_value") == ([("m1/rpm", -1)], {})


@pytest.mark.parametrize("order", ["time", "burst", "payload"])
def test_each_record_uses_the_birth_before_it(plant, order):
    numbers = count(1)

    def publish(kind, each):
        ties = {
            "burst": {"burst": next(numbers)},
            "payload": {"time_ms": 1, "sent_ms": next(numbers)},
        }
        plant.publish(kind, each, **ties.get(order, {}))

    publish("NDATA", metric(None, 1, None, 0))
    for value, name in enumerate("ab", 1):
        publish("NBIRTH", metric(name, 1, INT32, 0))
        publish("NDATA", metric(None, 1, None, value))
    rows, reasons = plant.decode("NDATA", "name", "long_value")
    assert rows == [("a", 1), ("b", 2)]
    assert "alias 1 is unknown: no NBIRTH precedes the record" in reasons[0]


@pytest.mark.parametrize(
    ("kind", "value", "reason"),
    [
        ("NDEATH", payload(session(7)), "no DBIRTH followed the last NDEATH"),
        ("NDEATH", payload(session(6)), None),  # of an earlier connection
        ("DDEATH", payload(seq=3), "no DBIRTH followed the last DDEATH"),
        ("NBIRTH", payload(session(8)), "no DBIRTH followed the last NBIRTH"),
        ("DBIRTH", b"\xff", "the last DBIRTH is unreadable"),
        ("DBIRTH", payload(metric("b", 2, INT32, 0)), "does not define it"),
        ("DBIRTH", payload(metric("a", 1, INT32, 0), metric("b", 1, INT32, 0)), "twice"),
        ("DBIRTH", payload(metric("b", 1, TEXT, "", STRING)), "a later birth may be missing"),
    ],
)
def test_an_obsolete_birth_is_not_used(plant, kind, value, reason):
    plant.publish("NBIRTH", session(7))
    plant.publish("DBIRTH", metric("a", 1, INT32, 0))
    plant.publish("DDATA", metric(None, 1, None, 1))
    plant.publish(kind, value=value)
    plant.publish("DDATA", metric(None, 1, None, 2))
    rows, reasons = plant.decode("DDATA", "name")
    assert rows == [("a",)] * (1 if reason else 2)
    assert not reason or reason in reasons[1]


@pytest.mark.parametrize(("step_ms", "checked"), [(1, True), (1, False), (0, True)])
@pytest.mark.parametrize("case", REORDERINGS)
def test_reordered_data_takes_the_names_of_its_own_birth(plant, case, step_ms, checked):
    lengths, delays = REORDERINGS[case]
    plant.receive(delayed(sent := sessions(*lengths, step_ms=step_ms), delays), checked=checked)
    plant.check_names(sent)


@pytest.mark.parametrize("seed", range(40))
def test_shuffled_sessions_keep_their_names(plant, seed):
    rng = random.Random(seed)
    sent = sessions(*(rng.choice([0, 1, 5, 40, 254, 255, 256, 300]) for _ in range(3)))
    plant.receive(shuffled(sent, rng, 12), checked=seed % 2 == 0)
    plant.check_names(sent)


@pytest.mark.parametrize("checked", [True, False])
@pytest.mark.parametrize("clock", [{"step_ms": 0}, {"set_back_ms": 30_000}])
def test_a_wrong_clock_does_not_reorder_messages(plant, clock, checked):
    plant.receive(sent := sessions(20, 20, **clock), checked=checked)
    plant.check_names(sent)


def test_a_will_may_overtake_data_but_ends_a_session_without_a_birth(plant):
    sent = sessions(10, 2)
    will = sent[0]._replace(kind="NDEATH", data=payload(session(0)))
    plant.receive([*sent[:10], will, *sent[10:12], *sent[14:]])
    rows, reasons = plant.decode("DDATA", "name")
    assert (rows, list(reasons)) == ([("D0",)] * 8, [8, 9])


@pytest.mark.parametrize(
    ("datatype", "packed", "value", "is_kept"),
    [
        (32, b"\x0c\0\0\0\x34\xd0", [0, 0, 1, 1, 0, 1, 0, 0, 1, 1, 0, 1], False),
        (32, b"\x0c\0\0\0\x2c\x0b", [0, 0, 1, 1, 0, 1, 0, 0, 1, 1, 0, 1], True),
        (32, b"\x03\0\0\0\x01", [1, 0, 0], True),
        (32, b"\x08\0\0\0\x01", [0] * 7 + [1], True),
        (33, b"414243\x0068656c6c6f\0", ["ABC", "hello"], True),
        (33, b"2024\x002025\x002026\0", ["2024", "2025", "2026"], True),
        (33, b"a4c138f0e1d2\0", ["a4c138f0e1d2"], True),
        (33, b"ABC\0hello\0", ["ABC", "hello"], False),
    ],
)
def test_an_array_that_may_be_tahus_keeps_its_bytes(plant, datatype, packed, value, is_kept):
    plant.publish("NBIRTH", sent := metric("a", 1, datatype, packed, BYTES))
    [(text, kept)], _ = plant.decode("NBIRTH", "json_value", "bytes_value")
    assert (json.loads(text), kept) == (value, packed if is_kept else None)
    records = records_of([("spBv1.0/hall/NBIRTH/edge", payload(sent))])
    assert rows_by_offset(row_maker(records), [records]) == {0: [Row("a", None, text, bytes=kept)]}


@pytest.mark.parametrize("saved_without_types", [False, True])
def test_a_template_parameter_takes_its_type_from_the_birth(plant, saved_without_types):
    def motor(name, alias, more, **parameters):
        listed = (field(1, key) + field(2, t) + field(3, v) for key, (t, v) in parameters.items())
        return metric(
            name, alias, name and 19, b"".join(field(3, p) for p in listed) + more, TEMPLATE
        )

    plant.publish("NBIRTH", motor("Motor", None, field(5, 1), poles=(5, 2), trim=(5, 0)))
    plant.publish("DBIRTH", motor("m1", 1, field(4, "Motor"), trim=(INT32, 0)))
    plant.publish("DDATA", motor(None, 1, b"", trim=(None, 2**32 - 1), poles=(None, 4)))
    plant.decode("DDATA")
    for file in (plant.folder / FOLDER).iterdir() if saved_without_types else ():
        saved = json.loads(file.read_bytes()) | {"reads_parameters": False}
        saved["metrics"] = {key: [m[:5] for m in own] for key, own in saved["metrics"].items()}
        file.write_text(json.dumps(saved))
    [(name, value)], reasons = plant.decode("DDATA", "name", "json_value")
    assert (name, json.loads(value)["parameters"], reasons) == ("m1", {"trim": -1, "poles": 4}, {})


def test_a_rebirth_at_the_time_of_a_record_is_not_guessed(plant):
    plant.publish("NBIRTH", metric("a", 1, INT32, 0))
    plant.publish("NDATA", metric(None, 1, None, 1), time_ms=5)
    plant.publish("NBIRTH", metric("b", 1, INT32, 0), time_ms=5)
    assert "the same times" in plant.decode("NDATA")[1][0]


def test_births_outlast_retention_unless_one_was_missed(plant):
    plant.publish("NBIRTH", metric("a", 1, INT32, 0))
    plant.decode("NBIRTH")
    plant.client.trim(plant.topic("NBIRTH"), 0, 1)
    plant.publish("NDATA", metric(None, 1, None, 1))
    assert plant.decode("NDATA", "name") == ([("a",)], {})
    plant.publish("NBIRTH", metric("b", 1, INT32, 0))
    plant.client.trim(plant.topic("NBIRTH"), 0, 2)
    assert "the broker has deleted it" in plant.decode("NDATA")[1][0]


def test_saved_births_of_version_1_open(plant):
    plant.publish("NBIRTH", session(0))
    plant.decode("NBIRTH")
    plant.client.delete(plant.topic("NBIRTH"))
    (file,) = (plant.folder / FOLDER).iterdir()
    shutil.copy(SAVED, file)
    plant.publish("NDATA", metric(None, 1, None, 2**32 - 1))
    assert plant.decode("NDATA", "name", "long_value") == ([("a", -1)], {})
    file.write_text("{")
    with pytest.raises(LakeError, match="remove it"):
        plant.decode("NDATA")


def test_names_need_a_birth_only_for_the_type_of_an_integer(plant):
    plant.publish("NDATA", metric("a", None, INT32, 1), metric("b", value=0.5, at=DOUBLE))
    plant.publish("NDATA", metric("a", value=1))
    rows, reasons = plant.decode("NDATA", "name", "datatype")
    assert rows == [("a", "Int32"), ("b", "Double")]
    assert "no data type; no NBIRTH precedes" in reasons[1]


@pytest.mark.parametrize(
    ("datatype", "at", "value"),
    [(1, INT, 300), (5, INT, 256), (99, INT, 1), (13, LONG, 2**62), (24, BYTES, b"abc")],
)
def test_an_invalid_value_is_flagged_and_spares_the_other_metrics(plant, datatype, at, value):
    sent = payload(metric("bad", None, datatype, value, at), metric("good", None, INT32, 1))
    plant.publish("NBIRTH", value=sent)
    (bad, good), _ = plant.decode("NBIRTH", "long_value", "_raw", "error")
    assert (bad[:2], bool(bad[2]), good) == ((None, sent), True, (1, None, None))


@pytest.mark.parametrize("compress", [zlib.compress, gzip.compress])
def test_compressed_payloads(plant, compress):
    def packed(each):
        return field(4, "SPBV1.0_COMPRESSED") + field(5, compress(payload(each)))

    plant.publish("NBIRTH", value=packed(metric("a", 1, INT32, 0)))
    plant.publish("NDATA", value=packed(metric(None, 1, None, 5)))
    assert plant.decode("NDATA", "name", "long_value", "_raw") == ([("a", 5, None)], {})


def test_records_without_metrics_are_rows_too(plant):
    plant.publish("DDEATH", seq=1)
    plant.publish("DDEATH", value=b"")
    assert plant.decode("DDEATH", "name", "_tombstone") == ([(None, False), (None, True)], {})
    plant.publish("STATE", value=b'{"online": true, "timestamp": %d}' % AT_MS)
    columns = ("edge_node_id", "name", "boolean_value", "timestamp")
    assert plant.decode("STATE", *columns) == ([("scada", "online", True, AT)], {})


def test_another_topic_gives_dead_letters(plant):
    expand = Sparkplug.read_contexts(plant.client, plant.folder, ["orders"], ())["orders"]
    assert "the topic is not spBv1.0/" in expand(pa.record_batch({"value": [b"1"]})).reasons[0]


def test_mutated_records_become_rows_or_dead_letters(plant):
    sent = payload(*(metric(f"m{n}", n, t, v, at) for n, (t, at, v, _, _) in enumerate(VALUES)))
    rng = random.Random(1)
    for _ in range(300):
        mutant = bytearray(sent)
        mutant[rng.randrange(len(sent))] = rng.randrange(256)
        plant.publish("NBIRTH", value=bytes(mutant))
    assert all(plant.decode("NBIRTH"))  # it checks that none is lost


def test_text_that_is_not_utf8_is_read_as_latin1(plant):
    unit = field(9, field(1, b"Einheit \xb0") + field(2, field(1, TEXT) + field(8, b"\xb0C")))
    names = b"K\xfchler", "Rücklauf"
    plant.publish("NBIRTH", metric(names[0], 1, INT32, 5, more=unit), metric(names[1], 2, TEXT))
    plant.publish("NDATA", metric(alias=1, value=7), metric(alias=2, value=b"5 \x80", at=STRING))
    rows, dead = plant.decode("NDATA", "name", "long_value", "string_value")
    assert (rows, dead) == ([("Kühler", 7, None), ("Rücklauf", None, "5 €")], {})
    [(properties, raw), _], _ = plant.decode("NBIRTH", "properties", "_raw")
    assert json.loads(properties) == {"Einheit °": "°C"}
    assert b"K\xfchler" in raw


def test_a_latin1_birth_that_was_saved_as_unreadable_is_read_again(plant):
    plant.publish("NBIRTH", metric(b"\xb0C", 1, INT32, 5), time_ms=1, sent_ms=AT_MS)
    plant.publish("NDATA", metric(alias=1, value=7), time_ms=2)
    plant.decode("NDATA")
    file = history_file(plant.folder, topic_name("spBv1.0/Hall 1/NBIRTH/edge"))
    saved = {key: json.loads(file.read_bytes())[key] for key in ("version", "topic_id", "ends")}
    file.write_text(json.dumps(saved | {"events": [[[1_000_000, 0, 0], None, ""]], "metrics": {}}))
    assert plant.decode("NDATA", "name", "long_value") == ([("°C", 7)], {})


def test_data_follows_its_birth_when_the_clock_is_set_back():
    birth, data = (encode_header(RecordHeader(1, 1, 1, "", "t", "", stamp)) for stamp in (900, 110))
    assert arrival(birth, 0, 0) < arrival(with_correction(data, -800), 0, 0)


def test_rows_have_the_time_and_number_of_their_source(plant):
    def at(later_ms):
        return AT + timedelta(milliseconds=later_ms)

    own = [field(3, AT_MS), b"", field(3, 0), field(3, AT_MS * 1_000)]
    metrics = [metric("a", None, INT32, 1, more=each) for each in own]
    times = {"sent_ms": AT_MS + 1, "time_ms": AT_MS + 2}
    columns = "_time", "_publisher", "_publisher_sequence"
    plant.publish("DDATA", value=b"\xff")
    plant.publish("DDATA", *metrics, seq=255, **times)
    assert plant.decode("DDATA", *columns)[0] == [(at(n), "Hall 1/edge", 255) for n in (0, 1, 1, 1)]
    plant.publish("NCMD", metrics[1], seq=0, **times)
    assert plant.decode("NCMD", *columns)[0] == [(at(1), None, None)]
    plant.publish("NDEATH", session(1), **times)
    assert plant.decode("NDEATH", *columns)[0] == [(at(2), None, None)]
    for online in (True, False):
        state = json.dumps({"online": online, "timestamp": AT_MS}).encode()
        plant.publish("STATE", value=state, time_ms=AT_MS + 2)
    assert plant.decode("STATE", "_time")[0] == [(at(0),), (at(2),)]
