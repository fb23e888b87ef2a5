"""Keyed batches, and a reader that sees a compacted log as a read_committed consumer does."""

from itertools import islice

from broker_harness.logs import NOW_MS, content, open_log

from orderwire.broker.compaction.job import KEYS_MAX, Compaction
from orderwire.broker.wire.batch import CONTROL, TRANSACTIONAL, walk
from orderwire.broker.wire.compression import Compression
from orderwire.broker.wire.marker import Marker, build_marker, read_marker
from orderwire.broker.wire.records import KafkaRecord, build_batch, records_of_batch


def keyed(*pairs, at_ms=NOW_MS, producer=(-1, -1, -1), **options):
    """Build a batch from "key=value" strings; a key alone is a tombstone."""
    records = [
        KafkaRecord(value.encode() if equals else None, key.encode(), at_ms)
        for key, equals, value in (pair.partition("=") for pair in pairs)
    ]
    identity = dict(zip(("producer_id", "producer_epoch", "base_sequence"), producer, strict=True))
    return build_batch(records, **identity, **options)


def visible(log, max_bytes=1 << 20):
    """Return {offset: "key=value"} of the committed records."""
    found = {}
    offset, end = log.start_offset, log.last_stable_offset(log.end_offset)
    while offset < end:
        data, start = content(log.read(offset, max_bytes, end)), offset
        if not data:  # the last stable offset is the log start, inside a batch
            break
        listed = log.aborted_transactions(offset, log.read_end(offset, len(data)))
        listed.sort(key=lambda each: each.first_offset)
        aborting = set()
        for at, header in walk(data):
            offset = header.last_offset + 1
            while listed and listed[0].first_offset < offset:
                aborting.add(listed.pop(0).producer_id)
            if header.attributes & CONTROL:
                if (marker := read_marker(data, at)) and not marker.commit:
                    aborting.discard(header.producer_id)
            elif not (header.attributes & TRANSACTIONAL and header.producer_id in aborting):
                for each in records_of_batch(data, at):
                    if each.offset >= start:
                        value = "" if each.value is None else f"={each.value.decode()}"
                        found[each.offset] = (each.key or b"").decode() + value
    return found


def table(records):
    """Return {key: (offset, value)} after applying these records in order."""
    state = {}
    for offset, pair in sorted(records.items()):
        key, equals, value = pair.partition("=")
        state.pop(key, None)
        if equals:
            state[key] = offset, value
    return state


def leave_compacted_log(storage, values, now_ms):
    """Write 20 values among obsolete records, so that every kind of compacted batch results."""
    log = open_log(storage, now_ms, cleanup_policy="compact", segment_bytes=50_000)

    def write(*pairs, **options):
        log.producers.transactions.verdict = options.get("producer", (-1, -1))[:2]
        log.append(keyed(*pairs, at_ms=now_ms, **options), 0, now_ms)

    obsolete = "obsolete=" + "x" * 30_000
    for _ in range(3):  # whole segments become fillers
        write(obsolete)
    texts = iter(value.decode() for value in values)
    for codec in Compression:  # long keys, so that the survivors span several compression blocks
        kept = [f"{text * 5_000}={text}" for text in islice(texts, 3)]
        write(obsolete, kept[0], obsolete, *kept[1:], obsolete, compression=codec)
        write(obsolete, producer=(codec, 0, 0))  # stays as an empty batch
        write(obsolete)
    for sequence, commit in enumerate([False, True]):
        text = next(texts) if commit else "aborted"
        write(f"{text}={text}", producer=(9, 0, sequence), attributes=TRANSACTIONAL)
        log.append(build_marker(Marker(9, 0, commit, 0), now_ms), 0, now_ms, internal=True)
    write(f"obsolete={next(texts)}")
    log.roll_if_older(now_ms)
    write(*(f"{text}={text}" for text in texts))
    log.sync()
    assert compact(log, log.end_offset, now_ms)
    log.close()


def compact(log, high_watermark, now_ms, keys_max=KEYS_MAX):
    """Compact a log in this thread, if it is due; return whether it was. Raises StorageError."""
    job = Compaction(log, min(high_watermark, log.synced_offset), now_ms, keys_max=keys_max)
    if job.is_due:
        while work := job.step(now_ms):
            work()
        job.close()
    return job.is_due
