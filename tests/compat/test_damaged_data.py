"""Data directories with lost markers and a trimmed offsets topic, from `capture_damage.py`."""

import shutil
import tarfile
from contextlib import closing
from pathlib import Path

import pytest
import released
from broker_harness import transactional
from broker_harness.corruption import flip
from broker_harness.lost_markers import visible
from broker_harness.nodes import Node, fetch_request
from confluent_kafka import Consumer, TopicPartition
from msgspec.structs import replace
from polling import DEADLINE_S

from orderwire.broker.log import DiskStorage
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.storage.repair import Decisions, repair_directory
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.offset_fetch import OffsetFetchRequest
from orderwire.server.broker import BrokerProcess


def unpack(release, folder):
    with tarfile.open(Path(__file__).with_name(f"damaged-{release}.tar.xz")) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
    return folder / "data"


def segment_with(data, text):
    (found,) = (path for path in data.glob("topics/*/0/*.log") if text in path.read_bytes())
    return found


def serve(data):
    logs = {(bytes.fromhex(it.parent.name), 0): DiskStorage(it) for it in data.glob("topics/*/0")}
    node = Node(BrokerSettings(), DiskStorage(data), logs)
    node.advance(1)
    return node


def after_first_transaction(node, topic):
    request = replace(fetch_request(topic, [(0, 2)]), isolation_level=1)
    (response,) = node.call_api(ApiKey.FETCH, 12, request).responses[0].partitions
    return response.error_code or visible(response, 2)[0]


def repair(data):
    decisions = Decisions({("unknown-0", 2): False})
    return list(repair_directory(data, None, apply=True, aside=False, decisions=decisions))


def test_markers_that_0_4_0_has_skipped_are_rewritten_or_wait_for_a_decision(tmp_path):
    data = unpack("0.4.0", tmp_path)
    node = serve(data)
    assert after_first_transaction(node, "known") == [4]
    assert after_first_transaction(node, "unknown") == ErrorCode.CORRUPT_MESSAGE
    repair(data)
    assert after_first_transaction(serve(data), "unknown") == [4]


def test_a_stored_outcome_outlasts_the_snapshot_that_showed_it(tmp_path):
    data = unpack("0.5.0", tmp_path)
    folder = segment_with(data, b"<known a>").parent
    for path in [folder / "clean", folder / "checkpoint", *folder.glob("*.producers")]:
        path.unlink()
    repair(data)
    assert after_first_transaction(serve(data), "known") == [4]


@pytest.mark.parametrize(
    ("release", "expected"), [("0.4.0", (ErrorCode.POLICY_VIOLATION, [])), ("0.5.0", (0, [2]))]
)
def test_a_damaged_snapshot_gives_the_offset_or_an_error(tmp_path, release, expected):
    data = unpack(release, tmp_path)
    segment = segment_with(data, b"station")
    flip(segment, segment.read_bytes().index(b"station"))
    found = serve(data).call_api(ApiKey.OFFSET_FETCH, 7, OffsetFetchRequest("station", None))
    offsets = [topic.partitions[0].committed_offset for topic in found.topics]
    assert (found.error_code, offsets) == expected


@pytest.mark.parametrize("release", ["0.4.0", "0.5.0"])
def test_a_missing_partition_is_noticed(tmp_path, release):
    data = unpack(release, tmp_path)
    shutil.rmtree(segment_with(data, b"<known a>").parent)
    assert [report.topic for report in repair(data) if report.error] == ["known"]


@pytest.mark.needs("git")
@pytest.mark.network
def test_0_4_0_reads_the_extended_files(tmp_path, monkeypatch):
    data = unpack("0.5.0", tmp_path)
    flip(segment_with(data, b"<known a>"), 70)
    repair(data)
    monkeypatch.setenv("PYTHONPATH", str(released.check_out("0.4.0", tmp_path)))
    shutil.rmtree(data / "created")
    with BrokerProcess.start(data) as broker:
        assert transactional.read(broker.address, "known", 1) == [[b"<known c>"]]
        with closing(Consumer(transactional.client(broker.address, group_id="station"))) as group:
            assert group.committed([TopicPartition("known", 0)], DEADLINE_S)[0].offset == 2
        writer = transactional.producer(broker.address, "known")
        transactional.begin(writer, "known", b"next", 1)
        writer.commit_transaction(DEADLINE_S)
    assert not (data / "created").exists()  # it was the old broker
