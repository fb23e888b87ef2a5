"""The history of the cuts that make up a replica's log. [S004:4.3]

The file gets one framed record per cut and is synced with the log, so a restarted replica knows how
far each lane is ordered. Older committed cuts are dropped, which keeps the file short.
"""

from collections.abc import Callable

import msgspec

from orderwire.broker.log.frames import pack_frame, read_frames
from orderwire.broker.log.storage import LogDamaged, LogFile, Storage, StorageError
from orderwire.broker.replication.lanes.messages import CutRecord

CUTS = "lane-cuts"
FILE_BYTES_MAX = 64 << 10
KEPT = 64
"""Uncommitted cuts that survive pruning. The log can be truncated only to a retained cut."""

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(CutRecord)


class CutHistory:
    """The cuts, oldest first; never empty. Only `LogFile.sync` may run in another thread."""

    def __init__(
        self, storage: Storage, log_end: int, epoch_below: Callable[[int], int] = lambda _: -1
    ) -> None:
        """Open the cuts of a log that ends at `log_end`. `epoch_below` returns the epoch of the
        batch before an offset. Raises StorageError, and LogDamaged if no cut fits the log."""
        self._storage = storage
        data = storage.read_file(CUTS)
        if data is None:
            if log_end > 0:
                raise LogDamaged(
                    f"the log ends at offset {log_end}, but there is no file {CUTS}: restore both "
                    "from a backup"
                )
            self.records = [CutRecord(-1, 0, 0, (), 0)]
            storage.replace_file(CUTS, b"".join(map(_framed, self.records)))
            self._file = storage.open(CUTS)
        else:
            self.records, good = read_cuts(data)
            self._file = storage.open(CUTS)
            if good < len(data):
                self._file.truncate(good)
            self._file.sync()
            # A cut that the log has only in part was never acknowledged.
            while len(self.records) > 1 and (
                self.records[-1].end_offset > log_end
                # A power failure left this older cut but erased those that wrote the log.
                or epoch_below(self.records[-1].end_offset) > self.records[-1].epoch
            ):
                self.records.pop()
            if not self.records or self.records[-1].end_offset > log_end:
                raise LogDamaged(
                    f"the log ends at {log_end}, before every cut of {CUTS}: restore it from a "
                    "backup"
                )
        self.safe = self.records[-1]
        """The newest cut that is durable together with its part of the log."""
        self.changes = 0
        self.synced = 0

    @property
    def last(self) -> CutRecord:
        """The newest cut."""
        return self.records[-1]

    @property
    def file(self) -> LogFile:
        """The file to sync. A rewrite replaces it."""
        return self._file

    def append(self, record: CutRecord) -> None:
        """Add a cut; durable after the next sync.  Raises StorageError."""
        data = _framed(record)
        size = self._file.size
        if size + len(data) > FILE_BYTES_MAX:
            self._prune()
            self.records.append(record)
            self._rewrite()
            return
        try:
            self._file.append(data)
        except StorageError:
            self._file.truncate(size)
            raise
        self.changes += 1
        self.records.append(record)
        if len(self.records) > 2 * KEPT:
            self._prune()

    def back_to(self, end_offset: int) -> CutRecord:
        """Durably drop the cuts that end above this offset, and return the newest one left."""
        while len(self.records) > 1 and self.records[-1].end_offset > end_offset:
            self.records.pop()
        self.safe = self.records[-1]
        self._rewrite()
        return self.safe

    def reset(self, record: CutRecord) -> None:
        """Durably replace the history with this one cut."""
        self.records = [record]
        self.safe = record
        self._rewrite()

    def _prune(self) -> None:
        """Prune: keep the newest committed, durable cut and the last `KEPT` after it."""
        committed = self.records[-1].committed
        first = 0
        for number, record in enumerate(self.records):
            if record.whole and record.end_offset <= committed:
                first = number
            if record is self.safe:
                break
        later = self.records[first + 1 :]
        self.records = [self.records[first], *later[-KEPT:]]

    def _rewrite(self) -> None:
        self._storage.replace_file(CUTS, b"".join(map(_framed, self.records)))
        self._file = self._storage.open(CUTS)
        self.changes += 1
        self.synced = self.changes


def _framed(record: CutRecord) -> bytes:
    return pack_frame(_encoder.encode(record))


def read_cuts(data: bytes) -> tuple[list[CutRecord], int]:
    """Return the intact records and the number of bytes that they occupy."""
    frames = list(read_frames(data))
    return [_decoder.decode(payload) for payload, _ in frames], frames[-1][1] if frames else 0
