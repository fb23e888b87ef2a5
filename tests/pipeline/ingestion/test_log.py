"""The stored format of an ingest's commit records."""

from pathlib import Path

import msgspec
import pytest

from orderwire.pipeline.decoding.kinds import arrow_type
from orderwire.pipeline.errors import LakeError, OptionError
from orderwire.pipeline.journal.log import IngestLog, decode_commit
from orderwire.pipeline.journal.state import PartitionTally
from orderwire.pipeline.log.topic_probe import RecordDigest
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.tables import TABLES

VERSION_1 = (Path(__file__).parent / "fixtures/ingest_commits_v1.jsonl").read_bytes().splitlines()


def stored(root: Path, records: list[bytes], committed: int) -> IngestLog:
    lake, nothing = Lake(root), TABLES["raw_messages"].schema.empty_table()
    lake.append_table("raw_messages", nothing, "ingest.raw.orders", committed)
    folder = root / "raw_messages/_ingest/ingest.raw.orders"
    folder.mkdir(parents=True)
    for batch, record in enumerate(records):
        (folder / f"{batch}.json").write_bytes(record)
    return IngestLog(lake, "orders", trace=False)


def test_version_1_is_read_whole(tmp_path: Path) -> None:
    commits = list(stored(tmp_path, VERSION_1, 2).commits())
    assert [(c.partitions[0].start, c.partitions[0].end) for c in commits] == [
        (5, 7),
        (5, 5),
        (0, 3),
    ]
    assert commits[0].tallies == {0: PartitionTally(rows=5, lowest=0, highest=6)}
    assert [msgspec.json.encode(commit) for commit in reversed(commits)] == VERSION_1


def test_the_digest_of_version_1_is_stable() -> None:
    assert RecordDigest.of(3, 1_700_000_000_000, b"k", b"v").sha256 == "07edeec6b117e5c3"


def test_a_record_without_its_delta_commit_does_not_count(tmp_path: Path) -> None:
    assert [c.partitions[0].end for c in stored(tmp_path, VERSION_1, 0).commits()] == [3]


@pytest.mark.parametrize(
    ("record", "message"), [(b'{"version": 2}', "version 2.*upgrade"), (b'{"vers', "is corrupt")]
)
def test_unreadable_records_are_refused(tmp_path: Path, record: bytes, message: str) -> None:
    with pytest.raises(LakeError, match=message):
        list(stored(tmp_path, [record], 0).commits())


def test_a_topic_name_cannot_be_a_path(tmp_path: Path) -> None:
    with pytest.raises(OptionError, match="invalid topic name"):
        IngestLog(Lake(tmp_path), "a/../b", trace=False)


def test_version_1_of_a_typed_table_is_read_whole() -> None:
    content = (Path(__file__).parent / "fixtures/typed_commit_v1.json").read_bytes()
    commit = decode_commit(content, "fixture")
    assert (commit.typed.batch, list(commit.typed.dead_letters.values())) == (1, [1])
    assert (
        str(arrow_type(commit.typed.record)) == "struct<lines: list<element: int64>, note: string>"
    )
    assert msgspec.json.encode(commit) == content.strip()
