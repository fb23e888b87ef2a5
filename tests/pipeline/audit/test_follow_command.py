"""`orderwire audit --follow` on a real broker."""

import json
from threading import Event

import msgspec
import pytest
from click.testing import CliRunner
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from loopback import free_members
from polling import DEADLINE_S
from snippets import Snippet, run_in_shell, section, snippets

from orderwire.cli.main import main
from orderwire.pipeline import DataLossError, TopicChangedError, follow_audit
from orderwire.pipeline.log import kafka_client
from orderwire.trace.reader import record_bytes
from orderwire_lab.generators.synthetic import SyntheticSettings, synthetic_table

STOPPED = Event()
STOPPED.set()


def produce(servers, topic, *values):
    producer = Producer({"bootstrap.servers": servers, "log_level": 0})
    for value in values:
        producer.produce(topic, value)
    assert producer.flush(DEADLINE_S) == 0


def test_the_guide_prints_what_it_shows_and_agrees_with_the_batch_audit(servers, tmp_path):
    page = section("docs/guides/audit.md", "Audit a running system")
    blocks = snippets(page.replace("127.0.0.1:9092", servers))
    chat = snippets(section("docs/tutorial.md", "Put messages in order"))[0]
    run_in_shell([Snippet("sh", "", ". .venv/bin/activate\n", ""), chat, *blocks], tmp_path)
    source = f"orderwire.trace@{servers}"
    batch = CliRunner().invoke(main, ["audit", source, "--expect", "bounded-jang", "--json"])
    followed = follow_audit(source, STOPPED, checkpoint=tmp_path / "audit", expect="bounded-jang")
    assert json.loads(msgspec.json.encode(followed.report)) == json.loads(batch.stdout)


def test_a_checkpoint_is_refused_after_retention_or_on_another_log(servers, new_topic, tmp_path):
    topic, admin = new_topic("trace", 1), AdminClient({"bootstrap.servers": servers})
    trace = synthetic_table(SyntheticSettings(events=200, members=3, fan_out=2))
    first, *rest = map(record_bytes, trace.to_batches(max_chunksize=50))
    produce(servers, topic, first)
    assert follow_audit(f"{topic}@{servers}", STOPPED, checkpoint=tmp_path).records == 1
    produce(servers, topic, *rest)
    for deleted in admin.delete_records([TopicPartition(topic, 0, 3)]).values():
        deleted.result(DEADLINE_S)
    with pytest.raises(DataLossError, match=rf"2 record\(s\) of {topic}/0 were deleted before"):
        follow_audit(f"{topic}@{servers}", STOPPED, checkpoint=tmp_path)
    admin.delete_topics([topic])[topic].result(DEADLINE_S)
    produce(servers, topic, first, *rest)  # creates it again
    with pytest.raises(TopicChangedError, match="was recreated"):
        follow_audit(f"{topic}@{servers}", STOPPED, checkpoint=tmp_path)


def test_unreadable_topics_are_errors(servers, new_topic, monkeypatch):
    def error_of(source):
        result = CliRunner().invoke(main, ["audit", source, "--follow"])
        assert (result.exit_code, result.stdout) == (2, "")
        return result.stderr

    monkeypatch.setattr("orderwire.cli.audit.follow.log_to_stderr", lambda: None)
    assert "no topic 'absent'; create it first" in error_of(f"absent@{servers}")
    produce(servers, topic := new_topic("text", 1), b"hello")
    error = error_of(f"{topic}@{servers}")
    assert f"record {topic}/0@0 " in error
    assert "Pass --skip-bad-records" in error
    monkeypatch.setattr(kafka_client, "REQUEST_SECONDS_MAX", 0.2)
    (closed,) = free_members("closed").values()
    assert f"{closed} returned no metadata" in error_of(f"trace@{closed}")
