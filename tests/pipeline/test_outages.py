"""Which failures of real clients an ingest waits for, also once Spark has wrapped them."""

import traceback
from contextlib import closing
from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError, KafkaException

from orderwire.pipeline.decoding.encodings.sources import SchemaReference, SchemaSources
from orderwire.pipeline.errors import BrokerUnavailableError, SchemaLookupError
from orderwire.pipeline.ingestion.failures import outage_of
from orderwire.pipeline.log import kafka_client
from orderwire.records import schema_topic as schemas
from orderwire.server.broker import BrokerProcess

NO_BROKER = {"bootstrap.servers": "127.0.0.1:1", "log_level": "0"}


def waits(error):
    """Return whether a new ingest waits for the error, and whether one that has connected does."""
    error.args = ("any wording",)
    from_task = RuntimeError("".join(traceback.format_exception(error)))
    decisions = {
        tuple(bool(outage_of(each, has_connected=connected)) for connected in (False, True))
        for each in (error, from_task)
    }
    (decision,) = decisions
    return decision


def failure_of(settings):
    with (
        closing(kafka_client.KafkaClient(settings.items())) as client,
        pytest.raises(BrokerUnavailableError) as failure,
    ):
        client.topics()
    return failure.value


def test_a_stopped_broker_is_an_outage(monkeypatch):
    monkeypatch.setattr(kafka_client, "REQUEST_SECONDS_MAX", 0.1)
    assert waits(failure_of(NO_BROKER)) == (True, True)


def test_a_wrong_password_is_an_outage_only_after_a_success(tmp_path):
    users = tmp_path / "users"
    users.touch(0o600)
    users.write_text("root=secret-word\n")
    with BrokerProcess.start(
        tmp_path / "data", f"--users={users}", "--sasl=SCRAM-SHA-256"
    ) as broker:
        login = {
            "bootstrap.servers": broker.address,
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "SCRAM-SHA-256",
            "sasl.username": "root",
            "sasl.password": "another-word",
        }
        assert waits(failure_of(login)) == (False, True)


def test_the_summary_that_all_brokers_are_down_does_not_hide_a_refused_login(monkeypatch):
    with closing(kafka_client.KafkaClient(NO_BROKER.items())) as client:
        monkeypatch.setattr(client, "_consumer", Mock())  # so that no real error follows
        for code in KafkaError._AUTHENTICATION, KafkaError._ALL_BROKERS_DOWN:
            client._record_error(KafkaError(code))
        failure = client._unreachable("topics", KafkaException(KafkaError(KafkaError._TRANSPORT)))
        monkeypatch.undo()
    assert waits(failure) == (False, True)


def test_a_broker_that_fails_during_the_first_schema_lookup_is_an_outage(monkeypatch):
    monkeypatch.setattr(schemas, "READ_S", 0.1)
    with closing(SchemaSources(NO_BROKER)) as sources, pytest.raises(SchemaLookupError) as failure:
        sources.look_up([SchemaReference("log", "0" * 16)])
    assert waits(failure.value) == (True, True)


def test_records_without_framing_are_no_outage():
    assert waits(SchemaLookupError()) == (False, False)
