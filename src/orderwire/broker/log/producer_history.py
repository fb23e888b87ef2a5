"""Recent snapshots of a log's producer state, so that a truncation replays only a few batches."""

from orderwire.broker.log.producers import ProducerTable

SNAPSHOT_BATCHES = 2_048
"""Batches between two snapshots; more if the state is large."""
_BYTES_PER_BATCH = 8
"""A snapshot is followed by at least one batch for this many of its bytes."""
_BYTES_MAX = 64 << 10
_OVERHEAD_BYTES = 100
_RECENT = 4
"""This many snapshots are kept whatever their size."""

Snapshots = list[tuple[int, bytes]]
"""Offsets, ascending, with the encoded state of the batches before each."""


class ProducerHistory:
    """Held in memory. Checkpoints and clean stops save it, and a recovery scan extends it."""

    def __init__(self, snapshots: Snapshots | None = None) -> None:
        self.snapshots = snapshots or []
        self.batches_left = SNAPSHOT_BATCHES
        """Until `add` is due."""

    def add(self, producers: ProducerTable, offset: int) -> None:
        """Take a snapshot, and halve the older ones if there are too many."""
        snapshots, data = self.snapshots, producers.to_bytes(offset)
        snapshots.append((offset, data))
        self.batches_left = max(SNAPSHOT_BATCHES, len(data) // _BYTES_PER_BATCH)
        if sum(len(each) + _OVERHEAD_BYTES for _, each in snapshots) > _BYTES_MAX:
            del snapshots[: -max(len(snapshots) // 2, _RECENT) : 2]

    def cut(self, start: int, end: int) -> None:
        """Keep the snapshots from `start` to `end`."""
        self.snapshots = [each for each in self.snapshots if start <= each[0] <= end]
        self.batches_left = min(self.batches_left, SNAPSHOT_BATCHES // 2)
