"""The receiving half: gaps, asking again, giving up."""

from random import Random

from hypothesis import given
from hypothesis import strategies as st

from orderwire.base import Instant, ms, us
from orderwire.messaging.transport.frames import Range
from orderwire.messaging.transport.inbound import (
    GAPS_MAX,
    JUMP_MAX,
    NOTICES_MAX,
    QUICK_NACKS,
    REORDER_MEMORY_NS,
    REORDER_WINDOW_NS,
    LaneInbound,
)

NOW = Instant(ms(1_000))
RTT = ms(2)
FAST = ms(1)


def received(inbound: LaneInbound, first: int, count: int, deadline: int = 0) -> list[int]:
    """Feed one datagram as the link does; return the copies that were new."""
    if first > inbound.expected:
        assert inbound.skip_to(first, deadline, NOW, us(100))
    if first >= inbound.expected:
        inbound.expected = first + count
        return list(range(first, first + count))
    return [first + offset for offset in inbound.fill(first, count, NOW, FAST)]


@given(chance=st.randoms(use_true_random=False))
def test_every_copy_is_taken_once_and_the_rest_is_known_missing(chance: Random) -> None:
    """Against the plain definition: a set of numbers."""
    inbound = LaneInbound()
    taken: set[int] = set()
    for _ in range(60):
        first, count = chance.randrange(80), chance.randrange(1, 8)
        numbers = set(range(first, first + count))
        assert set(received(inbound, first, count)) == numbers - taken
        taken |= numbers
        missing = {number for gap in inbound.gaps for number in range(gap.first, gap.last + 1)}
        assert missing == set(range(inbound.expected)) - taken
        assert inbound.settled == min(missing, default=inbound.expected)


def test_a_gap_is_nacked_after_a_grace_period_and_then_with_backoff() -> None:
    inbound = LaneInbound()
    received(inbound, 5, 1)
    assert inbound.missing(NOW, RTT, FAST) == ([Range(0, 4, 0)], 0)
    assert inbound.next_due(FAST) == NOW + us(100)
    now = Instant(NOW + us(100))
    assert inbound.missing(now, RTT, FAST) == ([Range(0, 4, 1)], 5)
    assert inbound.next_due(FAST) == now + RTT * 3 // 2
    assert inbound.missing(Instant(now + 1), RTT, FAST) == ([Range(0, 4, 0)], 0)


def test_only_a_path_that_reorders_gets_a_grace_period() -> None:
    inbound = LaneInbound()
    assert inbound.grace_ns(NOW, RTT) == 0
    received(inbound, 3, 1)
    received(inbound, 0, 1)  # it comes before anybody has asked for it
    assert inbound.grace_ns(NOW, RTT) == REORDER_WINDOW_NS
    assert inbound.grace_ns(NOW, 8 * REORDER_WINDOW_NS) == 2 * REORDER_WINDOW_NS
    assert inbound.grace_ns(Instant(NOW + REORDER_MEMORY_NS), RTT) == REORDER_WINDOW_NS
    assert inbound.grace_ns(Instant(NOW + REORDER_MEMORY_NS + 1), RTT) == 0


def test_only_a_message_faster_than_a_retransmission_counts_as_reordered() -> None:
    for after_ns, is_overtaken in ((FAST * 3 // 4, False), (FAST * 3 // 4 - 1, True)):
        inbound = LaneInbound()
        received(inbound, 3, 1)
        asked = Instant(NOW + us(100))
        assert inbound.missing(asked, RTT, FAST)[1] == 3
        inbound.fill(0, 1, Instant(asked + after_ns), FAST)
        assert (inbound.reordered_at is not None) is is_overtaken


def test_pauses_grow_and_are_bounded() -> None:
    inbound = LaneInbound()
    received(inbound, 1, 1)
    now = NOW
    pauses = []
    for _ in range(QUICK_NACKS + 20):
        due = inbound.next_due(FAST)
        assert due is not None
        pauses.append(due - now)
        now = Instant(due)
        assert inbound.missing(now, RTT, FAST)[1] == 1
    assert pauses[1:QUICK_NACKS] == [ms(3)] * (QUICK_NACKS - 1)
    assert pauses[-1] == ms(200)


def test_no_nack_is_sent_if_the_repair_would_be_late() -> None:
    inbound = LaneInbound()
    deadline = NOW + ms(10)
    received(inbound, 3, 1, deadline)
    at_last = Instant(deadline - FAST)
    assert inbound.missing(at_last, RTT, FAST)[1] == 3
    inbound.gaps[0].nack_at = 0
    assert inbound.missing(Instant(at_last + 1), RTT, FAST)[1] == 0
    assert inbound.next_due(FAST) == deadline + 1


def test_a_gap_is_declared_lost_after_its_deadline_and_not_at_it() -> None:
    inbound = LaneInbound()
    deadline = NOW + ms(10)
    received(inbound, 3, 1, deadline)
    assert inbound.expire_gaps(Instant(deadline)) == []
    assert inbound.expire_gaps(Instant(deadline + 1)) == [Range(0, 2)]
    assert inbound.settled == 4
    assert received(inbound, 1, 1) == []
    assert inbound.was_declared_lost(1)
    assert not inbound.was_declared_lost(3)


def test_without_a_deadline_nothing_is_declared_lost() -> None:
    inbound = LaneInbound()
    received(inbound, 3, 1)
    assert inbound.expire_gaps(Instant(1 << 62)) == []


@given(chance=st.randoms(use_true_random=False))
def test_a_gone_frame_declares_only_missing_messages_lost(chance: Random) -> None:
    inbound = LaneInbound()
    taken: set[int] = set()
    for _ in range(20):
        first = chance.randrange(100)
        taken |= set(received(inbound, first, 2))
    missing = set(range(inbound.expected)) - taken
    ranges = []
    for _ in range(3):
        low = chance.randrange(110)
        ranges.append(Range(low, low + chance.randrange(30)))
    told = {number for first, last, _ in ranges for number in range(first, last + 1)}
    lost = [number for first, last, _ in inbound.gone(ranges) for number in range(first, last + 1)]
    assert sorted(lost) == sorted(missing & told)
    left = {number for gap in inbound.gaps for number in range(gap.first, gap.last + 1)}
    assert left == missing - told


def inbound_with_notice(deadline_ns: int) -> LaneInbound:
    """Copies 0 to 2 are missing, and there is a notice of 1."""
    inbound = LaneInbound()
    received(inbound, 3, 1, NOW + deadline_ns)
    inbound.add_notices(1, [memoryview(b"one")])
    inbound.add_notices(3, [memoryview(b"three")])  # it has come
    assert inbound.notices == {1: b"one"}
    return inbound


def test_a_notice_replaces_its_message_once_a_repair_would_be_late() -> None:
    inbound = inbound_with_notice(ms(10))
    hopeless = NOW + ms(10) - FAST + 1
    inbound.gaps[0].nack_at = NOW + ms(50)
    assert inbound.next_due(FAST) == hopeless
    assert inbound.substitute_notices(Instant(hopeless - 1), FAST) == ([], [])
    assert inbound.substitute_notices(Instant(hopeless), FAST) == ([Range(1, 1)], [b"one"])
    assert [(gap.first, gap.last) for gap in inbound.gaps] == [(0, 0), (2, 2)]
    assert inbound.was_declared_lost(1)
    assert not inbound.notices


def test_no_notice_replaces_a_message_that_may_merely_be_overtaken() -> None:
    inbound = inbound_with_notice(FAST // 2)  # too late to ask from the beginning
    assert inbound.substitute_notices(Instant(NOW + REORDER_WINDOW_NS - 1), FAST) == ([], [])
    assert inbound.substitute_notices(Instant(NOW + REORDER_WINDOW_NS), FAST)[1] == [b"one"]
    inbound = inbound_with_notice(FAST // 2)
    inbound.reordered_at = NOW
    assert inbound.substitute_notices(Instant(NOW + ms(9)), FAST) == ([], [])


def test_no_notice_replaces_a_message_whose_repair_may_be_in_flight() -> None:
    inbound = inbound_with_notice(ms(10))
    asked = Instant(NOW + ms(9))
    assert inbound.missing(asked, RTT, FAST)[1] == 3
    assert inbound.substitute_notices(Instant(asked + RTT), FAST) == ([], [])
    assert inbound.substitute_notices(Instant(asked + RTT + REORDER_WINDOW_NS), FAST)[1] == [b"one"]


def test_a_notice_is_forgotten_with_its_gap_and_they_are_bounded() -> None:
    inbound = inbound_with_notice(ms(10))
    received(inbound, 1, 1)
    assert inbound.substitute_notices(Instant(NOW + ms(10)), FAST) == ([], [])
    assert not inbound.notices
    received(inbound, 2 * NOTICES_MAX, 1)
    inbound.add_notices(4, [memoryview(b"")] * (NOTICES_MAX + 1))
    assert len(inbound.notices) == NOTICES_MAX
    received(inbound, 4, NOTICES_MAX)
    inbound.add_notices(4 + NOTICES_MAX, [memoryview(b"new")])
    assert inbound.notices == {4 + NOTICES_MAX: b"new"}


def test_a_notice_that_would_cut_a_gap_too_often_is_dropped() -> None:
    """Not kept: its time has come, and the timer would fire for it again and again."""
    inbound = LaneInbound()
    received(inbound, JUMP_MAX, 1, NOW + ms(10))
    number = 1
    while not inbound.exceeds_gap_limit(number, 1):
        received(inbound, number, 1)
        number += 2
    inbound.reordered_at = None
    inbound.add_notices(number, [memoryview(b"")])
    assert inbound.substitute_notices(Instant(NOW + ms(10)), FAST) == ([], [])
    assert not inbound.notices


def test_too_many_gaps_and_too_wide_ones_are_refused() -> None:
    inbound = LaneInbound()
    assert not inbound.skip_to(JUMP_MAX + 1, 0, NOW, 0)
    for index in range(GAPS_MAX):
        received(inbound, 2 * index + 1, 1)
    assert not inbound.skip_to(inbound.expected + 1, 0, NOW, 0)
    assert len(inbound.gaps) == GAPS_MAX


def test_gaps_are_not_cut_into_more_than_are_remembered() -> None:
    inbound = LaneInbound()
    received(inbound, JUMP_MAX, 1)
    number = 1
    while not inbound.exceeds_gap_limit(number, 1):
        received(inbound, number, 1)
        number += 2
    assert len(inbound.gaps) == GAPS_MAX
    assert not inbound.exceeds_gap_limit(number - 1, 1)  # the edge of a gap cuts nothing
    assert inbound.gone([Range(number, number), Range(number - 1, number - 1)]) == [
        Range(number - 1, number - 1)
    ]
    assert len(inbound.gaps) == GAPS_MAX
