"""A writer's latest samples per key."""

import logging
import struct
from bisect import bisect_right
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Protocol

import msgspec
from msgspec.structs import replace

from orderwire.base import Instant
from orderwire.messaging.persistent.meta import decode_meta
from orderwire.records.samples import Envelope, Kept
from orderwire.records.schemas import Schema

_LOG = logging.getLogger(__name__)

HISTORY_BYTES_MAX = 128 << 20
"""Limit of one writer's history. Beyond it, the oldest samples are evicted."""
PERSISTENT_BYTES_MAX = 16 << 20
"""The limit for a `Persistent` writer, whose keys may all differ."""
SAMPLE_OVERHEAD_BYTES = _OVERHEAD_BYTES = 512
"""Charged per sample, so that the limit also bounds the memory of many small ones."""

_RUN_BYTES_MAX = 512 << 10
"""Written samples that a history may hold in addition, before it indexes them."""
_LIST_DEPTH_MAX = 64
"""Up to this depth a key uses a list, which is much smaller than a deque."""

TAG = b"T"
META = struct.Struct("<cQQ")
"""`Sample.meta` of a live sample: `TAG`, the history's id and the sample's sequence number."""


def origin_of(meta: bytes | None) -> tuple[int, int] | None:
    """Return the history id and sequence number in a live sample's metadata."""
    if meta is not None and len(meta) == META.size and meta.startswith(TAG):
        _, history, sequence = META.unpack(meta)
        return history, sequence
    persistent = decode_meta(meta)
    return persistent[:2] if persistent and persistent[0] else None


class Deferred(Protocol):
    """A sample in another form."""

    def kept(self) -> Kept:
        """Convert it."""


class HistorySnapshot(msgspec.Struct, frozen=True, array_like=True):
    """A history at the moment when a reader was matched."""

    history: int
    topic: str
    live_from: int
    """Samples from this sequence number on reach the reader live."""
    samples: list[Kept]
    depth: int = 1
    first: int = 1
    """Sequence number of the first sample that the history has ever held."""
    repair: bool = False
    """Whether it has only samples that the reader has missed and requested."""
    schema: Schema | None = None


def _size(envelope: Envelope) -> int:
    size = envelope.size if envelope.headers else len(envelope.data) + len(envelope.key or b"")
    return size + SAMPLE_OVERHEAD_BYTES


class TransientHistory:
    """The last `depth` samples per key, in write order. Samples without a key share one."""

    def __init__(
        self, identity: int, topic: str, depth: int, *, persistent: bool = False, first: int = 1
    ) -> None:
        self.id = identity
        self._bytes_max = PERSISTENT_BYTES_MAX if persistent else HISTORY_BYTES_MAX
        self._warned = False
        self._evicted = 0
        self.on_next_add: Callable[[], None] | None = None
        self._topic = topic
        self.depth, self.first = depth, first
        self._samples: OrderedDict[int, Kept] = OrderedDict()
        self._by_key: dict[bytes | None, list[int] | deque[int]] = {}
        self._run: list[Kept | Deferred] = []
        """The latest samples. Most are replaced before the history is needed."""
        self._run_keys: list[bytes | None] = []
        self._bytes = self._run_bytes = 0
        self.end = 0
        """The sequence number after the newest sample; 0 before the first."""

    @property
    def evicted(self) -> int:
        """Samples removed because of the size limit."""
        self._store_run()
        return self._evicted

    def add(self, kept: Kept, size: int) -> None:
        """Append a sample of about `size` bytes."""
        self.append(kept, kept.sequence, kept.envelope.key, size)

    def append(self, sample: Kept | Deferred, sequence: int, key: bytes | None, size: int) -> None:
        """Like `add`, for a sample that is converted only if the history retains it."""
        self._run.append(sample)
        self._run_keys.append(key)
        self.end = sequence + 1
        self._run_bytes += size + _OVERHEAD_BYTES
        if self._run_bytes > _RUN_BYTES_MAX:
            self._store_run()
        if (notify := self.on_next_add) is not None:
            self.on_next_add = None
            notify()

    def _store_run(self) -> None:
        """Index the samples of the run that its later ones have not replaced."""
        counts: dict[bytes | None, int] = {}
        survivors = []
        for at in range(len(self._run) - 1, -1, -1):
            if (count := counts.get(key := self._run_keys[at], 0)) < self.depth:
                counts[key] = count + 1
                survivors.append(self._run[at])
        self._run, self._run_keys, self._run_bytes = [], [], 0
        for sample in reversed(survivors):
            self._add(sample if isinstance(sample, Kept) else sample.kept())

    def _add(self, kept: Kept) -> None:
        """Append a sample. The newest one is always kept."""
        self._samples[kept.sequence] = kept
        self._bytes += _size(kept.envelope)
        if (same_key := self._by_key.get(kept.envelope.key)) is None:
            same_key = [] if self.depth <= _LIST_DEPTH_MAX else deque()
            self._by_key[kept.envelope.key] = same_key
        same_key.append(kept.sequence)
        if len(same_key) > self.depth:
            self._remove_oldest(kept.envelope.key)
        while self._bytes > self._bytes_max and len(self._samples) > 1:
            self._remove_oldest(next(iter(self._samples.values())).envelope.key)
            self._evicted += 1

    def set_agreed(self, sequence: int, agreed: tuple[int, int]) -> None:
        """Record a sample's position in the total order."""
        if self._run:
            self._store_run()
        if (kept := self._samples.get(sequence)) is not None:
            kept.agreed = agreed

    def _remove_oldest(self, key: bytes | None) -> None:
        same_key = self._by_key[key]
        self._bytes -= _size(self._samples.pop(same_key[0]).envelope)
        del same_key[0]
        if not same_key:
            del self._by_key[key]

    def snapshot(self, now: Instant) -> HistorySnapshot:
        """Return the current contents."""
        self._store_run()
        if self._evicted and not self._warned:
            self._warned = True
            _LOG.warning(
                "the history of %r is full at %d bytes, so late readers miss its oldest samples; "
                "use fewer keys or a smaller depth, or write and read with Persistent()",
                self._topic,
                self._bytes_max,
            )
        samples = []
        for kept in reversed(list(self._samples.values())):
            # A sample that was never sent may predate the adoption of an earlier group time.
            if kept.number < 0 and kept.stamp > now:
                kept = self._samples[kept.sequence] = replace(kept, stamp=now)
            now = kept.stamp
            samples.append(kept)
        return HistorySnapshot(
            self.id, self._topic, self.end, samples[::-1], self.depth, self.first
        )

    def repair(self, ranges: Sequence[tuple[int, int]]) -> HistorySnapshot:
        """Return the samples in these ascending ranges of sequence numbers."""
        self._store_run()
        samples = self._samples
        if sum(max(0, end - first) for first, end in ranges) <= len(samples):
            wanted = [n for first, end in ranges for n in range(first, end) if n in samples]
        else:
            wanted = [
                n
                for n in samples
                if (at := bisect_right(ranges, n, key=itemgetter(0))) and n < ranges[at - 1][1]
            ]
        kept = [samples[n] for n in wanted]
        return HistorySnapshot(self.id, self._topic, 0, kept, self.depth, self.first, repair=True)

    def clear(self) -> None:
        """Free all samples."""
        self._samples.clear()
        self._by_key.clear()
        self._run.clear()
        self._run_keys.clear()
        self._bytes = 0
