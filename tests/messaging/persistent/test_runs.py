"""A replay delivers the same whether or not it decodes runs of records from their first header."""

import random

from broker_harness.persistent_topics import asynchronous, persistent, produce
from msgspec.structs import replace
from polling import DEADLINE_S

from orderwire import Participant, Position
from orderwire.messaging.persistent import runs, tail
from orderwire.records.merge import Merge
from orderwire.records.names import ALIASES_TOPIC
from orderwire.records.records import (
    HEADER,
    Cause,
    RecordHeader,
    encode_header,
    with_correction,
)
from orderwire.spool.upload.worker import Worker

TEXTS = (
    lambda text: with_correction(text, 5),
    lambda text: text[:-1],
    lambda text: text + b"]",
    lambda text: text[:-1] + b",7]",
    lambda text: text[:-1] + b".5]",
    lambda text: text[:-1] + b"9" * 30 + b"]",
    lambda text: text[:-2] + b"01]",
    lambda text: text[:-2] + b"-]",
    lambda text: text.replace(b",", b", "),
    lambda text: text.replace(b"[1,", b"[3,", 1),
    lambda text: b"",
    lambda text: None,
)
FIELDS = (
    {"stamp": 2**63 - 1},
    {"stamp": 2**63},
    {"number": -(2**63)},
    {"stream": 8},
    {"sequence": 1},
    {"kafka_topic": "elsewhere"},
    {"topic": "other"},
    {"causes": (Cause(9, 1, "t", 1),)},  # it is logged last
)


def records():
    """Yield runs of one stream, each of which an unusual record ends."""
    rng, header = random.Random(1), RecordHeader(1, 7, 0, "t", "t", "ana", 10**18)

    def record(edit=bytes, name=HEADER, more=(), **fields):
        header.sequence += 1
        header.stamp += rng.randrange(1_000)
        header.number, header.place = rng.randint(-1, 20), rng.randrange(10)
        pairs = [(name, edit(encode_header(replace(header, **fields)))), *more]
        key = rng.choice([None, b"", b"k"])
        return {"key": key, "value": rng.randbytes(rng.randrange(9)), "headers": pairs}

    def run(**options):
        return [record(**options) for _ in range(3 * runs.RUN_MIN)]

    for edit in TEXTS:
        yield from [*run(), record(edit)]
    yield from [*run(), record() | {"value": None}, *run(), record(name="other")]
    yield from [*run(), record(more=[(b"\xff", b"")]), *run(), {"value": b"plain"}]
    yield from [*run(more=[("unit", b"bar")]), *run(more=[("unit", b"psi")])]
    for fields in FIELDS:
        yield from [*run(), record(**fields)]
    yield from [*run(), record(stream=9, sequence=1, source="ben"), *run()]
    yield record() | {"value": b"the last one"}


async def replay(participant, **options):
    reader, samples = participant.reader(persistent("t"), **options), []
    while not samples or samples[-1].data != b"the last one":
        samples.append(replace(await reader.read(DEADLINE_S), arrived=0, delivered=0))
        assert reader.pending < options.get("queue_samples_max", 65_536)
    assert reader._merge.partitions[0].size == 0
    return samples, reader.counters.lost


@asynchronous
async def test_runs_equal_single_records(orderwire_broker, monkeypatch):
    written, joined, release = list(records()), [], Merge._release_joined
    produce(orderwire_broker, "t", written)

    def count(merge, partition, **options):
        joined.extend(partition.queue[0].preceding)
        release(merge, partition, **options)

    monkeypatch.setattr(tail, "_DECODES_RUNS", True)
    monkeypatch.setattr(Merge, "_release_joined", count)
    async with Participant("cy", brokers=orderwire_broker) as cy:
        whole = await replay(cy, start="earliest")
        assert len(joined) > len(written) // 2
        for index in (runs.RUN_MIN, 2 * runs.RUN_MIN + 1):  # inside the first run
            assert (await replay(cy, start=whole[0][index].token))[0] == whole[0][index + 1 :]
        split = await replay(cy, start="earliest", queue_samples_max=40)
        separate = await replay(cy, start=Position("p"))
        monkeypatch.setattr(tail, "_DECODES_RUNS", False)
        assert whole == split == separate == await replay(cy, start="earliest")
    assert len(whole[0]) == len(written) - 2  # a duplicate, and one of another topic


@asynchronous
async def test_the_fetching_client_requests_no_missing_topic(orderwire_broker, monkeypatch):
    """The broker delays that response, and with it the fetches on the same connection."""
    requested, call = [], Worker.call

    def record(worker, function, *arguments):
        if function.__name__ == "list_topics":
            requested.append(arguments[0])
        return call(worker, function, *arguments)

    monkeypatch.setattr(Worker, "call", record)
    produce(orderwire_broker, "t", [{"value": b"the last one"}])
    async with Participant("cy", brokers=orderwire_broker) as cy:
        await replay(cy, start="earliest")
    assert "t" in requested
    assert ALIASES_TOPIC not in requested
