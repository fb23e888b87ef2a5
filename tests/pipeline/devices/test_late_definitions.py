"""Samples that a bridge has stored before their definition become rows once the log has it."""

import threading

import pytest
from confluent_kafka import Producer
from lake_harness.robots import NAME, Robots, version
from polling import DEADLINE_S

from orderwire import Schema
from orderwire.pipeline import ingest_fleet, ingest_table
from orderwire.pipeline.decoding.encodings import sources
from orderwire.records.schema_topic import encode_schema, schemas_topic
from orderwire.records.schemas.verification import definition_hash

UNDEFINED = Schema(NAME, "cdr")
FIRST, SWAPPED = version("float32 heat, float32 amps"), version("float32 amps, float32 heat")
ROW = {"heat": 60.0, "amps": 2.0}
TICKET = "?" + "7" * 32


@pytest.fixture
def robots(servers, tmp_path):
    return Robots(servers, tmp_path / "lake")


@pytest.fixture
def define(servers, robots):
    def log(identity, schema):
        producer = Producer({"bootstrap.servers": servers})
        producer.produce(schemas_topic(robots.topics["r1"]), encode_schema(schema), identity)
        assert producer.flush(DEADLINE_S) == 0

    return log


def own_type(schema, robots):
    """The tests share a log, in which another one's definition would serve."""
    return Schema(schema.name, "cdr", "ros2msg", schema.definition + b"\nbool " + mark(robots))


def mark(robots):
    return robots.topics["r1"].split(".")[-2].encode()


def letters(robots):
    return len(robots.lake.read_arrow("state_dead_letters"))


def heats(robots):
    return robots.lake.read_arrow("state")["heat"].to_pylist()


@pytest.mark.parametrize("has_hash", [True, False], ids=["hash", "ticket"])
def test_only_its_own_definition_turns_a_dead_letter_into_a_row(robots, define, has_hash):
    right, wrong = own_type(FIRST, robots), own_type(SWAPPED, robots)
    identity = definition_hash(right) if has_hash else TICKET
    robots.log("r1", UNDEFINED, right.encode(ROW), identity)
    robots.log("r1", UNDEFINED, right.encode(ROW))
    define(identity if has_hash else "?" + "8" * 32, wrong)
    assert robots.ingest() == {"state_dead_letters": 2}
    assert not any(robots.ingest().values())
    define(identity, right)
    assert robots.ingest()["state"] == 1
    assert not any(robots.ingest().values())
    robots.log("r1", UNDEFINED, right.encode(ROW), identity)
    assert robots.ingest() == {"state": 1}
    assert (heats(robots), letters(robots)) == ([60, 60], 1)


@pytest.mark.parametrize("is_fleet", [True, False], ids=["fleet", "table"])
def test_a_following_ingest_needs_no_further_record(robots, define, monkeypatch, is_fleet):
    monkeypatch.setattr(sources, "RECHECK_S", 0)
    monkeypatch.setattr(sources, "RECHECK_RATIO", 0)
    schema = own_type(FIRST, robots)
    robots.log("r1", UNDEFINED, schema.encode(ROW), definition_hash(schema))
    robots.flush()
    stop = threading.Event()
    deadline = threading.Timer(DEADLINE_S, stop.set)

    def on_progress(progress):
        if progress.rows.get("state"):
            stop.set()
        elif progress.rows.get("state_dead_letters"):
            define(definition_hash(schema), schema)

    options = {"interval_s": 0.05, "stop": stop, "on_progress": on_progress}
    deadline.start()
    try:
        if is_fleet:
            ingest_fleet(*robots.given, topics=[robots.topics["r1"]], **options)
        else:
            ingest_table(*robots.given, topics=robots.topics["r1"], table="state", **options)
    finally:
        deadline.cancel()
    assert (heats(robots), letters(robots)) == ([60], 0)
