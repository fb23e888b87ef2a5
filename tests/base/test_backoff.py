"""Exponential backoff."""

from orderwire.base.backoff import Backoff


def test_delays_double_up_to_the_maximum_and_restart_after_a_reset() -> None:
    backoff = Backoff(0.5, 3.0)
    assert [backoff.next() for _ in range(5)] == [0.5, 1.0, 2.0, 3.0, 3.0]
    backoff.reset()
    assert [backoff.next(), backoff.delay] == [0.5, 1.0]


def test_another_maximum_applies_to_one_increase() -> None:
    backoff = Backoff(2, 3)
    backoff.increase(10)
    assert [backoff.next(), backoff.next()] == [4, 3]
