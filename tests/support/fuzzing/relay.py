"""Messages between the total-order relay and its members."""

from collections import Counter

import msgspec

from orderwire.messaging.total.sockets import frames
from orderwire.messaging.total.sockets.pack import decode_pack, encode_pack
from orderwire.messaging.total.sockets.pdus import (
    Resequencer,
    common_destinations,
    cut_for,
    decode_pdus,
    encode_pdu,
    framed_pdus,
    read_route,
    with_route,
)
from orderwire.net.identity import Identity


def seeds():
    pack = encode_pack(300, [b"a", b"b" * 130])
    pdus = b"".join(encode_pdu(1, with_route(pack, 0b101, size)) for size in (0, 2))
    yield frames.encode_join(frames.RelayCall(1, 2, 3), 7)
    yield frames.encode_welcome(frames.RelayWelcome(1, ("239.1.2.3", 7), 0.5, 2, 0b101))
    yield frames.encode_refused(frames.RelayRefusal(1, "reason"))
    yield frames.encode_up(frames.Up(1, 1, 3, 4)) + pdus
    yield frames.encode_down(1, 2) + pdus
    holder = (1, 2, Identity("ana", ("a/*",), (), True))
    yield msgspec.msgpack.encode(frames.RelayRoster(1, b"\2", [holder]))


def parse(data):
    if data[0] != frames.MAGIC[0]:
        for _, _, identity in frames.decode_roster(data).holders:
            assert Identity.from_uris(identity.uris()).restricted == identity.restricted
        return
    decode, pdus_at = {
        frames.WELCOME: (frames.decode_welcome, len(data)),
        frames.REFUSED: (frames.decode_refused, len(data)),
        frames.UP: (frames.decode_up, frames.UP_HEAD_BYTES),
        frames.DOWN: (frames.decode_down, frames.DOWN_HEAD_BYTES),
    }.get(frames.kind_of(data), (frames.decode_join, len(data)))
    decode(data)
    if frames.kind_of(data) == frames.UP:
        framed_pdus(data, pdus_at, 1)
        if common_destinations(data, pdus_at) & 1:
            assert cut_for(data, pdus_at, [0]) == {0: data}
    pdus = Resequencer(Counter())
    pdus.add(1, data, decode_pdus(data, pdus_at))
    for _, _, routed in pdus.ready():
        decode_pack(routed[read_route(routed, 0, len(routed))[1] :])
