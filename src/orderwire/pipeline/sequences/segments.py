"""The arrivals that a commit record holds or names.

The newest are in the record itself. Older ones are in immutable files, which are merged when two
are of a similar size. A file is written before the record that names it, so crashes, takeovers and
restores treat the account exactly as they treat the rows.
"""

import uuid
from collections.abc import Callable, Iterable, Iterator

import msgspec
import numpy as np
from msgspec.structs import replace

from orderwire.base.tabular.locations import Location, put
from orderwire.pipeline.sequences.arrivals import NOTHING, Arrivals, union
from orderwire.pipeline.sequences.packing import FOLDER, CorruptAccountError
from orderwire.pipeline.sequences.past_writers import without_past_writers, without_unbroken_writers
from orderwire.pipeline.sequences.spans import Series

RECENT_SPANS_MAX = 64
MERGED_SPANS_MAX = 1_000_000
MERGED_SERIES_MAX = 20_000
"""A file with more is not merged again. Each run of a writer adds a series."""
_FULL = "-full"
"""Ends the name of a file with too many series."""


class Account(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A table's account after a commit."""

    files: tuple[tuple[str, int], ...] = ()
    """Names and numbers of spans, oldest first."""
    recent: bytes = b""
    dead_letters: int = 0
    """The rows that the dead-letter table should have."""
    is_derived: bool = False
    """Whether upserts, a transform, exclusions or expiry keep the rows from showing all records."""
    changed_ms: int | None = None
    """When an ingest last found that another program may have removed rows."""
    removed_rows: int = 0
    """The rows that other programs have removed, at least."""


class Segments:
    """The files of one table's account. Reading raises LakeError."""

    def __init__(self, table: Location) -> None:
        self.folder = table / FOLDER / "arrivals"
        self._written = "", NOTHING
        """The last file, which the next commit is likely to merge."""

    def load(self, account: Account) -> Arrivals:
        """Return all arrivals."""
        return union(self.parts(account), marks_repeats=True)

    def load_evidence(self, account: Account) -> Arrivals:
        """Like `load`, without the DDS writers that cannot show a gap."""
        return union(without_unbroken_writers(lambda: self.parts(account)), marks_repeats=True)

    def parts(self, account: Account) -> Iterator[Arrivals]:
        """Yield the arrivals of one file at a time, and then the recent ones."""
        for name, _ in account.files:
            yield self._read(name)
        yield self._recent(account)

    def added(self, account: Account, new: Iterable[Arrivals], batch: int) -> Account:
        """Store further arrivals durably, and return the account that a batch must record."""
        arrivals = union([self._recent(account), *new], marks_repeats=True)
        if arrivals.size <= RECENT_SPANS_MAX:
            return replace(account, recent=arrivals.encode() if arrivals.size else b"")
        files = list(account.files)
        while files and files[-1][1] <= min(2 * arrivals.size, MERGED_SPANS_MAX):
            if files[-1][0].endswith(_FULL):
                break
            arrivals = union([self._read(files.pop()[0]), arrivals], marks_repeats=True)
        if len(arrivals.series) > MERGED_SERIES_MAX:
            arrivals = without_past_writers(arrivals, (self._read(name) for name, _ in files))
        file = self._write(arrivals, batch, is_full=len(arrivals.series) > MERGED_SERIES_MAX)
        return replace(account, files=(*files, file), recent=b"")

    def extract(
        self, account: Account, is_wanted: Callable[[Series], bool], batch: int
    ) -> tuple[Account, Arrivals]:
        """Take some series and the recent arrivals out of an account, one file at a time."""
        files = []
        taken = []
        for name, size in account.files:
            part = self._read(name)
            wanted = np.array([is_wanted(series) for series in part.series])
            taken.append(part.only(wanted))
            if not wanted.any():
                files.append((name, size))
            elif not wanted.all():
                files.append(self._write(part.only(~wanted), batch, is_full=name.endswith(_FULL)))
        extracted = union([*taken, self._recent(account)], marks_repeats=True)
        return replace(account, files=tuple(files), recent=b""), extracted

    def _write(self, arrivals: Arrivals, batch: int, *, is_full: bool) -> tuple[str, int]:
        name = f"{batch}.{uuid.uuid4().hex}{_FULL if is_full else ''}"
        put(self.folder / name, arrivals.encode(), sync=True)
        self._written = name, arrivals
        return name, arrivals.size

    def _recent(self, account: Account) -> Arrivals:
        if not account.recent:
            return NOTHING
        return Arrivals.decode(account.recent, f"the account in {self.folder.parent.parent}")

    def _read(self, name: str) -> Arrivals:
        if name == self._written[0]:
            return self._written[1]
        file = self.folder / name
        try:
            return Arrivals.decode(file.read_bytes(), str(file))
        except FileNotFoundError:
            raise CorruptAccountError(f"{file} is missing") from None


def erased_folder(table: Location) -> Location:
    """Return where erasures list numbers. No restore undoes them, so no record names the files."""
    return table / FOLDER / "erased"


def load_erased(table: Location) -> Arrivals:
    """Return the numbers that were erased from a table's account. Raises LakeError."""
    files = erased_folder(table).glob("*.bin")
    return union(Arrivals.decode(file.read_bytes(), str(file)) for file in files)
