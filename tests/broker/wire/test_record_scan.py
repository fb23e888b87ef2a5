"""The fast record scan agrees with the plain record reader."""

from random import Random

import pytest
from broker_harness.logs import NOW_MS

from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.wire.batch import HEADER_BYTES
from orderwire.broker.wire.record_scan import timestamp_range
from orderwire.broker.wire.records import KafkaRecord, build_batch, records_of_batch


def by_reader(batch):
    try:
        records = list(records_of_batch(batch))
    except RemoteProtocolError:
        return None
    if [record.offset for record in records] != list(range(len(records))):
        return None
    return min(r.timestamp for r in records), max(r.timestamp for r in records)


def by_scan(batch, records):
    try:
        return timestamp_range(bytes(batch[HEADER_BYTES:]), len(records), records[0].timestamp)
    except RemoteProtocolError:
        return None


def test_valid_batches_of_every_layout():
    rng = Random(1)
    fields = [None, *(bytes(size) for size in (0, 1, 63, 64, 200, 8191, 8192))]
    for _ in range(100):
        records = []
        for _ in range(5):
            headers = (("h" * rng.choice([0, 3, 70]), rng.choice(fields)),) * rng.choice([0, 0, 2])
            at_ms = NOW_MS + rng.randint(-9, 9) * rng.choice([1, 100, 10**9])
            record = KafkaRecord(rng.choice(fields), rng.choice(fields), at_ms, headers)
            records += [record] * rng.choice([1, 2, 40])
        batch = build_batch(records)
        assert by_scan(batch, records) == by_reader(batch) is not None


def test_offset_deltas_of_every_width():
    records = [KafkaRecord(b"", timestamp=NOW_MS + n // 1000) for n in range(66_000)]
    assert by_scan(build_batch(records), records) == (NOW_MS, NOW_MS + 65)


def test_timestamps_beyond_64_bits_do_not_wrap():
    records = [KafkaRecord(b"", timestamp=0), KafkaRecord(b"", timestamp=2**63 - 1)]
    body = build_batch(records)[HEADER_BYTES:]
    assert timestamp_range(body, 2, 2**63 - 1) == (2**63 - 1, 2**64 - 2)


@pytest.mark.parametrize("bit", [0x01, 0x02, 0x80])
@pytest.mark.parametrize(
    ("count", "headers"), [(85, ()), (3, (("", b"x"),)), (2, (("", bytes(70)),))]
)
def test_every_corrupted_byte(count, headers, bit):
    records = [KafkaRecord(b"v", b"k", NOW_MS, headers)] * count
    batch = build_batch(records)
    for at in range(HEADER_BYTES, len(batch)):
        batch[at] ^= bit
        assert by_scan(batch, records) == by_reader(batch), at
        batch[at] ^= bit
        assert by_scan(batch[:at], records) is None
