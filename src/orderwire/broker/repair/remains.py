"""What the bytes of a corrupt batch still prove about transaction markers."""

from typing import NamedTuple

from orderwire.broker.log.storage import LogFile
from orderwire.broker.wire.batch import (
    CONTROL,
    HEADER_BYTES,
    MAGIC,
    NO_PRODUCER,
    crc_matches,
    read_header,
)
from orderwire.broker.wire.marker import Marker, build_marker, read_marker

_MARKER_BYTES = len(build_marker(Marker(0, 0, False, 0), 0))


class Remains(NamedTuple):
    """A run of corrupt bytes, which held the offsets from `start` up to `end`."""

    start: int
    end: int
    file: LogFile
    position: int
    size: int

    def corrected_marker(self, leader_epoch: int) -> bytes | None:
        """Return the marker from which the bytes differ in one bit, if there is one.

        At this length, any two batches with a valid checksum differ in several bits.
        """
        if self.size != _MARKER_BYTES or self.end <= self.start:
            return None
        corrupt = int.from_bytes(self.file.read(self.position, self.size), "big")
        expected = self.start, self.size, leader_epoch, MAGIC
        for bit in range(8 * self.size):
            batch = (corrupt ^ (1 << bit)).to_bytes(self.size, "big")
            header = read_header(batch)
            found = header.base_offset, header.size_bytes, header.leader_epoch, header.magic
            if found == expected and crc_matches(batch, 0, self.size, header.crc):
                return None if read_marker(batch) is None else batch
        return None

    def is_one_data_batch(self) -> bool:
        """Whether they certainly held no marker. Any field may be wrong, so two must agree."""
        if self.size < HEADER_BYTES:
            return False
        offsets = self.end - self.start
        is_at_end = self.position + self.size == self.file.size
        if offsets == 1 and self.size != _MARKER_BYTES and not is_at_end:
            return True
        header = read_header(self.file.read(self.position, HEADER_BYTES))
        signs_of_one_batch = [
            header.size_bytes == self.size,
            header.last_offset_delta + 1 == offsets,
            header.count == offsets,
        ]
        if sum(signs_of_one_batch) < 2:
            return False
        has_data_producer = header.base_sequence >= 0 or header.producer_id == NO_PRODUCER
        return offsets > 1 or (has_data_producer and not header.attributes & CONTROL)
