"""The source and the ingest read the same records of many topics, and give the same values."""

import json
from collections import Counter
from random import Random

import pyarrow as pa
import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from lake_harness import reference_plant
from lake_harness.frames import Frame, produce, struct
from lake_harness.inline_spark import inline_spark
from polling import DEADLINE_S

from orderwire.pipeline import Lake, TopicSource, ingest_table
from orderwire.pipeline.decoding.formats.tags.format import Tags
from orderwire.server.broker import BrokerProcess

FIELDS = struct(
    n=pa.float64(),
    id=pa.int64(),
    on=pa.bool_(),
    s=pa.struct([("x", pa.float64())]),
    l=pa.list_(pa.float64()),
)
ODD_VALUES = None, "n/a", "", "7", "off", 95.5, 2**60 + 1, True, [], [1, "x"], {"x": "y"}, {"z": 1}
EMPTY_VALUES = {}, [None], [{}], {"x": []}, {"x": ""}, [{"x": ""}]
MORE_VALUES = 3, "nan", 2**64 - 1, [1.5], [{"x": 1}]
ODD_PAYLOADS = b"{", b"Online", b"7", b"\xff", b'{"n": 1,}', b'{"n": NaN}', b"[20.1, NaN]"


def payload(random):
    if random.random() < 0.05:
        return random.choice(ODD_PAYLOADS)
    n = random.randrange(100)
    fields = {"n": n, "id": 2**60 + n, "on": n > 50, "s": {"x": n}, "l": [n, n]}
    if random.random() < 0.3:
        fields[random.choice([*fields, "more"])] = random.choice(ODD_VALUES)
    if fields.get("more") == []:  # a table has no column for it until a later record gives a type
        del fields["more"]
    return json.dumps(fields).encode()


def ingested(servers, folder, topics, **options):
    lake, source = Lake(folder / "lake"), TopicSource(bootstrap=servers)
    done = ingest_table(inline_spark(), source, lake, topics=topics, table="t", **options)
    letters = lake.read_arrow("t_dead_letters").to_pylist() if done.dead_letters else []
    return lake.read_arrow("t"), {(it["topic"], it["offset"]): it["reason"] for it in letters}


def comparable(value):
    """Let 21 equal 21.0 and NaN equal NaN, and ignore the order of fields and those with nulls."""
    if isinstance(value, dict):
        return frozenset((k, comparable(v)) for k, v in value.items() if v is not None)
    if isinstance(value, list):
        return tuple(map(comparable, value))
    return value if value == value else "NaN"


def assert_same(rows, stored, letters, names):
    ids = list(zip(rows["_topic"].to_pylist(), rows["_offset"].to_pylist(), strict=True))
    errors = dict(zip(ids, rows["_error"].to_pylist(), strict=True))
    assert {each: errors[each] for each in letters} == letters
    rows = rows.filter([each not in letters for each in ids])
    # A record that overrules a type within its batch can leave an empty column in the table.
    names = [n for n in names if n in rows.column_names or stored[n].null_count < len(stored)]
    ours, theirs = (Counter(map(comparable, it.select(names).to_pylist())) for it in (rows, stored))
    assert ours == theirs


@pytest.mark.parametrize("seed", range(8))
def test_random_json_in_own_and_shared_topics(servers, site, publish, load, tmp_path, seed):
    random = Random(seed)
    for name in ("a", "b b", "line/c", "line/d", "line/secret", "secret"):
        within = f"{site}/line" if name.startswith("line") else None
        publish(f"{site}/{name}", *(payload(random) for _ in range(100)), within=within)
    topics, exclude = f"{site}/#", f"{site}/**/secret"

    stored, letters = ingested(servers, tmp_path / "inferred", topics, exclude=exclude)
    assert len(stored) + len(letters) == 400
    rows = load(topics, exclude=exclude).trigger()
    assert_same(rows, stored, letters, stored.column_names)
    assert len(rows) - rows["_error"].null_count == len(letters)

    names = [name for name in stored.column_names if name.startswith("_")] + FIELDS.names
    for bad_fields in ("null", "reject"):
        options = {"schema": FIELDS, "declared_only": True, "bad_fields": bad_fields}
        table = ingested(servers, tmp_path / bad_fields, topics, exclude=exclude, **options)
        frame = load(topics, FIELDS, exclude=exclude, declaredOnly=True, badFields=bad_fields)
        assert_same(frame.read(), *table, names)


@pytest.mark.parametrize("seed", range(8))
def test_a_row_does_not_depend_on_the_other_records_of_its_task(servers, topic, load, seed):
    """The columns come from a small sample, so the later records have other fields and types."""

    def records(count):
        for _ in range(count):
            fields = {name: random.choice(values) for name in random.sample("abcdefgh", 4)}
            yield json.dumps({"good": 1} | fields)

    random = Random(seed)
    values = ODD_VALUES + EMPTY_VALUES + MORE_VALUES
    produce(servers, topic, *records(3))
    frames = load(topic), load(topic, maxRecordsPerPartition=1)
    produce(servers, topic, *records(30))
    together, apart = (each.read() for each in frames)
    assert together["good"].to_pylist() == [1] * 33
    assert together["_error"].is_valid() == apart["_error"].is_valid()
    names = [*frames[0].fields, "_raw"]
    ours, theirs = (comparable(each.select(names).to_pylist()) for each in (together, apart))
    assert ours == theirs


@pytest.mark.parametrize("decode", ["tags", "json"])
def test_the_reference_plant(servers, site, publish, load, tmp_path, monkeypatch, decode):
    monkeypatch.setattr(Tags, "context_delay_s", 0)
    messages = list(reference_plant.messages(topics=100))
    for each in messages:
        publish(f"{site}/{each.topic}", each.payload, within=site)
    settings = reference_plant.NAMED_TIME
    stored, letters = ingested(servers, tmp_path, f"{site}/#", payload_format=decode, **settings)
    options = {"timeField": ",".join(settings["time_field"]), "timeZone": settings["time_zone"]}
    rows = load(f"{site}/#", decode=decode, **options).trigger()
    assert len(rows["_offset"].unique()) == len(messages)
    assert_same(rows, stored, letters, stored.column_names)


def test_two_thousand_kafka_topics_are_read_together(tmp_path, request):
    """At a second per topic, any one of these reads would exceed the test's time limit."""
    topics = [f"plant.d{n}" for n in range(2_000)]
    with BrokerProcess.start(tmp_path / "log") as broker:
        settings = {"bootstrap.servers": (servers := broker.address), "log_level": 0}
        admin, producer = AdminClient(settings), Producer(settings)
        new = [NewTopic(topic, 1, 1) for topic in topics]
        for created in admin.create_topics(new, request_timeout=DEADLINE_S).values():
            created.result()
        producer.list_topics(timeout=DEADLINE_S)
        for n, topic in enumerate(topics):
            producer.produce(topic, b'{"n": %d}' % n)
        assert producer.flush(DEADLINE_S) == 0
        del admin, producer

        stored, letters = ingested(servers, tmp_path, "plant/#")
        named = Frame(servers, "plant/#", consumerIdleMs=0)
        request.addfinalizer(named.stop)
        assert_same(rows := named.trigger(), stored, letters, stored.column_names)
        assert rows["_topic_name"].to_pylist() == [f"plant/d{n:.0f}" for n in rows["n"].to_pylist()]
        assert len(rows) == len(topics)
        assert len(Frame(servers, None, FIELDS, subscribePattern="plant.*").tasks()) == 1
