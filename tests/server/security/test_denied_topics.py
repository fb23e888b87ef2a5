"""A reader that lacks an ACL names it, and takes no denied topic for an absent one."""

import asyncio
import re

import pytest
from broker_harness.secured import orderwire
from lake_harness.frames import Frame
from lake_harness.plant import Polls
from lake_harness.recorders import listed

from orderwire.pipeline import find_gaps
from orderwire.pipeline.errors import TopicAccessError
from orderwire.pipeline.ingestion import status_watch
from orderwire.recorder.incidents.excerpt import ExcerptRequest, read_window
from orderwire.records.names import ALIASES_TOPIC
from orderwire.records.records import SCHEMA_HEADER
from orderwire.records.schema_topic import SCHEMAS_TOPIC, encode_schema, reference
from orderwire.records.schemas import Schema
from orderwire.records.status.topics import status_topic
from orderwire.server.console.client import ConsoleBrokers
from orderwire.server.console.fleet.watch import FleetWatch

pytestmark = pytest.mark.network
DENIALS = pytest.mark.parametrize("denied", ["ALL", "READ"])
"""Without only Read, a topic is still listed."""


def refusal(topic):
    return pytest.raises(TopicAccessError, match=f"topic {re.escape(topic)} .* the Read operation")


def robot_with_rights(site, **options):
    robot = site.recorder(**options)
    robot.write(1, 2)
    robot.announce(2)
    site.allow(f"{site.site}*", "_orderwire_*")
    return robot


def frame(site, **options):
    login = {f"kafka.{key}": value for key, value in site.brokers.login(site.user).items()}
    return Frame(site.brokers.address, **login, **options)


@DENIALS
@pytest.mark.parametrize("which", ["aliases", "status", "samples"])
def test_an_ingest_stores_nothing_without_an_acl_and_everything_with_it(site, which, denied):
    robot = robot_with_rights(site, shared=True)
    robot.write(3, sensor="badge")
    robot.announce(5)
    topics = {"aliases": ALIASES_TOPIC, "status": status_topic(robot.source)}
    site.deny(topic := topics.get(which, robot.kafka_topic), operations=denied)
    excluded = f"{robot.source}/badge"
    for selection in (None, robot.kafka_topic):
        with refusal(topic):
            site.ingest(selection, exclude=excluded)
    with refusal(topic):
        site.ingest(robot.kafka_topic)
    assert site.lake.rows("rows") == 0
    site.remove_denials()
    site.ingest(exclude=excluded)
    assert site.lake.read_arrow("rows")["_topic_name"].to_pylist() == [f"{robot.source}/heat"] * 2
    assert [gap[:2] for gap in listed(find_gaps(site.lake))] == [("lost", 2)]


@DENIALS
@pytest.mark.parametrize("which", ["status", "samples"])
def test_an_acl_that_vanishes_stops_the_ingest_and_leaves_an_unknown_gap(
    site, which, denied, monkeypatch
):
    monkeypatch.setattr(status_watch, "INTERVAL_MAX_S", 0)
    robot = robot_with_rights(site)
    topic = status_topic(robot.source) if which == "status" else robot.kafka_topic

    def polls():
        assert listed(find_gaps(site.lake)) == []
        site.deny(topic, operations=denied)
        robot.write(3)
        robot.announce(3)
        yield

    with refusal(topic):
        site.ingest(stop=Polls(polls()))
    with refusal(topic):
        site.ingest()
    done = orderwire("lake", "gaps", f"--lake={site.lake.root}")
    assert "the ingest has stopped: not authorized" in done.output
    assert (done.exit_code, "status_missing" in done.output, topic in done.output) == (
        1,
        True,
        True,
    )
    site.remove_denials()
    site.ingest()
    assert (site.lake.rows("rows"), listed(find_gaps(site.lake))) == (3, [])


def test_a_hidden_topic_is_known_from_a_status_a_table_or_its_name(site):
    robot = robot_with_rights(site)
    site.brokers.create_topics(plain := f"{site.site}.plain")
    site.append(plain, '{"n": 1}')
    site.deny(robot.kafka_topic)
    with refusal(robot.kafka_topic):
        site.ingest()
    site.ingest(exclude=robot.kafka_topic)
    site.remove_denials()
    site.deny(plain)
    with refusal(plain):
        site.ingest()
    with refusal("elsewhere"):
        site.ingest("elsewhere", stop=Polls(iter(())))
    assert site.lake.rows("rows") == 1


def test_the_denied_topics_of_other_sources_do_not_matter(site):
    robot = robot_with_rights(site)
    other = site.recorder("r2", shared=True)
    other.write(1)
    other.announce(1)
    site.deny(other.kafka_topic)
    site.deny(status_topic(other.source), operations="READ")
    site.ingest(f"{robot.source}/#")
    report = find_gaps(site.lake)
    assert (site.lake.rows("rows"), report.gaps, report.warnings) == (2, (), ())


@DENIALS
def test_a_denied_schema_makes_no_dead_letters(site, denied):
    site.enrol()
    samples, schemas = site.own_topic("orderwire_source"), site.own_topic(SCHEMAS_TOPIC)
    schema = Schema(site.site, "json", "jsonschema", b'{"type": "object"}')
    site.append(schemas, encode_schema(schema), schema.id)
    site.append(samples, '{"n": 1}', f"{site.site}/r1/heat", {SCHEMA_HEADER: reference(schema)})
    site.allow(samples, "_orderwire_*")
    site.deny(schemas, operations=denied)
    with refusal(schemas):
        site.ingest()
    site.remove_denials()
    assert site.ingest().rows == 1


def test_plain_topics_need_no_internal_one_until_they_have_a_sample(site):
    robot = site.recorder(shared=True)
    site.brokers.create_topics(topic := f"{site.site}.plain", f"{site.site}.plain2")
    site.allow(f"{site.site}.plain*")
    site.append(topic, '{"n": 1}')
    assert site.ingest(topic).rows == 1
    assert len(frame(site, topics=topic).read()) == 1

    def polls():
        site.allow("_orderwire_status*")
        robot.kafka_topic = topic
        robot.write(1)
        yield

    with refusal(ALIASES_TOPIC):
        site.ingest(topic, stop=Polls(polls()))
    report = find_gaps(site.lake)
    assert (site.lake.rows("rows"), report.has_failures) == (1, False)


@pytest.mark.parametrize("which", ["aliases", "samples"])
def test_the_spark_source_and_a_recording_name_the_acl(site, which):
    robot = robot_with_rights(site, shared=True)
    site.deny(topic := ALIASES_TOPIC if which == "aliases" else robot.kafka_topic)
    for selection in (f"{robot.source}/#", robot.kafka_topic):
        with refusal(topic):
            frame(site, topics=selection).read()
        config = site.brokers.config(site.user)
        with refusal(topic), read_window(config, ExcerptRequest([selection], end_ns=1), print):
            pass


def test_a_stream_does_not_skip_a_hidden_topic_as_deleted(site):
    robot = robot_with_rights(site)
    stream = frame(site, topics=None, subscribePattern=f"{site.site}.*", failOnDataLoss="false")
    stream.trigger()
    site.deny(robot.kafka_topic)
    with refusal(robot.kafka_topic):
        stream.trigger()
    stream.stop()


@DENIALS
def test_the_fleet_page_and_a_fetch_name_the_acl(site, denied):
    robot = robot_with_rights(site)
    fleet = FleetWatch(ConsoleBrokers(site.brokers.address, None, site.brokers.login(site.user)))

    def page():
        snapshot = asyncio.run(fleet.poll())
        states = [it["state"] for it in snapshot.tables["sources"] if it["source"] == robot.source]
        return states, [each for each in snapshot.summary["warnings"] if "Read operation" in each]

    try:
        assert page() == (["online"], [])
        site.deny("_orderwire_status*", operations=denied)
        robot.announce(3)
        states, warnings = page()
    finally:
        asyncio.run(fleet.disconnect())
    assert len(states) == 1
    assert "sources is missing" in warnings[0]
    done = site.fleet(
        "fetch", robot.source, "--start=2026-01-01T00:00", "--end=2026-01-01T00:01", user=site.user
    )
    assert done.exit_code == 1
    assert f"not authorized to read topic {status_topic(robot.source)}" in done.output
