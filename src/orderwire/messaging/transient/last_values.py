"""A reader's record of each key's latest samples, which keeps a key from going back in time."""

from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Callable

import msgspec

from orderwire.messaging.samples import Sample
from orderwire.messaging.transient.history import HISTORY_BYTES_MAX, SAMPLE_OVERHEAD_BYTES

KEYS_BYTES_MAX = 2 * HISTORY_BYTES_MAX
"""Beyond this, the key that has been idle for longest is forgotten."""
OWED_BYTES_MAX = HISTORY_BYTES_MAX
"""Beyond this, the oldest samples that wait for space in the queue are abandoned."""

_Name = tuple[str, bytes | None]
"""Topic and key."""


class _Key(msgspec.Struct, gc=False):
    sequences: dict[int, list[int]]
    """History → its latest sequence numbers for this key, ascending."""
    rank: int
    history: int
    """The history that has the latest sample of all."""


class LastValues:
    """The keys that a reader has seen, and the latest samples that it still owes."""

    def __init__(self, *, agreed: bool) -> None:
        """`agreed`: arrival, instead of timestamps, orders the samples of different writers."""
        self._agreed = agreed
        self._keys: OrderedDict[_Name, _Key] = OrderedDict()
        self._bytes = self._owed_bytes = 0
        self.owed: OrderedDict[tuple[int, bytes | None], deque[Sample]] = OrderedDict()
        """History and key → samples that were dropped or repaired."""
        self._on_cancel: dict[bytes | None, Callable[[], None]] = {}
        """By `Sample.meta`, which identifies a sample."""

    def add(self, sample: Sample, history: int, sequence: int, depth: int) -> bool:
        """Record a sample, unless its writer's latest for that key is at least as new."""
        name, keys = (sample.topic, sample.key), self._keys
        if (key := keys.get(name)) is None:
            key = keys[name] = _Key({}, sample.stamp, history)
        if (sequences := key.sequences.get(history)) is None:
            sequences = key.sequences[history] = []
            self._bytes += _size(sample.key)
        elif sequence <= sequences[-1]:
            return False
        keys.move_to_end(name)
        sequences.append(sequence)
        if len(sequences) >= 2 * depth:  # a new list, because another thread may be reading
            key.sequences[history] = sequences[-depth:]
        if self._agreed or sample.stamp >= key.rank:
            key.rank, key.history = sample.stamp, history
        while self._bytes > KEYS_BYTES_MAX:
            (_, oldest), forgotten = keys.popitem(last=False)
            self._bytes -= len(forgotten.sequences) * _size(oldest)
        return True

    def is_kept(self, sample: Sample, history: int, sequence: int, depth: int) -> bool:
        """Whether a sample was recorded and is among its writer's last `depth` for its key."""
        key = self._keys.get((sample.topic, sample.key))
        sequences = key.sequences.get(history, []) if key else []
        at = bisect_left(sequences, sequence)
        return len(sequences) - depth <= at < len(sequences) and sequences[at] == sequence

    def owe(self, sample: Sample, history: int, lost: Callable[[], None] | None = None) -> None:
        """Keep a sample until there is space for it in the queue; call `lost` if it is not."""
        if lost is not None:
            self._on_cancel[sample.meta] = lost
        self.owed.setdefault((history, sample.key), deque()).append(sample)
        self._owed_bytes += len(sample.data) + _size(sample.key)
        while self._owed_bytes > OWED_BYTES_MAX and len(self.owed) > 1:
            self.cancel(*next(iter(self.owed)))

    def cancel(self, history: int, key: bytes | None) -> None:
        """Discard the samples owed for a key."""
        samples = self.owed.pop((history, key), ())
        self._owed_bytes -= sum(len(each.data) + _size(key) for each in samples)
        for each in samples:
            if (lost := self._on_cancel.pop(each.meta, None)) is not None:
                lost()

    def first(self) -> Sample | None:
        """Return the oldest sample owed, skipping keys that another writer has since updated."""
        while self.owed:
            (history, name), samples = next(iter(self.owed.items()))
            key = self._keys.get((samples[0].topic, name))
            if name is None or key is None or key.history == history:
                return samples[0]
            self.cancel(history, name)
        return None

    def remove_first(self) -> None:
        """Remove the sample that `first` has returned."""
        name, samples = next(iter(self.owed.items()))
        self._on_cancel.pop(samples[0].meta, None)
        self._owed_bytes -= len(samples.popleft().data) + _size(name[1])
        if not samples:
            del self.owed[name]


def _size(key: bytes | None) -> int:
    return SAMPLE_OVERHEAD_BYTES + len(key or b"")
