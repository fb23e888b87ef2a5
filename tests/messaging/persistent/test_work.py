"""Interpreted calls per persistent sample, and the runs that keep them low."""

import sys
from contextlib import contextmanager

import pytest
from broker_harness.persistent_topics import asynchronous, numbers, persistent
from polling import DEADLINE_S

from orderwire import Participant, Sample, Topic, TransientLocal
from orderwire._compiled import why_interpreted
from orderwire.messaging.persistent.meta import decode_meta, decode_run, encode_causes
from orderwire.records.records import Cause
from orderwire.records.samples import FIXED, TAG

COUNT = 4_000


@contextmanager
def at_most(compiled, interpreted):
    calls = 0

    def count(frame, event, argument):
        nonlocal calls
        calls += event == "call"

    sys.setprofile(count)
    try:
        yield
    finally:
        sys.setprofile(None)
    assert calls / COUNT < (interpreted if why_interpreted() else compiled)


@asynchronous
async def test_writing_and_replaying_need_few_calls_per_sample(orderwire_broker, name):
    async with Participant("ana", brokers=orderwire_broker) as ana:
        writer = ana.writer(persistent(name))
        await writer.flush(DEADLINE_S)
        with at_most(2.5, 22):
            for payload in numbers(COUNT):
                writer.write(payload, key=payload[-1:])
        await writer.flush(DEADLINE_S)
        reader = ana.reader(persistent(name), start="earliest")
        await anext(reader)
        with at_most(7, 10):
            for payload in numbers(1, COUNT):
                assert (await anext(reader)).data == payload


@asynchronous
async def test_a_sample_without_readers_has_its_metadata_in_the_history(orderwire_broker, name):
    async with Participant("ana", brokers=orderwire_broker) as ana:
        writer = ana.writer(persistent(name))
        writer.write(b"1", key=b"a")
        writer.write(b"2", key=b"b", headers={"unit": b"bar"})
        reader = ana.reader(Topic(name, writer.topic.order, durability=TransientLocal()))
        first, second = await anext(reader), await anext(reader)
        assert (second.data, second.key, second.headers) == (b"2", b"b", {"unit": b"bar"})
        stream = decode_meta(first.meta)[0]
        assert decode_meta(first.meta) == (stream, 1, 0, ())
        assert decode_meta(second.meta) == (stream, 2, first.stamp, ())


def live(stream, sequence, cause=0):
    causes = encode_causes((Cause(9, cause, "t", 0),)) if cause else b""
    return Sample("t", b"", "ana", 0, 0, 0, 0, meta=FIXED.pack(TAG, stream, sequence, 0) + causes)


@pytest.mark.parametrize(
    ("middle", "is_run"),
    [
        (live(1, 5), True),
        (live(1, 5, cause=1), True),
        (live(1, 5, cause=2), False),
        (live(2, 5), False),
        (Sample("t", b"", "ana", 0, 0, 0, 0), False),
    ],
)
def test_a_run_has_one_stream_and_no_new_causes(middle, is_run):
    first = live(1, 4, cause=1)
    assert bool(decode_run([first, middle, live(1, 6)])) == is_run
    assert decode_run([first, middle, live(1, 7)]) is None
