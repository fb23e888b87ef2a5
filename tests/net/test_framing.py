"""Frames come out the same however the stream is split into reads."""

from random import Random
from struct import Struct

import pytest

from orderwire.net.framing import FrameBuffer

HEADER = Struct("<IB")


@pytest.mark.parametrize("seed", range(10))
def test_frames_survive_any_split(seed):
    rng = Random(seed)
    sent = [(kind, rng.randbytes(rng.choice([0, 1, 11, 16, 300]))) for kind in range(50)]
    stream = b"".join(HEADER.pack(len(content) + 1, kind) + content for kind, content in sent)
    in_place, copying = (FrameBuffer(HEADER, 301, size_bytes=size) for size in (16, 0))
    read, fed = [], []
    while stream:
        space = in_place.free_space()
        count = rng.randint(1, min(len(space), len(stream)))
        space[:count] = stream[:count]
        read += [(kind, bytes(content)) for kind, content in in_place.frames(count)]
        fed += [(kind, bytes(content)) for kind, content in copying.feed(stream[:count])]
        stream = stream[count:]
    assert read == fed == sent
    assert in_place.held_bytes == copying.held_bytes == 0


def test_a_large_frame_gets_memory_as_it_arrives_and_releases_it():
    buffer = FrameBuffer(HEADER, 1 << 30, size_bytes=16)
    buffer.free_space()[:5] = HEADER.pack(9 << 20, 7)
    frames = list(buffer.frames(5))
    assert len(buffer.free_space()) < 4 << 20
    while not frames:
        frames = list(buffer.frames(len(buffer.free_space())))
    assert [(kind, len(content) + 1) for kind, content in frames] == [(7, 9 << 20)]
    assert len(buffer.free_space()) == 16
