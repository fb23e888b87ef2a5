"""Who contends for a partition, and who lets another go first."""

import msgspec

from orderwire.base import NS_PER_S, Instant
from orderwire.broker.log import LogConfig, MemoryStorage, PartitionLog
from orderwire.broker.replication.durable_state import DurableState
from orderwire.broker.replication.effects import Elect, LostRange, RecordLoss, ReportEvent, Resign
from orderwire.broker.replication.leadership import PRECEDENCE_NS, Leadership
from orderwire.broker.replication.view import BrokerId, Loss, PartitionView

ME, FIRST, THIRD = BrokerId(1), BrokerId(0), BrokerId(2)
ALL = (FIRST, ME, THIRD)
NOW = Instant(1_700_000_000_000_000_000)


def make_leadership(reached: set[BrokerId]) -> Leadership:
    kept = DurableState(MemoryStorage())
    kept.clear_blank()
    return Leadership(ME, NS_PER_S, kept, reached.__contains__)


def view(epoch: int = 4, original: BrokerId | None = None, **changes: object) -> PartitionView:
    made = PartitionView(epoch, original, ALL, 7, ALL, FIRST)
    return msgspec.structs.replace(made, **changes)


def test_the_preferred_leader_has_precedence_for_a_limited_time() -> None:
    me = make_leadership({FIRST, THIRD})
    assert me.viewed(view(original=THIRD), NOW) == []
    assert me.viewed(view(), NOW) == []
    assert me.next_deadline() == NOW + PRECEDENCE_NS
    assert me.viewed(view(version=8), Instant(NOW + 9)) == []
    assert me.next_deadline() == NOW + PRECEDENCE_NS, "another view makes it no longer"
    assert me.wake(Instant(NOW + PRECEDENCE_NS - 1)) == []
    assert me.wake(Instant(NOW + PRECEDENCE_NS)) == [Elect(4)]
    assert me.viewed(view(version=9), Instant(NOW + PRECEDENCE_NS + 1)) == [Elect(4)]
    me.viewed(view(5, ME, version=9), NOW)
    assert me.epoch == 5, "an election that was won after waiting counts"


def test_an_ineligible_preferred_leader_is_not_waited_for() -> None:
    for change in ({"isr": (ME, THIRD)}, {"preferred": None}, {"preferred": ME}):
        me = make_leadership({FIRST, THIRD})
        me.viewed(view(original=THIRD), NOW)
        assert me.viewed(view(**change), NOW) == [Elect(4)], change
    me = make_leadership({THIRD})
    assert me.viewed(view(), NOW) == [Elect(4)], "nobody reaches it"
    me = make_leadership({FIRST})
    me.viewed(view(original=FIRST), NOW)
    assert me.viewed(view(), NOW) == [Elect(4)], "it is the one that has just gone"
    assert me.viewed(view(version=8), NOW) == [Elect(4)]


def test_a_leader_transfers_leadership_only_to_a_reachable_member() -> None:
    reached = {FIRST}
    me = make_leadership(reached)
    me.viewed(view(), Instant(NOW - NS_PER_S))
    me.wake(NOW)
    me.viewed(view(5, ME), NOW)
    assert not me.begin_transfer(THIRD, NOW)
    assert not me.begin_transfer(ME, NOW)
    assert me.begin_transfer(FIRST, NOW)
    assert me.transfer_pending(NOW)
    until = me.next_deadline()
    assert until is not None
    assert not me.transfer_pending(until)
    assert me.transfer is None
    assert me.begin_transfer(FIRST, NOW)
    reached.clear()
    assert not me.transfer_pending(NOW)
    reached.add(FIRST)
    assert me.begin_transfer(FIRST, NOW)
    assert me.resign() == [Resign(5)]
    assert me.transfer is None


def test_an_unclean_election_accepts_an_empty_replica_which_reports_the_loss() -> None:
    kept = DurableState(MemoryStorage())
    me = Leadership(ME, NS_PER_S, kept, set().__contains__)
    assert me.viewed(view(), NOW) == [], "it has lost its disk"
    alone = {"isr": (ME,), "version": 8, "unclean": True}
    assert me.viewed(view(**alone), NOW) == [Elect(4)]
    assert not kept.is_blank
    me.viewed(view(5, ME, **alone), NOW)
    assert me.unclean
    assert me.record_loss(3, 9, NOW) == (False, [RecordLoss(5, 3, 9, True)])
    losses = (Loss(5, 3, 9, True),)
    me.viewed(view(5, ME, isr=(ME,), version=9, losses=losses), NOW)
    assert me.unclean, "until its epoch is over"
    assert me.record_loss(3, 9, NOW) == (True, [ReportEvent(LostRange(5, 3, 9, True))])
    me.step_down()
    me.viewed(view(5, isr=(ME,), version=9, losses=losses), NOW)
    me.viewed(view(6, ME, isr=(ME,), version=9, losses=losses), NOW)
    assert not me.unclean


def test_a_log_that_is_of_a_later_epoch_has_taken_a_loss_into_account() -> None:
    """A power failure took the note, and must not take what was made durable after it."""
    log = PartitionLog.open(MemoryStorage(), LogConfig(), 0)
    me = make_leadership(set())
    me.viewed(view(losses=(Loss(3, 5, 9),)), NOW)
    log.epochs.begin(3, 0)
    assert me.apply_losses(8, log) is None
    me = make_leadership(set())
    me.viewed(view(losses=(Loss(3, 5, 9), Loss(4, 6, 9))), NOW)
    assert me.apply_losses(8, log) == 6, "it has not heard of the later one"
