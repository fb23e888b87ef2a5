"""What a standalone broker does about its corrupt files."""

from pathlib import Path
from random import Random

import pytest
from broker_harness.logs import batch
from broker_harness.nodes import Node

from orderwire.aio.storage.files import BrokerFiles
from orderwire.broker.coordination.directory import MetadataMismatch
from orderwire.broker.health import offline_partitions
from orderwire.broker.log import MemoryStorage
from orderwire.broker.metadata.producer_ids import ProducerIds, StateDamaged
from orderwire.broker.metadata.topics import TopicsDamaged, TopicSettings, TopicStore


def test_a_flipped_bit_in_a_metadata_file_never_changes_its_meaning() -> None:
    node = Node()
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
            try:
                assert meaning(files) == meaning(copy())
            except error as refusal:
                message = str(refusal)
                assert message.startswith(name)


def test_a_missing_broker_json_is_not_replaced_by_a_new_identity(tmp_path: Path) -> None:
    (tmp_path / "topics.json").write_text('{"version": 1, "topics": []}')
    with pytest.raises(MetadataMismatch, match=r"no broker\.json"):
        BrokerFiles(tmp_path, alone=True)
