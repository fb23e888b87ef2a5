"""Atomic replacement and durable directories."""

import errno
import fcntl
import os
from unittest.mock import Mock

import pytest

from orderwire.base import files


def test_failed_write_keeps_the_old_content_and_leaves_no_temporary_file(tmp_path):
    path = tmp_path / "state"
    files.write_atomically(path, b"old", sync=True)

    def fail():
        with files.replacing(path, sync=True) as temporary:
            temporary.write_bytes(b"ne")
            raise OSError("disk full")

    with pytest.raises(OSError, match="disk full"):
        fail()
    assert {p.name: p.read_bytes() for p in tmp_path.iterdir()} == {"state": b"old"}


def test_mode_applies_despite_a_leftover_temporary_file(tmp_path):
    (tmp_path / "secret.new").write_bytes(b"from a crash")
    files.write_atomically(tmp_path / "secret", b"key", sync=False, mode=0o600)
    assert (tmp_path / "secret").stat().st_mode & 0o777 == 0o600


def test_parent_of_each_new_directory_is_synced(tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(files, "sync_directory", synced.append)
    files.make_directories(tmp_path / "a" / "b")
    files.make_directories(tmp_path / "a" / "b")
    assert synced == [tmp_path, tmp_path / "a"]


def test_sync_works_without_fdatasync(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "fdatasync", raising=False)
    files.write_atomically(tmp_path / "state", b"new", sync=True)
    assert (tmp_path / "state").read_bytes() == b"new"


def test_full_sync_falls_back_only_when_unsupported(tmp_path, monkeypatch):
    errors = [OSError(errno.ENOTSUP, "unsupported"), OSError(errno.EIO, "disk failed")]
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", Mock(side_effect=errors))
    files.write_atomically(tmp_path / "state", b"old", sync=True)
    with pytest.raises(OSError, match="disk failed"):
        files.write_atomically(tmp_path / "state", b"new", sync=True)
    assert (tmp_path / "state").read_bytes() == b"old"
