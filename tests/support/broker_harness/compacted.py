"""Keyed batches, and a reader that sees a compacted log as a read_committed consumer does."""

from broker_harness.logs import NOW_MS, content

from orderwire.broker.wire.batch import CONTROL, TRANSACTIONAL, walk
from orderwire.broker.wire.marker import read_marker
from orderwire.broker.wire.records import Record, build_batch, records_of_batch


def keyed(*pairs, at_ms=NOW_MS, producer=(-1, -1, -1), **options):
    """Build a batch from "key=value" strings; a key alone is a tombstone."""
    records = [
        Record(value.encode() if equals else None, key.encode(), at_ms)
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
