"""Writes and reads the files of a spool, without a participant."""

import lzma
import math
import random
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import msgspec
from crc32c import crc32c

from orderwire import Persistent
from orderwire.records.records import Cause
from orderwire.records.samples import Envelope, Kept
from orderwire.spool.state import Chunk, StreamState, StreamUpdate
from orderwire.spool.store import Store

LIMIT = 1 << 20
"""The smallest spool, whose segments have 64 KiB."""
VERSION_1 = Path(__file__).parents[2] / "spool/spool-1.db.xz"


class Model:
    """Makes updates, and remembers the samples that are not acknowledged."""

    def __init__(self, seed, streams=3):
        self.random = random.Random(seed)
        self.written = dict.fromkeys(range(1, streams + 1), 0)
        self.acknowledged = dict(self.written)
        self.waiting = {}

    def update(self, stream, *sizes):
        state = StreamState(
            id=stream,
            topic=f"topic/{stream}",
            durability=Persistent(),
            source="ana",
            run="",
            process=0,
            schema=None,
            acknowledged=self.acknowledged[stream],
            offsets={0: self.acknowledged[stream]},
            topic_id="id",
            routing=None,
        )
        samples, causes = [], []
        for size in sizes:
            self.written[stream] = sequence = self.written[stream] + 1
            envelope = Envelope(self.random.randbytes(size), b"key", {"n": b"%d" % sequence})
            samples.append(Kept(sequence, envelope, -1, sum(self.written.values()), 0, 0))
            causes.append((Cause(99, sequence, "other", 5),))
            self.waiting[stream, sequence] = samples[-1], causes[-1]
        chunks = [Chunk(self.written[stream], samples, causes, list(sizes))] if sizes else []
        return StreamUpdate(stream, state, chunks)

    def acknowledge(self, stream, last):
        for sequence in range(self.acknowledged[stream] + 1, last + 1):
            del self.waiting[stream, sequence]
        self.acknowledged[stream] = last
        return self.update(stream)


def opened(directory):
    store = Store(directory, LIMIT)
    store.found = store.open()
    return closing(store)


def load(store, acknowledged):
    return {
        (stream, kept.sequence): (kept, causes)
        for stream, after in acknowledged.items()
        for chunk in store.load([(stream, after, math.inf)])[0]
        for kept, causes in zip(chunk.samples, chunk.causes, strict=True)
    }


def files_of(directory):
    return {each.name: each.read_bytes() for each in sorted(directory.iterdir())}


def restore(directory, files):
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    for name, content in files.items():
        (directory / name).write_bytes(content)


def payloads_in(files, directory):
    """Restore a spool's files in a directory, and return the payloads that await their upload."""
    restore(directory, files)
    with opened(directory) as store:
        loaded = load(store, {each.state.id: each.state.acknowledged for each in store.found})
    return [kept.envelope.data for kept, _ in loaded.values()]


def write_version_1(spool, model):
    """Store 60 samples in format 1. Return the files as a kill leaves them, with the SQLite log."""
    encode = msgspec.msgpack.encode
    stored = lzma.decompress(VERSION_1.read_bytes())
    restore(spool, {"spool.db": stored})
    with closing(sqlite3.connect(spool / "spool.db")) as database:
        database.execute("PRAGMA locking_mode = EXCLUSIVE")
        database.executescript("DELETE FROM chunks; DELETE FROM streams")
        database.execute("INSERT INTO streams VALUES (1, ?)", [encode(model.update(1).state)])
        for number in range(1, 61):
            data = encode(model.update(1, 700).chunks[0])
            row = number, len(data), number, crc32c(data), data
            database.execute("INSERT INTO chunks VALUES (1, ?, ?, ?, ?, ?)", row)
            if number % 15 == 0:
                database.commit()
        return files_of(spool)
