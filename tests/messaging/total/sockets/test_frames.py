"""The datagrams of a 1C channel, and what makes them."""

from random import Random

import pytest

from orderwire.base import RemoteProtocolError
from orderwire.messaging.total.sockets.batch import PduBatch
from orderwire.messaging.total.sockets.frames import (
    DOWN,
    DOWN_HEAD_BYTES,
    HELLO,
    NUMBER_MAX,
    REFUSED,
    UP,
    UP_HEAD_BYTES,
    VERSION,
    WELCOME,
    RelayCall,
    RelayRefusal,
    RelayWelcome,
    Up,
    decode_down,
    decode_join,
    decode_refused,
    decode_up,
    decode_welcome,
    encode_down,
    encode_join,
    encode_refused,
    encode_up,
    encode_welcome,
    kind_of,
)
from orderwire.messaging.total.sockets.pack import decode_pack, encode_pack
from orderwire.messaging.total.sockets.pdus import decode_pdus, encode_pdu


def test_every_frame_round_trips() -> None:
    call = RelayCall(NUMBER_MAX, 4_095, 7)
    data = encode_join(call, 7_500)
    assert (kind_of(data), decode_join(data)) == (HELLO, (call, VERSION, 7_500))
    for multicast in (None, ("239.1.2.3", 7_501)):
        welcome = RelayWelcome(5, multicast, 0.02, 9, 1 << 4_095 | 1)
        data = encode_welcome(welcome)
        assert (kind_of(data), decode_welcome(data)) == (WELCOME, welcome)
    data = encode_refused(RelayRefusal(5, "because ✗"))
    assert (kind_of(data), decode_refused(data)) == (REFUSED, RelayRefusal(5, "because ✗"))
    up = Up(1, 2, 3, 4)
    data = encode_up(up) + encode_pdu(2, b"ab") + encode_pdu(2, b"c")
    assert (kind_of(data), decode_up(data)) == (UP, up)
    found = [(source, data[a:b]) for source, a, b in decode_pdus(data, UP_HEAD_BYTES)]
    assert found == [(2, b"ab"), (2, b"c")]
    data = encode_down(1, 2)
    assert (kind_of(data), decode_down(data)) == (DOWN, (1, 2))
    assert decode_pdus(data, DOWN_HEAD_BYTES) == []


def test_any_input_is_parsed_or_refused() -> None:
    chance = Random(1)
    whole = [
        encode_join(RelayCall(1, 2, 3), 4),
        encode_welcome(RelayWelcome(5, ("239.1.2.3", 7_501), 0.5, 9, 7)),
        encode_up(Up(1, 2, 3, 4)) + encode_pdu(2, b"abc"),
        encode_down(1, 2) + encode_pdu(2, b"abc"),
        encode_pack(3, [b"a", b"bc"]),
    ]
    readers = [
        kind_of,
        decode_join,
        decode_welcome,
        decode_refused,
        decode_up,
        decode_down,
        lambda data: decode_pdus(data, DOWN_HEAD_BYTES),
        decode_pack,
    ]
    for _ in range(3_000):
        data = bytearray(chance.choice(whole))
        data = data[: chance.randrange(len(data) + 1)]
        for _ in range(chance.randrange(3)):
            if data:
                data[chance.randrange(len(data))] = chance.randrange(256)
        for read in readers:
            try:
                read(bytes(data))
            except RemoteProtocolError:
                continue


def test_a_pack_holds_what_was_written() -> None:
    messages = [b"\x80" * size for size in (0, 127, 128, 200, 16_383, 16_384, 20_000)]
    assert decode_pack(encode_pack(70_000, messages)) == (70_000, messages)


@pytest.mark.parametrize("repeats", [False, True])
def test_a_batch_is_bounded_and_its_numbers_are_dense(repeats: bool) -> None:
    sent: list[tuple[int, bytes]] = []
    batch = PduBatch(
        lambda first: first.to_bytes(8, "little"),
        lambda data: sent.append((int.from_bytes(data[:8], "little"), data[8:])),
        head_bytes=8,
        bytes_max=108,
        repeats=repeats,
    )
    chance = Random(3)
    pdus = [bytes((n % 256,)) * chance.choice([1, 10, 40, 300]) for n in range(200)]
    for number, pdu in enumerate(pdus, 1):
        assert batch.next_number == number
        batch.add(pdu)
        if chance.random() < 0.3:
            batch.flush()
    batch.flush()
    assert len(batch) == 0
    reached, copies = 0, 0
    for first, body in sent:
        assert len(body) <= 100 or len(set(body)) == 1
        at, number = 0, first
        while at < len(body):
            pdu = pdus[number - 1]
            assert body[at : at + len(pdu)] == pdu
            copies += number <= reached
            assert number <= reached + 1
            reached = max(reached, number)
            at += len(pdu)
            number += 1
    assert reached == len(pdus)
    assert (copies > 0) == repeats


@pytest.mark.parametrize(("lossy", "sizes"), [(False, [241, 241, 121]), (True, [61] * 10)])
def test_a_backlog_fills_a_burst_unless_the_link_is_lossy(lossy: bool, sizes: list[int]) -> None:
    sent: list[bytes] = []
    batch = PduBatch(
        lambda first: b"#",
        sent.append,
        head_bytes=1,
        bytes_max=100,
        repeats=False,
        is_lossy=lambda: lossy,
        burst_bytes=lambda: 300,
    )
    for _ in range(10):
        batch.add(bytes(60))
    batch.flush()
    assert list(map(len, sent)) == sizes


def test_the_last_datagram_is_repeated_once() -> None:
    sent: list[bytes] = []
    batch = PduBatch(lambda first: b"", sent.append, head_bytes=0, bytes_max=100, repeats=True)
    batch.add(b"a")
    batch.flush()
    batch.repeat()
    batch.repeat()
    assert sent == [b"a", b"a"]


def test_pdus_are_repeated_only_while_the_link_is_lossy() -> None:
    sent: list[bytes] = []
    batch = PduBatch(
        lambda first: b"%d" % first,
        sent.append,
        head_bytes=1,
        bytes_max=100,
        repeats=True,
        is_lossy=iter([False, True, True, False, True]).__next__,
    )
    for pdu in (b"a", b"b", b"c", b"d", b"e"):
        batch.add(pdu)
        batch.flush()
        if pdu in b"acd":
            batch.repeat()
    assert sent == [b"1a", b"2b", b"2bc", b"2bc", b"4d", b"5e"]
