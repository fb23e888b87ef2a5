"""The reader of offset ranges, and the rule that product code has only one other reader."""

import ast
from contextlib import closing
from pathlib import Path

import pytest
from broker_harness import transactional
from broker_harness.persistent_topics import administer, produce
from confluent_kafka import KafkaException
from confluent_kafka.admin import NewTopic
from polling import DEADLINE_S

import orderwire
from orderwire.kafka.clients.reader import NO_END, WHOLE, KafkaReader, key_of


def test_only_two_product_modules_assign_partitions():
    found = set()
    root = Path(orderwire.__file__).parent
    for path in root.rglob("*.py"):
        text = path.read_text()
        if "assign" not in text:
            continue
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Attribute) and (
                node.attr == "incremental_assign"
                or (node.attr == "assign" and "consumer" in ast.unparse(node.value).lower())
            ):
                found.add(path.relative_to(root).as_posix())
    # `JavaProbe` drives the Java client of Spark's connector, whose settings librdkafka lacks.
    found.discard("pipeline/log/topic_probe.py")
    assert found == {"kafka/clients/reader.py", "messaging/persistent/tail.py"}


@pytest.fixture
def reader(orderwire_broker, name):
    """A strict reader. Both partitions of the topic `name` have the offsets 0 to 4."""
    administer(orderwire_broker, "create_topics", NewTopic(name, 2))
    produce(orderwire_broker, name, [{"value": b"v", "partition": n % 2} for n in range(10)])
    with closing(KafkaReader({"bootstrap.servers": orderwire_broker}, is_strict=True)) as reader:
        yield reader


def offsets(reader, ranges, **options):
    found = {}
    with reader.scan(ranges, stalled_s=DEADLINE_S, **options) as scan:
        for record in scan:
            found.setdefault(record.partition(), []).append(record.offset())
    return found


def test_successive_scans_return_exactly_their_ranges(reader, name):
    assert offsets(reader, {(name, 0): range(1, 3)}) == {0: [1, 2]}
    assert offsets(reader, {(name, 0): range(2), (name, 1): range(3, 9)}) == {0: [0, 1], 1: [3, 4]}
    assert offsets(reader, {(name, 0): range(2, 2), (name, 1): WHOLE}) == {1: [0, 1, 2, 3, 4]}


def test_a_waiting_scan_continues_after_the_end_of_the_log(orderwire_broker, reader, name):
    key, found = (name, 0), []
    scan = reader.scan({key: range(4, 6)}, waits=True, stalled_s=DEADLINE_S)
    while key not in scan.log_ends:
        found += scan.poll()
    assert scan.positions == {key: 5}
    produce(orderwire_broker, name, [{"value": b"v", "partition": 0}] * 2)
    assert [record.offset() for record in [*found, *scan]] == [4, 5]


def test_a_range_may_end_with_a_transaction_marker(orderwire_broker, reader, name):
    writer = transactional.producer(orderwire_broker, name)
    transactional.begin(writer, name, b"v", partitions=1)
    writer.commit_transaction(DEADLINE_S)
    del writer
    assert offsets(reader, {(name, 0): range(5, 7)}, waits=True) == {0: [5]}


def test_a_scan_without_progress_times_out(reader, name):
    scan = reader.scan({(name, 0): range(5, 6)}, waits=True, stalled_s=0)
    with pytest.raises(TimeoutError):
        list(scan)


def test_an_error_ends_the_scan_unless_the_caller_handles_it(reader, name):
    ranges = {(name, 0): range(9, NO_END), (name, 1): range(2)}
    with pytest.raises(KafkaException, match="_AUTO_OFFSET_RESET"):
        offsets(reader, ranges)
    scan = reader.scan(ranges, stalled_s=DEADLINE_S, on_error=lambda it: scan.finish(key_of(it)))
    assert [key_of(record) for record in scan] == [(name, 1)] * 2
