"""The coordinator's rules for epochs, retries, timeouts and limits."""

import pytest

from orderwire.base import NS_PER_S
from orderwire.broker.transactions.coordinator import TransactionCoordinator
from orderwire.broker.transactions.model import (
    EPOCH_MAX,
    Transaction,
    TransactionCounters,
    TransactionSettings,
    TxnState,
)
from orderwire.kafka.error_codes import ErrorCode

T = [("t", 0)]


def coordinator(**settings):
    return TransactionCoordinator(TransactionSettings(**settings), TransactionCounters())


def init(rules, held=None, key="x", new_id=7, now=0):
    return rules.init_producer(key, 10_000, held, new_id, now)


def test_a_decision_can_be_repeated_but_not_reversed():
    rules = coordinator()
    producer = init(rules)
    assert rules.end("x", producer, commit=True, now=0) is ErrorCode.INVALID_TXN_STATE
    rules.add_partitions("x", producer, T, 0)
    assert rules.end("x", producer, commit=True, now=0) is ErrorCode.NONE
    assert rules.add_partitions("x", producer, T, 0) is ErrorCode.CONCURRENT_TRANSACTIONS
    assert init(rules) is ErrorCode.CONCURRENT_TRANSACTIONS
    rules.wake(3_600 * NS_PER_S)
    assert rules.get("x").state is TxnState.PREPARE_COMMIT
    rules.complete("x", 0)
    assert rules.end("x", producer, commit=True, now=0) is ErrorCode.NONE
    assert rules.end("x", producer, commit=False, now=0) is ErrorCode.INVALID_TXN_STATE


def test_a_producer_may_retry_its_own_bump_until_a_successor_arrives():
    rules = coordinator()
    first = init(rules)
    assert init(rules, first) == init(rules, first) == (7, 1)
    successor = init(rules)
    rules.add_partitions("x", successor, T, 0)
    assert init(rules, first) is init(rules, (7, 1)) is ErrorCode.PRODUCER_FENCED
    assert rules.get("x").state is TxnState.ONGOING


@pytest.mark.parametrize("ongoing", [False, True])
def test_an_exhausted_epoch_gets_a_new_producer_id(ongoing):
    rules, last = coordinator(), (3, EPOCH_MAX)
    rules.replay("x", Transaction(1, last, 10_000, 0))
    if ongoing:
        rules.add_partitions("x", last, T, 0)
        assert init(rules, last) is ErrorCode.CONCURRENT_TRANSACTIONS
        assert rules.get("x").producer == (3, 32_767)
        rules.complete("x", 0)
        assert rules.add_partitions("x", (3, 32_767), T, 0) is ErrorCode.PRODUCER_FENCED
    assert init(rules, last, new_id=None) is None
    assert init(rules, last) == init(rules, last, new_id=8) == (7, 0)
    assert rules.add_partitions("x", last, T, 0) is ErrorCode.INVALID_PRODUCER_ID_MAPPING


def test_the_timeout_counts_from_the_first_partition_and_survives_a_failover():
    rules, successor = coordinator(), coordinator()
    producer = init(rules)
    rules.add_partitions("x", producer, T, 5 * NS_PER_S)
    rules.add_partitions("x", producer, [("t", 1)], 9 * NS_PER_S)
    for change in rules.take_changes():
        successor.replay(*change)
    successor.start(10 * NS_PER_S)
    successor.wake(10 * NS_PER_S)
    for each in (rules, successor):
        assert each.next_deadline() == 15 * NS_PER_S
        each.wake(15 * NS_PER_S)
        assert each.get("x").state is TxnState.PREPARE_ABORT
        assert each.end("x", producer, commit=True, now=0) is ErrorCode.PRODUCER_FENCED


def test_only_unused_ids_expire_or_are_evicted():
    rules = coordinator(ids_max=3, id_expiration_ms=2_000)
    rules.add_partitions("open", init(rules, key="open"), T, 0)
    for key in ("a", "b", "a", "c"):
        init(rules, key=key)
    assert {key for key, _ in rules} == {"open", "a", "c"}
    rules.take_changes()
    rules.wake(rules.next_deadline())
    assert rules.take_changes() == [("a", None), ("c", None)]


@pytest.mark.parametrize("key", ["", "x" * 1_025])
def test_invalid_ids_are_refused(key):
    assert init(coordinator(), key=key) is ErrorCode.INVALID_REQUEST
