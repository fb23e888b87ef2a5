"""The cleaner's map and record parser, compared with a dictionary and the wire codec."""

from contextlib import suppress
from random import Random

import pytest

from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.compaction.offset_map import BatchRecords, OffsetMap
from orderwire.broker.wire.batch import HEADER_BYTES
from orderwire.broker.wire.records import KafkaRecord, build_batch


def body(records):
    return bytes(build_batch(records)[HEADER_BYTES:])


def parsed(records, base_offset=0):
    return BatchRecords(body(records), len(records), base_offset, len(records) - 1)


def test_the_last_record_of_each_key_survives_while_the_map_grows(monkeypatch):
    monkeypatch.setattr("orderwire.broker.compaction.offset_map._FIRST_SLOTS", 4)
    rng, base = Random(1), 1 << 40
    keys = [None, b"", b"\0", b"\0\0", *(rng.randbytes(rng.randrange(200)) for _ in range(900))]
    records = [
        KafkaRecord(rng.choice([b"v", None]), rng.choice(keys), rng.randrange(1 << 45))
        for _ in range(3_000)
    ]
    last = {each.key: index for index, each in enumerate(records) if each.key is not None}
    offsets, batch = OffsetMap(len(last)), parsed(records, base)
    assert offsets.add(batch, 0) == -1
    runs, count, time_delta = offsets.survivors(batch, base + 3_000, lambda offset: offset % 2)
    kept = [records[at] for at in last.values() if records[at].value or not at % 2]
    assert count == len(kept)
    assert records[0].timestamp + time_delta == max(each.timestamp for each in kept)
    assert BatchRecords(b"".join(runs), count, base, 2_999).count == count


def test_the_map_is_full_at_its_number_of_keys_or_its_range_of_offsets():
    offsets = OffsetMap(2)
    assert offsets.add(parsed([KafkaRecord(b"", key) for key in (b"a", b"b", b"a", b"c")]), 0) == 3
    assert offsets.add(parsed([KafkaRecord(b"", b"a")], 1 << 32), 0) == 1 << 32


def test_records_of_earlier_passes_are_superseded_by_key():
    keys = (b"a", b"b", b"c", b"a", b"d", b"d", b"b")
    offsets, batch = OffsetMap(2), parsed([KafkaRecord(b"v", key) for key in keys], 10)
    end = offsets.add(batch, 13)
    runs, count, _ = offsets.survivors(batch, end, bool)
    kept = [body([KafkaRecord(b"v", key) for key in keys[:n]]) for n in range(1, 8)]
    assert (end, count) == (16, 5)
    assert b"".join(runs) == kept[3][len(kept[0]) :] + kept[6][len(kept[4]) :]


def test_records_that_share_an_offset_are_refused():
    with pytest.raises(RemoteProtocolError):
        BatchRecords(body([KafkaRecord(b"value", b"key")]) * 2, 2, 0, 1)


def test_malformed_records_are_refused():
    rng, good = Random(2), body([KafkaRecord(b"value", b"key")] * 3)
    for data, count in ((good, 2), (good, 4), (good, 1 << 30), (good[:-1], 3), (b"\xff" * 30, 1)):
        with pytest.raises(RemoteProtocolError):
            BatchRecords(data, count, 0, 2)
    for _ in range(2_000):
        at, size = rng.randrange(len(good)), rng.randrange(10)
        damaged = good[:at] + b"\xfe" * size + rng.randbytes(1) + good[at + size + 1 :]
        with suppress(RemoteProtocolError):
            assert OffsetMap(3).add(BatchRecords(damaged, 3, 0, 2), 0) == -1
