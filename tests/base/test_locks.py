import os

from orderwire.base.locks import close_locked, open_locked, try_lock, wait_for_lock


def test_a_lock_file_has_one_owner_at_a_time(tmp_path):
    first = open_locked(tmp_path / "lock")
    assert open_locked(tmp_path / "lock") is None
    inherited = os.dup(first)  # as a forked child has it
    close_locked(first)
    second = open_locked(tmp_path / "lock")
    assert second is not None
    os.close(inherited)
    os.close(second)


def test_shared_locks_exclude_only_an_exclusive_one(tmp_path):
    path = tmp_path / "lock"
    with path.open("a") as first, path.open("a") as second, path.open("a") as third:
        wait_for_lock(first, shared=True)
        assert try_lock(second, shared=True)
        assert not try_lock(third)
