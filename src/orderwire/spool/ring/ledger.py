"""The ledger, format 1: a ring's windows, transfers, losses and stream histories.

A file has `MAGIC` and then a `RingLedger` as MessagePack in a zlib stream, which has a checksum.
There are two equal files, so that one bad block loses no window.

A *stamp* is a group time. Adding the `offset_ns` of its timeline gives the record time.
"""

import logging
import zlib
from functools import lru_cache
from pathlib import Path

import msgspec

from orderwire.base.files import write_atomically
from orderwire.base.intervals import Interval
from orderwire.base.parsing import UNREADABLE
from orderwire.records.routing import RouterState
from orderwire.records.status.records import Drop
from orderwire.spool.timeline import Timeline, TimelineState

_LOG = logging.getLogger(__name__)

MAGIC = b"orderwire-ring-1\n"
FILES = "ledger", "ledger.copy"
"""In the order in which they are written."""


class KeptHistory(msgspec.Struct, array_like=True):
    """One kept stream, also after its samples were overwritten. Its stamps strictly increase."""

    id: int
    name: str
    timeline: TimelineState
    first_stamp: int
    last: int = 0
    """The sequence number of its last sample, whose stamp is `last_stamp`."""
    last_stamp: int = 0
    longest_pause_ns: int = 0
    """Between two samples. It gives a lower bound for the samples in an overwritten interval."""
    requested: list[Interval] = []
    """The stamps whose samples are in a transfer or a reported loss. None is requested twice."""

    def is_requested(self, stamp: int) -> bool:
        """Return whether `requested` includes a stamp."""
        return any(start <= stamp <= end for start, end in reversed(self.requested))


class Latch(msgspec.Struct, array_like=True):
    """Marks a kept stream as that of one latched writer. See `KeptState` for the first fields."""

    writer: str
    session: int
    end: int | None = None
    """The stamp after which the stream's last samples are no longer valid; `None` while they
    are."""
    depth: int = 1
    """How many of its samples are valid at once."""


class Window(msgspec.Struct, array_like=True):
    """The stamps that a request, or a series of overlapping triggers, asks for."""

    id: int
    start: int
    end: int
    is_trigger: bool
    timeline: TimelineState = TimelineState()
    topics: tuple[str, ...] = ()
    is_open: bool = True
    has_match: bool = False
    samples: int = 0
    """See `WindowStatus` for these three."""


class TransferProgress(msgspec.Struct, frozen=True, array_like=True):
    """The fields of a transfer's `StreamState` that change."""

    timeline: TimelineState
    acknowledged: int = 0
    offsets: dict[int, int] | None = None
    topic_id: str = ""
    routing: RouterState | None = None
    arrival_limit_ms: int = 0


class RingTransfer(msgspec.Struct, array_like=True):
    """The samples `first` to `last` of a kept stream: all that it has from `start` to `end`."""

    id: int
    """That of its stream in the log."""
    stream: int
    window: int
    """The transfer can grow while this window is open."""
    first: int
    last: int
    start: int
    end: int
    progress: TransferProgress

    @property
    def waiting(self) -> range:
        """The kept stream's sequence numbers that must not be overwritten yet."""
        return range(self.first + self.progress.acknowledged, self.last + 1)


class RequestPosition(msgspec.Struct, frozen=True, array_like=True):
    """The position of the next request to read in the Kafka topic of requests."""

    topic_id: str = ""
    offset: int = 0


class RingLedger(msgspec.Struct):
    """All that a ring stores besides its samples.

    Each dictionary is keyed by id, oldest first.
    """

    streams: dict[int, KeptHistory] = {}
    windows: dict[int, Window] = {}
    transfers: dict[int, RingTransfer] = {}
    losses: list[Drop] = []
    """With record times. Each stays here until the log has a status with it."""
    position: RequestPosition = RequestPosition()
    forgotten_ns: int | None = None
    """Up to this record time, it is no longer known which overwritten samples were uploaded."""
    latches: dict[int, Latch] = {}
    """By stream. A ledger of release 0.6.0 lacks them; the segments then restore them."""


@lru_cache(1_024)
def offset_ns(timeline: TimelineState) -> int:
    """Return record time minus stamp."""
    return Timeline(timeline).record_ns(sequence=1, stamp=0)


def write_ledger(directory: Path, ledger: RingLedger) -> None:
    """Replace both ledger files, and wait for the disk. Raises OSError."""
    content = MAGIC + zlib.compress(msgspec.msgpack.encode(ledger), 1)
    for name in FILES:
        write_atomically(directory / name, content, sync=True)


def read_ledger(directory: Path) -> RingLedger | None:
    """Return the first intact copy of the ledger, if any. Raises OSError for a later format."""
    first_lines = []
    for path in (directory / name for name in FILES):
        try:
            first_line, _, packed = path.read_bytes().partition(b"\n")
            content = zlib.decompress(packed)
            if first_line + b"\n" == MAGIC:
                return msgspec.msgpack.decode(content, type=RingLedger)
            first_lines.append(first_line)
        except FileNotFoundError:
            pass
        except (OSError, zlib.error, *UNREADABLE) as error:
            _LOG.warning("cannot read %s: %s", path, error)
    if len(first_lines) == len(FILES) and len(set(first_lines)) == 1:
        raise OSError(f"it has format {first_lines[0][:40]!r}; upgrade Orderwire")
    return None
