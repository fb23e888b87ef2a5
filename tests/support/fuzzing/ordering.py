"""PDUs of every ordering algorithm, selected by the first byte, and of the total order."""

import typing
from contextlib import suppress

from fuzzing.examples import example
from orderwire.base import Send, ms
from orderwire.messaging.causal.core.catalog import ALGORITHMS
from orderwire.messaging.causal.core.pdu import Multicast
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire.messaging.total.core.pdu import Data, Pdu
from orderwire.messaging.total.core.st_codec import PLAIN_MEMBERS_MAX, HeaderLost, TachikawaSTCodec

SETTINGS = OrderingSettings(members=4, lifetime_ns=ms(250), max_cb=3)
ENTRIES = list(ALGORITHMS.values())
CODECS = [entry.codec(0, SETTINGS) for entry in ENTRIES]
VECTOR = (1,) * (PLAIN_MEMBERS_MAX + 1)
SENDER = TachikawaSTCodec()
FULL, DELTA = (SENDER.encode(Data((1, 1), n, 0, VECTOR, VECTOR, 0)) for n in (1, 2))


def seeds():
    for index, entry in enumerate(ENTRIES):
        cores = [entry.create(member, SETTINGS) for member in range(4)]
        for step in range(6):
            source, now = 1 + step % 3, ms(1_000 + step)
            for effect in cores[source].submit(Multicast(b"x", 0b1111 ^ 1 << source), now):
                if isinstance(effect, Send) and effect.to:
                    cores[effect.to].receive(source, effect.pdu, now)
                elif isinstance(effect, Send):
                    yield bytes([index]) + entry.codec(source, SETTINGS).encode(effect.pdu)
    for kind in typing.get_args(Pdu):
        yield b"\xff" + TachikawaSTCodec().encode(example(kind))
    yield b"\xfe" + DELTA


def parse(data):
    if data[0] < 0xC0:
        CODECS[data[0] % len(CODECS)].decode(data[1:])
        return
    codec = TachikawaSTCodec()
    if data[0] == 0xFE:
        codec.decode(1, FULL)
    with suppress(HeaderLost):
        codec.decode(1, data[1:])
