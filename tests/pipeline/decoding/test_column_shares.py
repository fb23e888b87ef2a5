"""No topic, object or name uses up a table's columns, and large payloads take linear work."""

import json
import sys
from contextlib import contextmanager
from types import SimpleNamespace

import pyarrow as pa
import pytest

from orderwire.pipeline.decoding import column_limit, evolution, kinds, values
from orderwire.pipeline.decoding.notes import NoteKind, Remark
from orderwire.pipeline.decoding.plan import Decoding
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.decoding.rows import RowMaker
from orderwire.pipeline.ingestion.typed.task import DecodeTask


def batch_of(topic, texts):
    record = {"topic": "plant", "partition": 0, "timestamp_ms": 1}
    records = [
        record | {"offset": n, "key": f"{topic} {n}", "value": text} for n, text in enumerate(texts)
    ]
    return pa.RecordBatch.from_pylist(records, RECORD)


@contextmanager
def at_most(calls_max):
    """Fail once the block has called more Python functions."""
    calls = 0

    def count(_frame, event, _argument):
        nonlocal calls
        calls += event == "call"
        if calls > calls_max:
            pytest.fail(f"more than {calls_max} calls")

    sys.setprofile(count)
    try:
        yield
    finally:
        sys.setprofile(None)
    assert calls


class Table:
    """Decodes batches of a shared Kafka topic."""

    def __init__(self, kind=kinds.EMPTY):
        self.kind = kind

    def add(self, topic, *payloads):
        """Return for each payload whether the columns hold all of it. Otherwise `_raw` must."""
        texts = [json.dumps(each).encode() for each in payloads]
        maker = RowMaker(Decoding(self.kind, shared=True))
        (self.rows,) = maker.decode(batch_of(topic, texts))
        self.kind, raw = kinds.settled(maker.decoder.kind), self.rows["_raw"].to_pylist()
        assert all(kept in (None, text) for kept, text in zip(raw, texts, strict=True))
        assert maker.notes[Remark(NoteKind.OVERSIZED, topic)] == sum(map(bool, raw))
        return [each is None for each in raw]

    @property
    def size(self):
        return kinds.field_count(self.kind)


def objects(form, count, size=90):
    return [{form.format(size * n + k): k for k in range(size)} for n in range(count)]


def test_each_topic_leaves_half_of_the_free_columns():
    table = Table()
    assert all(table.add("plc", *objects("tag{}", 10, 100)))
    assert table.add("plc", {"another": 1}, {"tag1": 0.5}) == [False, True]
    table.add("second", *objects("word{}", 7))
    assert table.size == 1_500
    assert table.add("inverter", *objects("register{}", 1, 140), {"tag1": "text"}) == [True] * 2


@pytest.mark.parametrize("wrap", [lambda each: each, lambda each: [each]])
def test_an_object_leaves_columns_for_the_other_readings_of_its_topic(wrap):
    table = Table()
    fits = table.add("gateway", *({"data": {"seen": wrap(o)}} for o in objects("word{}", 12)))
    assert (all(fits[:9]), any(fits[10:])) == (True, False)
    assert table.add("gateway", {"humidity": 40.5, "data": {"battery": 3}}) == [True]


@pytest.mark.parametrize(
    "form", ["a4c138{:06x}", "A4:C1:38:00:00:{:02X}", "2{:03}-01-31T09:00", "17000{:05}"]
)
def test_times_and_addresses_get_few_columns(form):
    table = Table()
    assert table.add("gateway", *objects(form, 4, 50)) == [True, True, False, False]
    assert table.add("gateway", {"humidity": 40.5}) == [True]
    assert table.add("sensor", {form.format(255): 1}) == [True]


@pytest.mark.parametrize(("form", "size", "total"), [("word{}", 400, 800), ("1700{:06}", 90, 90)])
def test_tasks_have_one_share_together(form, size, total):
    tasks = [Table() for _ in range(4)]
    for task, payload in zip(tasks, objects(form, 4, size), strict=True):
        task.add("gateway", payload)
    kind = column_limit.combined(kinds.EMPTY, [(1, task.kind) for task in tasks])
    assert (kinds.field_count(kind), len(kind.owners)) == (total, total)


def test_a_full_table_of_an_earlier_release_takes_new_fields():
    stored = pa.struct((name, pa.int64()) for name in ["k" * 300, *map(str, range(999))])
    table = Table(kinds.as_inferred(kinds.from_arrow(stored)))
    assert table.add("sensor", {"humidity": 40.5, "k" * 300: 1.5}) == [True]


def test_writers_and_transforms_keep_their_columns_beside_a_full_topic():
    table = Table()
    table.add("gateway", *objects("word{}", 12))
    written = kinds.struct_of((name, kinds.Kind("int")) for name in ("bar", "k" * 256))
    kind = evolution.with_writer(table.kind, evolution.SchemaType(written, text=False))
    resumed = Table(evolution.redeclared(evolution.joined(kinds.EMPTY, kind), kinds.EMPTY))
    assert resumed.kind.fields.keys() - table.kind.fields.keys() == {"bar"}
    assert resumed.add("gateway", {"another": 1}) == [False]


def test_a_long_name_gets_no_column():
    table = Table()
    payloads = {"k" * 255: 1}, {"k" * 256: 1, "a": 2}, {"b": [{"k" * 300_000: 1, "c": 3}]}
    assert table.add("device", *payloads) == [True, False, False]
    assert (table.size, table.rows["b"][2].as_py()) == (4, [{"c": 3}])


def test_a_sparse_array_cannot_exhaust_the_memory(monkeypatch):
    monkeypatch.setattr(values, "ARRAY_CELLS_MAX", 10_000)
    monkeypatch.setattr("orderwire.pipeline.decoding.decoder.ARRAY_CELLS_MAX", 10_000)
    table = Table()
    table.add("device", {"a": objects("k{}", 1)})
    assert table.add("device", {"a": [{}] * 200}, *[{"a": [{}]}] * 64) == [False] + [True] * 64


@pytest.mark.parametrize(
    ("element", "calls_max"),
    [
        (lambda n: {str(1_700_000_000 + n): 1.5}, 50),
        (lambda n: {f"k{n % 60}": 1.5}, 200),
        (lambda n: n + 0.25, 5),
    ],
)
def test_an_element_of_an_array_takes_few_steps(element, calls_max):
    payload = [element(n) for n in range(2_000)]
    Table().add("device", payload[:1])  # for the imports
    with at_most(calls_max * len(payload)):
        Table().add("device", payload)


def test_arrays_with_new_keys_are_cheap_once_they_no_longer_fit():
    arrays = [{"a": [{key: 1} for key in each]} for each in objects("word{}", 21, 40)]
    table = Table()
    table.add("gateway", {"a": objects("first{}", 1, 870)}, arrays[0])
    with at_most(200_000):
        assert not any(table.add("gateway", *arrays[1:]))
    assert table.add("gateway", {"humidity": 40.5}) == [True]


def test_a_topic_for_each_address_leaves_columns_for_others():
    stored = pa.struct((f"a4c138{n:06x}", pa.int64()) for n in range(1_800))
    table = Table(kinds.as_inferred(kinds.from_arrow(stored)))
    assert table.add("ble/ffffffffffff", {"ffffffffffff": -60}) == [False]
    assert table.add("sensor", {"humidity": 40.5}) == [True]


def test_a_few_records_with_new_keys_do_not_shred_a_wide_batch():
    table = Table()
    table.add("gateway", *objects("word{}", 10, 100))
    with at_most(150_000):
        fits = table.add("gateway", *[{"word1" if n % 50 else f"k{n}": 1} for n in range(2_000)])
    assert sum(fits) == 1_960


@pytest.mark.parametrize("first", [0, 70])
def test_many_sparse_arrays_are_written_in_parts(monkeypatch, tmp_path, first):
    """The record at `first` gives the array its fields."""
    monkeypatch.setattr("orderwire.pipeline.decoding.decoder.ARRAY_CELLS_MAX", 10_000)
    monkeypatch.setattr("orderwire.pipeline.decoding.rows.BATCH_BYTES", 1)
    payloads = [{"a": [{"k0": n}] * 5} for n in range(80)]
    payloads[first] = {"a": objects("k{}", 1)}
    written = []

    class Task(DecodeTask):
        def as_stored(self, rows):
            written.append(rows["a"].combine_chunks().flatten())
            return rows

    records = batch_of("device", [json.dumps(each) for each in payloads])
    task = Task(kinds.EMPTY, batch=0, folder=tmp_path, dead_letter_folder=tmp_path)
    done = task(SimpleNamespace(records=lambda: [records]))
    assert (sum(done.files.values()), sum(map(len, written))) == (80, 79 * 5 + 1)
    assert max(len(each) * each.type.num_fields for each in written) <= 10_000
