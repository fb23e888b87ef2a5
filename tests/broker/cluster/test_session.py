"""The key of a broker's session: for its owner's eyes, and for the ensemble that gave it."""

import shutil
from pathlib import Path

from orderwire.broker.cluster.session import SessionKeyFile

KEY = (2**63 - 1, bytes(range(16)))


def test_a_key_is_stored_per_ensemble_and_readable_only_by_its_owner(tmp_path: Path) -> None:
    kept = SessionKeyFile(tmp_path, "zk:2181/a")
    assert kept.read() is None
    kept.keep((7, b"old"))
    kept.keep(KEY)
    assert SessionKeyFile(tmp_path, "zk:2181/a").read() == KEY
    assert SessionKeyFile(tmp_path, "zk:2181/b").read() is None
    (file,) = tmp_path.iterdir()
    assert file.stat().st_mode & 0o777 == 0o600
    kept.forget()
    assert kept.read() is None
    kept.forget()


def test_an_unreadable_or_unwritable_key_file_only_costs_time(tmp_path: Path) -> None:
    kept = SessionKeyFile(tmp_path, "zk:2181")
    kept.keep(KEY)
    (file,) = tmp_path.iterdir()
    file.write_bytes(file.read_bytes()[:20])
    assert kept.read() is None
    (tmp_path / (file.name + ".new")).write_bytes(b"left by a crash")
    kept.keep(KEY)
    assert kept.read() == KEY
    SessionKeyFile(tmp_path / "missing", "zk:2181").keep(KEY)


def test_a_copied_directory_cannot_end_the_session(tmp_path: Path) -> None:
    (tmp_path / "live").mkdir()
    SessionKeyFile(tmp_path / "live", "zk:2181").keep(KEY)
    shutil.copytree(tmp_path / "live", tmp_path / "copy")
    assert SessionKeyFile(tmp_path / "copy", "zk:2181").read() is None
