"""Discovery messages, announcements, summaries, stream frames and ZooKeeper entries."""

import typing

from fuzzing.examples import example
from orderwire.messaging.discovery.core import map_codec, messages, summaries
from orderwire.messaging.discovery.core.maps import (
    EndpointData,
    EndpointKind,
    Map,
    ParticipantData,
    difference,
)
from orderwire.messaging.discovery.sockets.frames import (
    VERSION,
    DiscoveryHello,
    FrameKind,
    FrameSplitter,
    frame,
)
from orderwire.messaging.discovery.sockets.zookeeper_entries import ZnodeEntry

ANA = ParticipantData("guid", "ana")
ENDPOINTS = [
    EndpointData(key, EndpointKind(key % 2), f"robot/{key}", "Pose", qos=(("order", "fifo"),))
    for key in range(4)
]
OLD, NEW = Map.of(ANA, ENDPOINTS[:2]), Map.of(ANA, ENDPOINTS[1:])
MAP = map_codec.encode_map(OLD)
SUMMARY = summaries.encode_summary(summaries.summary_of(1, OLD.endpoints, participant=ANA))


def announcement(full, *deltas):
    record = messages.MapRecord(1, full, deltas)
    map_codec.partial(record, lambda topic: topic.endswith("1"))
    map_codec.decode(record)


def stream(data):
    reader = FrameSplitter(4_096)
    for part in (data[: len(data) // 2], data[len(data) // 2 :]):
        for kind, content in reader.feed(part):
            if kind == FrameKind.HELLO:
                DiscoveryHello.decode(content)


PARSERS = (
    messages.decode,
    announcement,
    lambda data: announcement(MAP, data),
    lambda data: summaries.decode_summary(messages.MapRecord(1, data)),
    lambda data: summaries.decode_summary(messages.MapRecord(1, SUMMARY, (data,))),
    stream,
    lambda data: ZnodeEntry.parse(data.decode(errors="replace")),
)


def seeds():
    for kind in typing.get_args(messages.Message):
        yield b"\0" + messages.encode(example(kind))
    for selector, data in ((b"\1", MAP), (b"\2", map_codec.encode_delta(difference(OLD, NEW)))):
        yield selector + data
        yield selector + b"\x10" + map_codec.plain_form(data)  # not compressed
    yield b"\3" + SUMMARY
    newer = summaries.encode_summary(summaries.summary_of(2, NEW.endpoints))
    yield b"\4" + summaries.CompactSummaries().difference(SUMMARY, newer)
    hello = frame(FrameKind.HELLO, DiscoveryHello(VERSION, "domain", "a:1", "b:2", 3, 4).encode())
    yield b"\5" + hello + frame(FrameKind.FIRST, b"\4\0\0\0ab") + frame(FrameKind.NEXT, b"cd")
    hello = frame(
        FrameKind.HELLO, DiscoveryHello(VERSION, "domain", "a:1", "b:2", 3, 4, True).encode()
    )
    yield b"\5" + hello + frame(FrameKind.BYE) + frame(FrameKind.BYE_ACK)
    yield b"\6" + b"127.0.0.1:7400,nonce,a,b,0000000001"


def parse(data):
    PARSERS[data[0] % len(PARSERS)](data[1:])
