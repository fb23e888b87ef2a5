"""Stores a batch of an internal topic twice, where no earlier record could stand in for it.

A header on the first record distinguishes the two.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from orderwire.broker.log.empty import is_placeholder
from orderwire.broker.wire.batch import walk
from orderwire.broker.wire.records import KafkaRecord, build_batch, records_of_batch

_FIRST = (("orderwire-copy", b"1"),)
_SECOND = (("orderwire-copy", b"2"),)


def build_copies(records: list[KafkaRecord]) -> bytearray:
    """Build two consecutive batches with these records."""
    data = bytearray()
    for headers in (_FIRST, _SECOND):
        data += build_batch([replace(records[0], headers=headers), *records[1:]])
    return data


def records_and_losses(chunks: Iterable[bytes]) -> Iterator[KafkaRecord | range]:
    """Yield a log's records once each and, in their place, the lost offsets without a copy."""
    lost = range(0)
    covered_until = 0  # the end of the second copy of the last first one
    for data in chunks:
        for at, header in walk(data):
            start, end = max(header.base_offset, covered_until), header.last_offset + 1
            if is_placeholder(header):
                lost = range(lost.start if lost else start, end)
                continue
            records = records_of_batch(data, at)
            first = next(records, None)
            if first is None:
                continue
            if first.headers == _SECOND:
                if end == covered_until:
                    continue
                lost = lost[: -header.count]
            covered_until = end + header.count if first.headers == _FIRST else 0
            if lost:
                yield lost
                lost = range(0)
            yield first
            yield from records
    if lost:
        yield lost
