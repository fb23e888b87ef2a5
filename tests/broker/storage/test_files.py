"""The data directory: what of topics that were deleted meanwhile goes, and what is left alone."""

from pathlib import Path

import pytest

from orderwire.base import OrderwireError
from orderwire.broker.storage.files import BrokerFiles

HERE, GONE = "0a" * 16, "0b" * 16


def make_files(folder: Path, *names: str) -> BrokerFiles:
    files = BrokerFiles(folder)
    for name in names:
        (folder / "topics" / name / "0").mkdir(parents=True)
    return files


def left(folder: Path) -> set[str]:
    return {path.name for path in (folder / "topics").iterdir()}


def test_directories_of_topics_that_the_cluster_has_deleted_are_removed(tmp_path: Path) -> None:
    files = make_files(tmp_path)
    assert files.set_strays_aside(set(), "one") == []
    files.close()
    files = make_files(tmp_path, HERE, GONE, "notes")
    aside = files.set_strays_aside({HERE}, "one", [GONE])
    assert [path.name for path in aside] == [f"{GONE}.deleted"]
    for path in aside:
        files.discard(path)
    assert left(tmp_path) == {HERE, "notes"}
    files.close()


def test_a_crash_while_removing_deleted_topics_leaves_no_directory(tmp_path: Path) -> None:
    files = make_files(tmp_path, GONE)
    files.set_strays_aside({GONE}, "one")
    assert files.set_strays_aside(set(), "one", [GONE])
    files.close()
    BrokerFiles(tmp_path).close()
    assert left(tmp_path) == set()


def test_a_topic_without_a_deletion_record_is_kept(tmp_path: Path) -> None:
    files = make_files(tmp_path, HERE)
    assert files.set_strays_aside({HERE}, "one") == []
    for cluster in ("one", "another", "another"):
        assert files.set_strays_aside(set(), cluster) == []
    assert left(tmp_path) == {HERE}
    files.close()


@pytest.mark.parametrize(
    ("record", "message"),
    [
        (b'{"cluster_id":"one","foreign":[]}', "belongs to cluster one.*--zookeeper"),
        (b'{"cluster_id":"one","version":99}', "format version 99"),
        (b"{", "is corrupt"),
        (None, "holds logs but no topics.json"),
    ],
)
def test_a_standalone_broker_refuses_logs_it_cannot_name(
    tmp_path: Path, record: bytes | None, message: str
) -> None:
    make_files(tmp_path, HERE).close()
    (tmp_path / "topics" / HERE / "0" / f"{0:020}.log").write_bytes(b"records")
    if record is not None:
        (tmp_path / "cluster.json").write_bytes(record)
    for _ in range(2):
        with pytest.raises(OrderwireError, match=message):
            BrokerFiles(tmp_path, alone=True)
    assert left(tmp_path) == {HERE}
