"""The files of a spool: bad blocks, interrupted operations, and the reuse of space."""

import errno
import os
import statistics
from contextlib import closing

import pytest
from spool_harness.store import LIMIT, Model, files_of, load, opened, restore, write_version_1

from orderwire.spool import frames
from orderwire.spool.store import Store

BLOCK = 4_096


@pytest.fixture(autouse=True)
def _no_waiting_for_the_disk(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    monkeypatch.setattr(os, "fdatasync", lambda descriptor: None, raising=False)


def unreadable(path, start):
    """Return a `pread` for a disk on which one block of a file fails."""
    pread, file = os.pread, path.stat()
    # The spool may delete the file. The link keeps a new file from reusing its inode number.
    os.link(path, path.parent.with_name(f"inode-{file.st_ino}"))

    def failing(descriptor, size, position):
        if os.path.samestat(os.fstat(descriptor), file) and position < start + BLOCK:
            if position >= start:
                raise OSError(errno.EIO, "Input/output error")
            size = min(size, start - position)
        return pread(descriptor, size, position)

    return failing


@pytest.mark.parametrize("killed", [False, True])
@pytest.mark.parametrize("fault", ["zeros", "noise", "bit", "cut", "unreadable"])
def test_each_bad_block_costs_only_its_samples(tmp_path, monkeypatch, fault, killed):
    model, spool = Model(seed=1), tmp_path / "spool"
    with opened(spool) as store:
        store.bind("cluster-1")
        for _ in range(30):
            store.save([model.update(1, 100, 100), model.update(2, 700), model.update(3, 4_200)])
        store.save([model.acknowledge(1, 7), model.update(2, 700)])
        files = files_of(spool)
    files = files if killed else files_of(spool)
    assert len(files) == 9  # four segments
    blocks = [(name, at) for name, data in files.items() for at in range(0, len(data), BLOCK)]
    ever_lost = set()
    for name, start in blocks:
        content = bytearray(files[name])
        end = min(start + BLOCK, len(content))
        if fault == "zeros":
            content[start:end] = bytes(end - start)
        elif fault == "noise":
            content[start:end] = model.random.randbytes(end - start)
        elif fault == "bit":
            start = model.random.randrange(start, end)
            end = start + 1
            content[start] ^= 1 << model.random.randrange(8)
        elif fault == "cut":
            content, end = content[:start], len(content)
        restore(spool, files | {name: content})
        with monkeypatch.context() as patch:
            if fault == "unreadable":
                patch.setattr(os, "pread", unreadable(spool / name, start))
            with opened(spool) as store:
                assert store.cluster() == ("" if name == "cluster" else "cluster-1")
                assert not store.unreadable
                assert [each.state for each in store.found] == [
                    model.update(stream).state for stream in model.written
                ]
                assert {each.state.id: each.last for each in store.found} == model.written
                loaded = load(store, model.acknowledged)
                new = Model(seed=2, streams=4)
                store.save([new.update(4, 50)])
                assert load(store, {4: 0}) == new.waiting
        assert loaded.items() <= model.waiting.items()
        for lost in model.waiting.keys() - loaded.keys():
            payload = model.waiting[lost][0].envelope.data
            at = files[name].index(payload)
            assert start - len(payload) < at < end + 1_024  # in it, or its metadata was
            ever_lost.add(lost)
    assert ever_lost == model.waiting.keys() or (fault == "bit" and ever_lost)


def test_a_torn_commit_is_discarded_without_a_loss(tmp_path):
    model, spool = Model(seed=1), tmp_path / "spool"
    with opened(spool) as store:
        store.save([model.update(1, 100)])
        before, committed = files_of(spool), dict(model.waiting)
        store.save([model.update(1, 100, 30_000)])
        torn = files_of(spool)["spool.db"][:20_000]
    restore(spool, before | {"spool.db": torn})
    with opened(spool) as store:
        assert ([each.last for each in store.found], store.unreadable) == ([1], [])
        assert load(store, model.acknowledged) == committed


@pytest.mark.parametrize("seed", range(3))
def test_a_blocked_stream_does_not_hold_the_space_of_others(tmp_path, monkeypatch, seed):
    """The process is also killed before some of its file operations."""
    model, spool, snapshots = Model(seed), tmp_path / "spool", []

    def interrupted(function):
        def call(*arguments, **options):
            if model.random.random() < 0.06:
                snapshots.append((files_of(spool), dict(model.waiting), dict(stored)))
            return function(*arguments, **options)

        return call

    with opened(spool) as store, monkeypatch.context() as patch:
        for name in "unlink", "rename", "replace":
            patch.setattr(os, name, interrupted(getattr(os, name)))
        for _ in range(300):
            stored = dict(model.written)
            for stream in 2, 3:
                least = max(model.acknowledged[stream], stored[stream] - 8)
                model.acknowledge(stream, model.random.randint(least, stored[stream]))
            store.save([model.update(1, 50), model.update(2, 20_000), model.update(3, 10, 900)])
            assert store.free_bytes > LIMIT // 8
        assert load(store, model.acknowledged) == model.waiting
        assert sum(map(len, files_of(spool).values())) == store.used_bytes
        assert len(files_of(spool)) < 30
    assert len(snapshots) > 20
    for files, waiting, stored in snapshots:
        restore(spool, files)
        with opened(spool) as store:
            loaded = load(store, {each.state.id: each.state.acknowledged for each in store.found})
            assert not store.unreadable
        assert len(loaded) == sum(each.last - each.state.acknowledged for each in store.found)
        assert all(loaded[key] == waiting[key] for key in waiting if key[1] <= stored[key[0]])


def test_a_block_that_cannot_be_written_is_left_behind(tmp_path, monkeypatch):
    model, pwrite = Model(seed=1), os.pwrite
    with opened(tmp_path) as store:
        store.save([model.update(1, 100)])
        worn, update = (tmp_path / "spool.db").stat(), model.update(1, 100)

        def failing(descriptor, data, position):
            if os.path.samestat(os.fstat(descriptor), worn):
                raise OSError(errno.EIO, "Input/output error")
            return pwrite(descriptor, data, position)

        monkeypatch.setattr(os, "pwrite", failing)
        with pytest.raises(OSError, match="Input/output error"):
            store.save([update])
        store.save([update])
    with opened(tmp_path) as store:
        assert load(store, model.acknowledged) == model.waiting


def test_a_later_format_is_refused_and_left_unchanged(tmp_path, monkeypatch):
    with monkeypatch.context() as patch, opened(tmp_path) as store:
        patch.setattr(frames, "VERSION", 3)
        store.save([Model(seed=1).update(1, 100)])
    files = files_of(tmp_path)
    with closing(Store(tmp_path)) as store, pytest.raises(OSError, match="format 3, not 2"):
        store.open()
    assert files_of(tmp_path) == files


@pytest.mark.parametrize("file", ["spool.db", "spool.db-wal"])
def test_bad_blocks_in_a_spool_of_version_1_are_reported_and_do_not_stop_it(tmp_path, file):
    model, spool = Model(seed=1, streams=1), tmp_path / "spool"
    files = write_version_1(spool, model)
    files = files if file.endswith("wal") else files_of(spool)
    recovered = []
    for start in range(0, len(files[file]), BLOCK):
        content = bytearray(files[file])
        content[start : start + BLOCK] = bytes(len(content[start : start + BLOCK]))
        restore(spool, files | {file: content})
        with opened(spool) as store:
            loaded = load(store, {1: 0})
            assert loaded.items() <= model.waiting.items()
            recovered.append(len(loaded))
            if not store.unreadable:
                assert [each.last for each in store.found] == [60], start
            new = Model(seed=2)
            store.save([new.update(2, 50)])
            assert load(store, {2: 0}) == new.waiting
    assert statistics.median(recovered) >= 50
