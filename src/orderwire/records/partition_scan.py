"""The order and the progress of a `Merge`'s scan over several partitions."""

from orderwire.records.entries import Entry, ReadState


def scan_key(entry: Entry, partition: int) -> tuple[int, int, int]:
    """Return the key by which the scan chooses among the partitions' next records.

    The samples of a burst have one timestamp, so the sequence number orders those that are spread.
    """
    return entry.stamp, entry.sequence if entry.spread else 0, partition


def without_corrupt(missing: int, partitions: list[ReadState]) -> int:
    """Return how many missing samples were not already counted as corrupt offsets."""
    for each in partitions:
        counted = min(missing, each.corrupt)
        each.corrupt -= counted
        missing -= counted
    return missing


def has_scanned_history(partition: ReadState) -> bool:
    """Whether the scan has passed the initial end of every partition of this Kafka topic."""
    return all(each.scanned >= each.history for each in partition.siblings)


def is_ahead(entry: Entry, partition: ReadState, rescanning: list[ReadState]) -> bool:
    """Whether older records may be among those that are being fetched again."""
    for each in rescanning:
        passed = each is partition and entry.offset < each.position
        if not passed and not (each.queue and entry.stamp <= each.queue[0].stamp):
            return True
    return False
