"""Datagram encryption: key derivation, integrity, the replay window and key changes."""

import asyncio
from collections import Counter
from random import Random

from orderwire.net.identity import Identity
from orderwire.net.security import records
from orderwire.net.security.keyring import Keyring
from orderwire.net.security.records import HEADER, REPLAY_WINDOW, Opener, Sealer


def pair():
    key = records.new_key()
    opener = Opener(key)
    return Sealer(key).seal, lambda r: opener.open(memoryview(r), *HEADER.unpack_from(r)[2:])


def test_key_derivation_matches_rfc_9001_appendix_a():
    secret = bytes.fromhex("c00cf151ca5be075ed0ebfb5c80323c42d6b7db67881289af4008f1f6c357aea")
    assert records.expand_label(secret, b"quic key", 16).hex() == "1f369613dd76d5467730efcbe3b1a22d"
    assert records.expand_label(secret, b"quic iv", 12).hex() == "fa044b2f42a3fd3b46fb255c"


def test_every_changed_bit_is_detected_and_leaves_the_window_alone():
    seal, unseal = pair()
    padded = seal(b"payload") + bytes(3)
    for bit in range(8 * len(padded)):
        assert unseal((int.from_bytes(padded) ^ 1 << bit).to_bytes(len(padded))) == "altered"
    assert unseal(padded[:-4]) == "altered"
    assert unseal(padded) == b"payload"


def test_reordered_records_are_accepted_once_within_the_window_across_epochs(monkeypatch):
    monkeypatch.setattr(records, "EPOCH_BITS", 8)
    seal, unseal = pair()
    sealed = [seal(b"%d" % number) for number in range(6_000)]
    rng, seen, highest = Random(1), set(), 0
    for step in range(len(sealed)):
        number = max(0, step - rng.randrange(REPLAY_WINDOW + 200))
        fresh = number not in seen and number > highest - REPLAY_WINDOW
        assert unseal(sealed[number]) == (b"%d" % number if fresh else "replayed")
        seen.add(number)
        highest = max(highest, number)


def test_each_epoch_has_its_own_key(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(records, "EPOCH_BITS", 1)
        seal, unseal = pair()
        sealed = [seal(b"x") for _ in range(3)]
    assert [unseal(record) for record in sealed] == [b"x", b"x", "altered"]


def test_only_current_unrestricted_peers_can_decrypt_multicast():
    async def main():
        ring = Keyring(Identity(), None, None, Counter(), "group")
        keys = {"ana": [], "ben": [], "guest": []}

        def holders(record):
            return {name for name in keys if any(key[:5] == record[:5] for key in keys[name])}

        ring.connect("ana", Identity(), keys["ana"].append)
        ring.connect("guest", Identity(publish=()), keys["guest"].append)
        sent = ring.protect([b"x"], "group")
        ring.connect("ben", Identity(), keys["ben"].append)
        sent += ring.protect([b"x"], "group")
        ring.detach("ana")
        sent += ring.protect([b"x"], "group") + ring.protect([b"x"], "ana")
        found = [holders(record) for [record], _ in sent]
        assert found == [{"ana"}, {"guest"}, {"ana", "ben"}, {"guest"}, {"ben"}, {"guest"}]

    asyncio.run(main())


def test_a_datagram_that_overtakes_its_key_is_delivered():
    async def main():
        received, key = [], records.new_key()
        ring = Keyring(Identity(), lambda data, *_: received.append(data), lambda: None, Counter())
        ring.receive(memoryview(Sealer(key).seal(b"early")), "ana", 0)
        ring.connect("ana", Identity(), len)
        ring.add_key(ring.sessions["ana"], memoryview(bytes([records.UNICAST]) + key))
        assert received == [b"early"]

    asyncio.run(main())


def test_merged_records_are_authenticated_one_by_one():
    async def main():
        received, rejected, key = [], Counter(), records.new_key()
        ring = Keyring(Identity(), lambda data, *_: received.append(bytes(data)), None, rejected)
        ring.connect("ana", Identity(), len)
        ring.add_key(ring.sessions["ana"], memoryview(bytes([records.UNICAST]) + key))
        sealed = list(map(Sealer(key).seal, (b"one", b"two", b"bad", b"six", b"z")))
        stride = len(sealed[0])
        buffer = bytearray(b"".join(sealed))
        buffer[3 * stride - 1] ^= 1
        for _ in range(2):
            ring.merged(
                lambda *run: received.append(run[:3]), buffer, len(buffer), stride, "ana", 0
            )
        assert received == [(b"onetwo", 6, 3), b"six", b"z"]
        assert rejected == {"altered": 2, "replayed": 4}

    asyncio.run(main())
