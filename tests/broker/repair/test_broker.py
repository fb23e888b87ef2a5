"""What a standalone broker does about its corrupt files."""

from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
from broker_harness.logs import batch
from broker_harness.nodes import Node

from orderwire.broker.consumer_groups.patterns import PatternMatcher
from orderwire.broker.coordination.directory import MetadataMismatch
from orderwire.broker.health import offline_partitions
from orderwire.broker.log import MemoryStorage
from orderwire.broker.log.compaction_state import CompactionState
from orderwire.broker.log.sealed import seal
from orderwire.broker.metadata.producer_ids import ProducerIds, StateDamaged
from orderwire.broker.metadata.topics import TopicsDamaged, TopicSettings, TopicStore
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.storage.files import BrokerFiles
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.create_topics import CreatableTopic, CreateTopicsRequest


def test_a_partition_is_online_again_once_its_lost_offsets_are_deleted() -> None:
    node = Node(BrokerSettings())
    topic_id = node.create("t")
    for _ in range(3):
        node.produce("t", batch())
    node.commit()
    node.logs[topic_id, 0].open(f"{0:020}.log").content[len(batch()) + 30] ^= 1
    assert node.fetch("t").error_code == ErrorCode.KAFKA_STORAGE_ERROR
    node.advance(1)
    assert [node.fetch("t", each).error_code for each in range(3)] == [
        0,
        ErrorCode.CORRUPT_MESSAGE,
        0,
    ]
    assert list(offline_partitions(node.broker)) == [("t", 0)]
    assert node.broker.delete_records(node.broker.partition("t", 0), 2, node.now) == 2
    assert not list(offline_partitions(node.broker))


def test_a_log_that_cannot_be_repaired_is_the_only_one_offline() -> None:
    node = Node(BrokerSettings())
    topic_id = node.create("t", 2)
    node.logs[topic_id, 0].write_file("compaction", seal(CompactionState(version=9)))
    node = Node(BrokerSettings(), node.files, node.logs)
    assert list(offline_partitions(node.broker)) == [("t", 0)]
    assert any("t-0 is offline: compaction" in each for each in node.broker.warnings.pending)
    assert node.produce("t", batch(), 0).error_code == ErrorCode.KAFKA_STORAGE_ERROR
    assert node.produce("t", batch(), 1).error_code == 0


def test_a_new_topic_does_not_wait_for_the_recovery_of_other_logs() -> None:
    node = Node(BrokerSettings())
    node.create("old", 20)
    jobs = []
    node = Node(BrokerSettings(), node.files, node.logs, aside=lambda *job: jobs.append(job))
    node.broker.opening.start(node.now)
    request = CreateTopicsRequest([CreatableTopic("new", 1, 1)], 60_000)
    token, _ = node.send(ApiKey.CREATE_TOPICS, 7, request)
    while token not in node.late:
        job, then, now = jobs.pop(0)
        then(job(), now)
        node.collect()
    assert len(node.broker.opening) > 10


def test_a_pattern_matches_internal_topics() -> None:
    node = Node(BrokerSettings())
    node.broker.shards.open_standalone(node.now)
    assert PatternMatcher(node.broker.topics).matches("__.*") == {"__consumer_offsets"}


def test_a_flipped_bit_in_a_metadata_file_never_changes_its_meaning() -> None:
    node = Node(BrokerSettings())
    node.create("t")

    def meaning(files: MemoryStorage) -> object:
        cluster_id, ids = ProducerIds.open(files, Random(1))
        return cluster_id, ids.take(), list(TopicStore(files, TopicSettings(), Random(1)))

    def copy() -> MemoryStorage:
        files = MemoryStorage()
        for name in node.files.names():
            files.write_file(name, node.files.read_file(name))
        return files

    for name, error in (("topics.json", TopicsDamaged), ("broker.json", StateDamaged)):
        for at in range(len(node.files.read_file(name))):
            files = copy()
            files.files[name].content[at] ^= 1
            with suppress(error):
                assert meaning(files) == meaning(copy())


def test_a_missing_broker_json_is_not_replaced_by_a_new_identity(tmp_path: Path) -> None:
    (tmp_path / "topics.json").write_text('{"version": 1, "topics": []}')
    with pytest.raises(MetadataMismatch, match=r"no broker\.json"):
        BrokerFiles(tmp_path, alone=True)
