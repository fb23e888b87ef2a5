"""A pub/sub stream: framing, the handshake, keys, and control messages applied to a Matching."""

import struct
import typing

from fuzzing.examples import example
from orderwire.messaging import control
from orderwire.messaging.matching import Matching
from orderwire.messaging.transport import version
from orderwire.messaging.transport.stream import PeerStream, StreamHello, StreamKind
from orderwire.net.security.records import Opener


class Owner:
    def __init__(self):
        self.matching = Matching(0, ("ana", "ben"), "name", lambda *_: None)
        self.matching.declare("name", "name")
        self.matching.connected(1)

    def stream_frame(self, stream, kind, content):
        if kind == StreamKind.HELLO:
            version.other_version(content)
            StreamHello.decode(content)
        elif kind == StreamKind.KEY:
            Opener(content[1:])
        else:
            self.matching.control(1, content)

    def stream_batch(self, stream):
        pass


def frame(kind, content):
    return struct.pack("<IB", len(content) + 1, kind) + content


def seeds():
    yield frame(StreamKind.HELLO, StreamHello(1, 2, 3).encode()) + frame(StreamKind.KEY, bytes(37))
    state = control.Declarations(
        control.PROTOCOL_VERSION, "name", (example(control.Declare),), False, True
    )
    valid = {
        control.Declarations: state,
        control.ControlBatch: control.ControlBatch([control.encode(state)]),
    }
    for kind in typing.get_args(control.Message):
        messages = (state, valid.get(kind) or example(kind))
        yield b"".join(frame(StreamKind.CONTROL, control.encode(each)) for each in messages)


def parse(data):
    stream = PeerStream(Owner())
    for part in (data[: len(data) // 2], data[len(data) // 2 :]):
        stream.get_buffer(-1)[: len(part)] = part
        stream.buffer_updated(len(part))
        if stream.failed:
            raise stream.failed
