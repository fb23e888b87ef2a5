"""After a search for a stream, only one producer may append it until another member claims it."""

from orderwire.broker.stream_fences import FENCE_NS, StreamFences
from orderwire.broker.wire.records import KafkaRecord, build_batch

STREAM = b"7"


def admits(fences, producer_id, now=0):
    record = KafkaRecord(b"sample", headers=(("orderwire", b"[1,%s,1]" % STREAM),))
    batch = build_batch([record], producer_id=producer_id, producer_epoch=0, base_sequence=0)
    return fences.admits("plans", batch, now)


def claimed_by_ana():
    fences = StreamFences()
    fences.claim("plans", [STREAM], "ana", 0, raises=True)
    assert admits(fences, producer_id=1)
    return fences


def test_a_repeated_search_of_the_same_claimant_does_not_admit_another_producer():
    fences = claimed_by_ana()
    fences.claim("plans", [STREAM], "ana", 0, raises=True)
    assert not admits(fences, producer_id=2)
    assert admits(fences, producer_id=1)


def test_the_next_claimant_admits_its_own_producer_instead():
    fences = claimed_by_ana()
    fences.claim("plans", [STREAM], "ben", 0, raises=True)
    assert admits(fences, producer_id=2)
    assert not admits(fences, producer_id=1)


def test_a_fence_expires():
    fences = claimed_by_ana()
    assert not admits(fences, producer_id=2, now=FENCE_NS - 1)
    assert admits(fences, producer_id=2, now=FENCE_NS)
    assert fences.topics == {}
