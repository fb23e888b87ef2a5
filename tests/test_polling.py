"""The polling helper fails when its condition stays false."""

import asyncio

import pytest
from polling import Poller

POLLER = Poller(interval_s=0)


def in_a_loop(*arguments):
    return asyncio.run(POLLER.until(*arguments))


@pytest.mark.parametrize("until", [POLLER.blocking, in_a_loop])
def test_the_first_true_value_is_returned_or_the_wait_fails(until):
    assert until(iter([0, None, "ready", "later"]).__next__) == "ready"
    with pytest.raises(AssertionError, match="after 0 s: no reader"):
        until(lambda: False, "no reader", 0)


def test_a_coroutine_is_awaited_and_keeps_its_own_timeout():
    with pytest.raises(AssertionError, match="still false"):
        in_a_loop(lambda: asyncio.sleep(0, False), "", 0.01)
    with pytest.raises(TimeoutError):
        in_a_loop(lambda: asyncio.wait_for(asyncio.Event().wait(), 0))
