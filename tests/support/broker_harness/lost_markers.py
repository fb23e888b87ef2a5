"""Logs with interleaved transactions, damage to their batches, and a read_committed consumer."""

from collections import Counter
from random import Random

from broker_harness.logs import NOW_MS

from orderwire.broker.wire.batch import CONTROL, TRANSACTIONAL, walk
from orderwire.broker.wire.marker import Marker, build_marker, read_marker
from orderwire.broker.wire.records import KafkaRecord, build_batch


class History:
    """Writes to a log, and remembers what a consumer must see."""

    def __init__(self, log):
        self.log = log
        self.committed = set()
        self._open = {}
        self._sequences = Counter()

    def write(self, producer, count=1):
        self.log.producers.transactions.verdict = producer, 0
        batch = build_batch(
            [KafkaRecord(b"ten bytes.", timestamp=NOW_MS)] * count,  # one is as long as a marker
            attributes=TRANSACTIONAL,
            producer_id=producer,
            producer_epoch=0,
            base_sequence=self._sequences[producer],
        )
        self._sequences[producer] += count
        first = self.log.append(batch, 0, NOW_MS).base_offset
        self._open.setdefault(producer, []).extend(range(first, first + count))

    def end(self, producer, commit):
        marker = build_marker(Marker(producer, 0, commit, 0), NOW_MS)
        self.log.append(marker, 0, NOW_MS, internal=True)
        offsets = self._open.pop(producer, ())
        if commit:
            self.committed.update(offsets)

    def write_plain(self):
        batch = build_batch([KafkaRecord(b"plain", timestamp=NOW_MS)])
        self.committed.add(self.log.append(batch, 0, NOW_MS).base_offset)

    def write_random(self, rng: Random, batches):
        for _ in range(batches):
            producer = rng.randrange(3)
            if rng.random() < 0.1:
                self.write_plain()
            elif rng.random() < (0.6 if producer in self._open else 0.1):
                self.end(producer, commit=rng.random() < 0.5)
            else:
                self.write(producer, rng.randint(1, 2))
        for producer in list(self._open):
            self.end(producer, commit=rng.random() < 0.5)
        self.write_plain()


def stored_batches(storage):
    """Return the file name, the position and the header of each batch."""
    names = [name for name in storage.names() if name.endswith(".log")]
    return [(name, at, header) for name in names for at, header in walk(storage.read_file(name))]


def damage(storage, batch, bit=None):
    """Zero one of the `stored_batches` or flip one of its bits; return its offsets."""
    name, at, header = batch
    content = bytearray(storage.read_file(name))
    if bit is None:
        content[at : at + header.size_bytes] = bytes(header.size_bytes)
    else:
        content[at + bit // 8 % header.size_bytes] ^= 1 << bit % 8
    storage.write_file(name, bytes(content))
    return set(range(header.base_offset, header.last_offset + 1))


def visible(response, offset):
    """Filter a fetch response as Kafka's clients do; return the offsets and the next position."""
    data, found, aborting = bytes(response.records), [], set()
    listed = list(response.aborted_transactions)
    for at, header in walk(data):
        while listed and listed[0].first_offset <= header.last_offset:
            aborting.add(listed.pop(0).producer_id)
        if header.attributes & CONTROL:
            if not read_marker(data, at).commit:
                aborting.discard(header.producer_id)
        elif header.count and header.producer_id not in aborting:
            found += range(max(header.base_offset, offset), header.last_offset + 1)
        offset = header.last_offset + 1
    return found, offset
