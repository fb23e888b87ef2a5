"""A mirror equals its source after its key changes, or it stops with advice that works.

The records are those of a real Debezium. The tasks run in this process.
"""

import json
from contextlib import ExitStack

import pytest
from debezium_harness.feeds import produce, recorded
from debezium_harness.key_changes import key_changes
from lake_harness.inline_spark import inline_spark
from registry_harness.server import RegistryServer

from orderwire.pipeline import Lake, LakeError, TopicSource, ingest_table

CHANGED, DUPLICATE = "the key of the source table has changed", "two rows of the source table had"
REFUSALS = {
    **dict.fromkeys(("renamed", "extended", "replaced"), CHANGED),
    "dropped": "the source table has lost its key",
    **dict.fromkeys(("shifted", "alike", "overlaid"), DUPLICATE),
}


class Case:
    """One source table's records, and a new topic for them."""

    def __init__(self, servers, topic, folder, name, feed, registry):
        self.servers, self.topic, self.lake, self.registry = servers, topic, Lake(folder), registry
        self.source = key_changes().sources[name]
        everything = key_changes().everything[f"{feed}.public.{name}"]
        earlier = key_changes().changes[f"{feed}.public.{name}"]
        shift = recorded().topics["json.public.done"][0].timestamp_ms - earlier[0].timestamp_ms
        records = [
            each._replace(timestamp_ms=each.timestamp_ms + shift)
            for each in sorted(everything, key=lambda each: (each.timestamp_ms, each.offset))
        ]
        self.snapshot, self.changes = records[:4], records[4 : len(earlier)]
        self.second_snapshot = records[len(earlier) :]

    def ingest(self, records, table="t", **settings):
        produce(self.servers, self.topic, records)
        return ingest_table(
            *(inline_spark(), TopicSource(bootstrap=self.servers, **settings), self.lake),
            topics=self.topic,
            table=table,
            payload_format="debezium",
            upsert=True,
            schema_registry=self.registry,
        )

    def assert_mirrored(self, table="t"):
        rows = self.lake.read_arrow(table).select(list(self.source[0])).to_pylist()
        assert sorted(rows, key=repr) == sorted(self.source, key=repr)


@pytest.fixture
def case_of(servers, new_topic, tmp_path):
    def make(name, feed="json"):
        url = None
        if feed == "avro":
            url = (registry := held.enter_context(RegistryServer())).url
            for schema in key_changes().schemas:
                registry.register("all", schema)
        return Case(servers, new_topic(name, 3), tmp_path, name, feed, url)

    with ExitStack() as held:
        yield make


def cases(names):
    return [(name, feed) for name in names for feed in ("json", "avro", "plain")]


@pytest.mark.parametrize(("name", "feed"), cases(REFUSALS))
def test_the_ingest_stops_and_its_advice_gives_the_rows_of_the_source(case_of, name, feed):
    case = case_of(name, feed)
    case.ingest(case.snapshot)
    with pytest.raises(LakeError, match=f"{REFUSALS[name]}.*--starting-offsets latest"):
        case.ingest(case.changes)
    rows = case.lake.read_arrow("t").sort_by("id").select(["id", "code", "state"]).to_pylist()
    assert rows == [{"id": n, "code": 100 + n, "state": "old"} for n in range(1, 5)]
    with pytest.raises(LakeError, match=REFUSALS[name]):
        case.ingest([], "in_one_batch")
    case.ingest([], "new", starting="latest")
    case.ingest(case.second_snapshot, "new", starting="latest")
    case.assert_mirrored("new")


@pytest.mark.parametrize(("name", "feed"), cases(["shifted", "overlaid"]))
def test_a_duplicate_key_is_found_across_batches_and_runs(case_of, name, feed):
    case = case_of(name, feed)
    case.ingest([*case.snapshot, case.changes[0]])
    with pytest.raises(LakeError, match=DUPLICATE):
        case.ingest(case.changes[1:], rows_max=1)


def test_a_duplicate_key_is_found_without_source_and_headers(case_of):
    case = case_of("shifted", "plain")
    stripped = [
        each._replace(headers=[], value=json.dumps(json.loads(each.value) | {"source": None}))
        for each in (*case.snapshot, *case.changes)
        if each.value
    ]
    with pytest.raises(LakeError, match=DUPLICATE):
        case.ingest(stripped)


@pytest.mark.parametrize(("name", "feed"), cases(["lowered", "detoured"]))
def test_keys_that_move_to_unused_values_are_mirrored(case_of, name, feed):
    case = case_of(name, feed)
    case.ingest(case.snapshot)
    case.ingest(case.changes, rows_max=10)
    case.assert_mirrored()


def test_an_insert_that_is_sent_again_is_no_duplicate(case_of):
    case = case_of("outbox")
    case.ingest([*case.snapshot, case.changes[0]])
    case.ingest(case.changes)
    case.assert_mirrored()


def test_a_table_without_a_key_is_mirrored_after_its_advice(case_of, caplog):
    case = case_of("keyless")
    assert case.ingest([*case.snapshot, *case.changes]).rows == 0
    assert "Give the source table a primary key" in caplog.text
    assert "--retry-dead-letters" not in caplog.text
    case.ingest(case.second_snapshot)
    case.assert_mirrored()
