"""A buffer of merged segments, through the compiled parser into one reassembly."""

from orderwire.messaging.transport import frames, segments

HEADER = frames.data_head(frames.Way(1, 2, 3, 0), 0, 0, 1, frames.LONG | frames.COUNTED)


def seeds():
    for pdu, count in (b"2 halves", 2), (b"three parts", 3), (bytes(20), 20):
        parts = segments.cut(HEADER, pdu, count)
        stride = len(parts[0])
        for order in parts, parts[::-1], parts[1:]:
            yield bytes((stride,)) + b"".join(part.ljust(stride, b"\0") for part in order)


def parse(data):
    stride, buffer = data[0], bytearray(data[1:])
    at, assembly = 0, None
    while at < len(buffer):
        run = segments.SegmentRun(buffer, at, len(buffer), stride)
        assembly = assembly or segments.Assembly(run, 0)
        pdu = assembly.add(run)
        assert pdu is None or len(pdu) == run.size
        at += stride * len(run.parts)
