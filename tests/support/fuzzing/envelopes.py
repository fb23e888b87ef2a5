"""Message payloads: bursts, their topic fields and total-order entries."""

import struct

from orderwire.messaging import envelopes
from orderwire.messaging.bursts.receiving import BurstDelivery
from orderwire.messaging.causal.core import bursts
from orderwire.messaging.causal.core.pdu import Delivered
from orderwire.messaging.subscriptions import name_prefix, read_name
from orderwire.messaging.total import payload
from orderwire.messaging.total.durable import reports, splitting
from orderwire.messaging.total.fragments import Defragmenter
from orderwire.records.durability import Persistent

STAMP = 1 << 40


def burst(data):
    whole = Delivered(1, 0, STAMP, STAMP, data, 1, 0)

    def route(*_):
        return "topic", ("reader",), None

    samples = BurstDelivery(whole, "ana", 1, STAMP, None, 0, route, route).samples["reader"]
    messages = bursts.messages_of(memoryview(data), STAMP)
    expected = [(stamp, each) for _, stamp, batch in messages for each in batch]
    assert [(sample.stamp, sample.data) for sample in samples] == expected
    bursts.split(whole, messages, 1_000)


def fragments(data):
    defragmenter = Defragmenter()
    for fragment in data.split(b"||", 2):
        defragmenter.add(1, fragment)


def report(data):
    if isinstance(entry := payload.decode(data), payload.WriteEntry):
        reports.decode_report(entry)


PARSERS = (
    burst,
    lambda data: envelopes.unpack_envelopes(data, 0),
    payload.decode,
    read_name,
    fragments,
    payload.decode_starts,
    report,
    lambda data: splitting.decode_bodies(data, 0),
)


def seeds():
    envelope = envelopes.Envelope(b"data", b"key", {"unit": b"bar"}, b"meta")
    [(wrapped, *_)] = envelopes.pack_envelopes([envelope] * 2, 1_000)
    builder = bursts.BurstBuilder(1_000)
    builder.start(0, STAMP, 1_000)
    headers = envelopes.encode_headers(envelope.headers)
    builder.add(b"\2", b"a", None, None, None, STAMP, False)
    builder.add(b"\x82\1", b"", b"key", headers, None, STAMP + 5_000, False)
    builder.add(name_prefix("a/b", 0) + b"\4", b"bc", None, None, b"meta", STAMP + 5_000, True)
    whole = b"".join(builder.finish())
    yield b"\0" + whole
    yield b"\0" + bursts.divide(whole, builder.stamp, [1, 2, 2], 3)[1][0]
    yield b"\1" + wrapped
    yield b"\2" + payload.encode_greeting(payload.Greeting(1, "ana", bytes(9)))
    yield b"\2" + payload.head("a/b", several=True) + payload.encode_stamp(STAMP) + wrapped
    yield b"\3" + name_prefix("a/b", 0)
    yield b"\4" + b"||".join(struct.pack("<BII2s", 1, at, 4, b"ab") for at in (0, 2))
    yield b"\5" + payload.encode_starts([payload.SequenceStart(1, 2)])
    info = reports.StreamInfo(1, "a/b", Persistent(partitions=2), "", None, b"", False)
    yield b"\6" + reports.encode_report(
        reports.DurableReport((info,), (reports.LoggedUpTo(1, 2, {0: 3}),))
    )
    yield b"\7" + splitting.BODIES + b"\x91\xc4\x02ab"


def parse(data):
    PARSERS[data[0] % len(PARSERS)](data[1:])
