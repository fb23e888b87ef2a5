"""Compaction keeps the last record of each key, so a replay must end with that one too."""

import pytest
from broker_harness.persistent_topics import (
    administer,
    answer_requests,
    asynchronous,
    consume,
    persistent,
)
from confluent_kafka.admin import NewTopic
from polling import DEADLINE_S

from orderwire import DeltaCausal, Fifo, Participant, PersistenceError, SelectiveTotal

CAUSAL = DeltaCausal(lifetime_ms=60_000)


@pytest.fixture
def log(orderwire_broker, name):
    topic = NewTopic(name, 1, 1, config={"cleanup.policy": "compact"})
    administer(orderwire_broker, "create_topics", topic)
    return orderwire_broker


@pytest.mark.parametrize("order", [CAUSAL, SelectiveTotal()], ids=["causal", "total"])
@asynchronous
async def test_a_sample_that_may_overtake_its_cause_is_refused(log, name, order):
    with pytest.raises(PersistenceError, match="it is compacted, and a sample follows") as failure:
        await answer_requests(log, name, order)
    assert failure.value.unacknowledged == 1
    assert [each.value() for each in consume(log, name)] == [b'{"state": "requested"}']


@pytest.mark.parametrize("order", [Fifo(), CAUSAL], ids=["fifo", "causal"])
@asynchronous
async def test_without_causes_a_replay_follows_the_log(log, name, order):
    await answer_requests(log, name, order, record_causes=order != CAUSAL)
    async with Participant("cy", brokers=log) as cy:
        reader = cy.reader(persistent(name, order), start="earliest")
        replayed = [(await reader.read(DEADLINE_S)).data for _ in range(2)]
    assert replayed == [each.value() for each in consume(log, name)]


@asynchronous
async def test_a_restarted_writer_may_follow_what_it_has_replayed(log, name):
    topic = persistent(name, CAUSAL)
    for run in range(2):
        async with Participant("ana", brokers=log) as ana:
            reader = ana.reader(topic, start="earliest")
            for _ in range(run):
                await reader.read(DEADLINE_S)
            ana.writer(topic).write(b"%d" % run, key="k")
    assert [each.value() for each in consume(log, name)] == [b"0", b"1"]
