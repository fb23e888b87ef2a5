"""What a reader checks before it maps a slot, and what the seals prevent."""

import mmap
import os
import struct
import sys

import pytest

from orderwire.base import RemoteProtocolError
from orderwire.messaging.transport import shared_memory
from orderwire.messaging.transport.shared_memory import Mappings
from orderwire.net.framing import FrameBuffer

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="shared memory needs Linux")


@pytest.fixture
def slot():
    with shared_memory._new_slot(4_096) as created:
        yield created
        os.close(created.descriptor)


def test_a_reader_can_neither_write_nor_resize_a_slot(slot):
    for attempt in (
        lambda: mmap.mmap(slot.descriptor, 4_096),
        lambda: os.pwrite(slot.descriptor, b"x", 0),
        lambda: os.ftruncate(slot.descriptor, 0),
        lambda: os.ftruncate(slot.descriptor, 8_192),
    ):
        with pytest.raises(PermissionError):
            attempt()


def test_a_file_that_could_shrink_is_refused():
    descriptor = shared_memory._memfd()
    os.ftruncate(descriptor, 4_096)
    with pytest.raises(RemoteProtocolError, match="not sealed"):
        Mappings().add(1, descriptor)


@pytest.mark.parametrize("place", [(2, 0, 1), (1, 0, 4_097), (1, 4_096, 1), (1, 5, 0)])
def test_a_payload_must_lie_within_a_mapped_slot(slot, place):
    mappings = Mappings()
    mappings.add(1, os.dup(slot.descriptor))
    with pytest.raises(RemoteProtocolError, match="outside of slot"):
        mappings.view(*place)


def test_a_slot_is_released_with_the_last_part_of_its_view(slot):
    mappings = Mappings()
    mappings.add(1, os.dup(slot.descriptor))
    part = mappings.view(1, 0, 100)[10:20].cast("H")
    assert mappings.release() == []
    del part
    assert mappings.release() == [(1, True)]


@pytest.mark.parametrize("read_bytes", [7, 100, 1_000])
def test_a_lent_frame_stays_valid(read_bytes):
    header = struct.Struct("<IB")
    buffer = FrameBuffer(header, 1_000, size_bytes=256, lent_bytes_min=50)
    sent = [bytes([number]) * size for number, size in enumerate([100, 3, 200, 900, 130, 0, 150])]
    stream, kept = b"".join(header.pack(len(each) + 1, 0) + each for each in sent), []
    while stream:
        space = buffer.free_space()
        size = min(read_bytes, len(space), len(stream))
        space[:size], stream = stream[:size], stream[size:]
        kept += [view if view.readonly else bytes(view) for _, view in buffer.frames(size)]
    assert kept == sent
    assert sum(isinstance(each, memoryview) for each in kept) == 5
