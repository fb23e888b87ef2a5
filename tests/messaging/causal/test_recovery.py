"""When causal order without a lifetime stops waiting for a missing message."""

import pytest

from orderwire.base import Send, ms
from orderwire.messaging.causal.core.catalog import ALGORITHMS
from orderwire.messaging.causal.core.pdu import Lost, Multicast, Reachable, Restarted
from orderwire.messaging.causal.core.recovery import UNREACHABLE_CHECKS, create_core
from orderwire.messaging.causal.core.settings import OrderingSettings

SETTINGS = OrderingSettings(members=2, recovery_ns=ms(500))


@pytest.mark.parametrize(
    ("evidence", "wakes"),
    [
        (Restarted(0), 0),
        (Lost(0, 0, 0), 2),
        (Reachable(0, False), UNREACHABLE_CHECKS + 1),
        (Reachable(0, True), SETTINGS.gap_patience_ns // SETTINGS.recovery_ns + 1),
    ],
)
def test_the_wait_depends_on_the_evidence_of_loss(evidence, wakes):
    sender, receiver = (create_core(ALGORITHMS["jang-delta"], me, SETTINGS) for me in (0, 1))
    receiver.submit(Reachable(0, True), 0)
    receiver.on_skip = (skipped := []).append
    sender.submit(Multicast(b"lost", 0b10), ms(1))
    (copy,) = [e for e in sender.submit(Multicast(b"next", 0b10), ms(2)) if isinstance(e, Send)]
    assert receiver.receive(0, copy.pdu, ms(3)) == []
    effects = receiver.submit(evidence, ms(4))
    for _ in range(wakes):
        assert effects == []
        effects = receiver.wake(receiver.next_deadline())
    assert [effect.indication.payload for effect in effects] == [b"next"]
    assert skipped == [0]
