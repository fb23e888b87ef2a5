"""The offsets of some ranges that the brokers have lost to corruption."""

from collections.abc import Callable, Sequence

from orderwire.pipeline.errors import CorruptLogError
from orderwire.pipeline.log.offsets import OffsetRange, Offsets, TopicPartition, refuse_unanswered
from orderwire.records.lost_offsets import RepairPendingError, find_lost_offsets


def lost_ranges(
    offsets_for_times: Callable[[Offsets], Offsets], read: Sequence[OffsetRange]
) -> list[OffsetRange]:
    """Return the lost parts of ranges of different partitions. Raises PipelineError."""

    def look_up(times: Offsets) -> Offsets:
        found = offsets_for_times(times)
        refuse_unanswered(times, found)
        return found

    wanted = {
        TopicPartition(topic, number): range(start, end) for topic, number, start, end in read
    }
    try:
        lost = find_lost_offsets(look_up, wanted)
    except RepairPendingError as error:
        raise CorruptLogError(f"{error}; retry when all its brokers are running") from None
    return sorted(OffsetRange(*where, offsets.start, offsets.stop) for where, offsets in lost)
