"""Keeps the responses about a log with holes from looking right when they may be wrong."""

from orderwire.broker.log import PartitionLog, Refused
from orderwire.broker.log.holes import Hole
from orderwire.broker.wire.batch import CONTROL
from orderwire.kafka.error_codes import ErrorCode

_IN_DOUBT = Refused(ErrorCode.CORRUPT_MESSAGE, "the outcome of a transaction is lost")


def has_doubts(log: PartitionLog) -> bool:
    """Return whether `committed_limit` may differ from the last stable offset."""
    return bool(log.holes.all or log.producers.transactions.in_doubt)


def _stall(log: PartitionLog) -> Refused | None:
    """Return an error if the outcome or the marker of the oldest open transaction may be lost."""
    transactions = log.producers.transactions
    producer_id, oldest = next(iter(transactions.open.items()), (-1, log.end_offset))
    if producer_id in transactions.in_doubt:
        return _IN_DOUBT
    holes = (hole for hole in log.holes.all if not hole.settled and oldest < hole.start)
    return next((hole.refusal() for hole in holes), None)


def committed_end(log: PartitionLog, high_watermark: int) -> int:
    """Return the end that a read_committed consumer must reach before it has everything."""
    if has_doubts(log) and _stall(log) is not None:
        return high_watermark
    return log.last_stable_offset(high_watermark)


def committed_limit(log: PartitionLog, offset: int, high_watermark: int) -> int | Refused:
    """Return how far the outcomes of transactions are certain from `offset` on, or an error."""
    limit = log.last_stable_offset(high_watermark)
    if limit <= offset < high_watermark and (stall := _stall(log)) is not None:
        return stall
    for hole in log.holes.all:
        if hole.unsettled_from is not None and offset < hole.end:
            if hole.unsettled_from <= offset:
                return hole.refusal()
            limit = min(limit, hole.unsettled_from)
    return limit


def hole_before(log: PartitionLog, offset: int) -> Hole | None:
    """Return an unskipped hole with no record between it and `offset`. Raises LogDamaged.

    If a search by time arrives at this offset, the right result may be in that hole.
    """
    earlier = [hole for hole in log.damaged_ranges if hole.start < offset and not hole.skipped]
    if not earlier:
        return None
    between = log.batches(earlier[-1].end, offset)
    if any(each.count and not each.attributes & CONTROL for each in between):
        return None
    return earlier[-1]
