"""The clock estimator's bounds, and the independence of orders without a lifetime."""

from random import Random

import pytest

from orderwire.base import Indicate, RemoteProtocolError, Send, ms
from orderwire.messaging.causal.core.catalog import ALGORITHMS
from orderwire.messaging.causal.core.clock_sync import POLL_NS, TIME_MAX_NS, ClockSync
from orderwire.messaging.causal.core.pdu import ClockStepped, Delivered, Multicast
from orderwire.messaging.causal.core.settings import OrderingSettings

HOUR = ms(3_600_000)


class Pair:
    """Member 0 is anchored and has the true time."""

    def __init__(self, offset_ns, delay, drift=0.0):
        self.now, self.offset_ns, self.delay, self.drift = 0, offset_ns, delay, drift
        self.syncs = [ClockSync(anchored=True), ClockSync()]
        for me, sync in enumerate(self.syncs):
            self.carry(sync.connected(1 - me, *self.read(me)))
        self.wait(polls=20)

    def read(self, me):
        return (self.now + me * (self.offset_ns + round(self.now * self.drift)),) * 2

    def group(self, me):
        return self.read(me)[0] + self.syncs[me].adjustment_ns

    def carry(self, outgoing):
        for to, reading in outgoing:
            self.now += self.delay(to)
            self.carry(self.syncs[to].receive(1 - to, reading, *self.read(to)))

    def wait(self, polls):
        for _ in range(polls):
            self.now += POLL_NS
            for me, sync in enumerate(self.syncs):
                self.carry(sync.poll(*self.read(me)))


@pytest.mark.parametrize("offset_ns", [0, ms(300), -HOUR, HOUR])
@pytest.mark.parametrize("drift", [0, 1e-4, -1e-4])
def test_bounds_hold_on_an_asymmetric_path_and_the_time_does_not_run_away(offset_ns, drift):
    chance = Random(1)
    pair = Pair(offset_ns, lambda to: chance.randint(1, ms(1 + 9 * to)), drift)
    for _ in range(100):
        pair.wait(polls=7)
        clock = pair.syncs[0].peer_clock(1, *pair.read(0))
        assert abs(clock.offset_ns - (pair.read(1)[0] - pair.now)) <= clock.error_ns < ms(6)
        assert abs(pair.group(0) - pair.group(1)) <= clock.skew_ns + ms(1)
    assert pair.syncs[0].adjustment_ns <= ms(6) + max(0, drift) * pair.now


def test_a_symmetric_delay_is_not_mistaken_for_an_offset():
    pair = Pair(HOUR, lambda _: ms(40))
    assert abs(pair.group(0) - pair.group(1)) < ms(1)


def test_equal_clocks_are_left_alone():
    pair = Pair(0, lambda to: ms(1 + 9 * to))
    assert [sync.adjustment_ns for sync in pair.syncs] == [0, 0]


def test_a_fast_drifting_clock_is_measured_more_often():
    pair = Pair(0, lambda _: ms(1), drift=0.05)
    pair.wait(polls=50)
    for _ in range(20):
        pair.wait(polls=1)
        assert abs(pair.group(0) - pair.group(1)) < ms(15)


def test_an_absurd_timestamp_does_not_move_the_time():
    sync = ClockSync()
    with pytest.raises(RemoteProtocolError):
        sync.observe(TIME_MAX_NS + 1, 0, 0)
    assert sync.adjustment_ns == 0


def receiver_and_pdus(algorithm, sent_at):
    sender, receiver = (
        ALGORITHMS[algorithm].create(me, OrderingSettings(members=2)) for me in (0, 1)
    )
    effects = [each for _ in range(2) for each in sender.submit(Multicast(b"m", 0b10), sent_at)]
    return receiver, [each.pdu for each in effects if isinstance(each, Send)]


def delivered(effects):
    told = [each.indication for each in effects if isinstance(each, Indicate)]
    return [each.number for each in told if isinstance(each, Delivered)]


@pytest.mark.parametrize("algorithm", ["unordered", "fifo", "jang-delta", "jang-delta-reference"])
def test_without_a_lifetime_a_future_timestamp_is_delivered(algorithm):
    receiver, (first, _) = receiver_and_pdus(algorithm, HOUR)
    assert delivered(receiver.receive(0, first, 0)) == [0]


def test_a_clock_step_does_not_time_out_a_fifo_gap():
    receiver, (first, second) = receiver_and_pdus("fifo", 0)
    receiver.receive(0, second, 0)
    receiver.submit(ClockStepped(HOUR), HOUR)
    assert receiver.wake(HOUR) == []
    assert delivered(receiver.receive(0, first, HOUR)) == [0, 1]
