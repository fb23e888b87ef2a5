"""When the samples that only a heartbeat has shown are counted."""

from types import SimpleNamespace
from unittest import mock

import pytest

from orderwire.recorder.dds.endpoints import handle_of
from orderwire.recorder.dds.successor import Successor
from orderwire.recorder.dds.unreceived import RETRANSMISSION_S, Unreceived

WRITER = bytes(range(16))


@pytest.mark.parametrize(("held_writer", "counted"), [(WRITER, 0), (bytes(16), 1)])
def test_samples_that_the_next_participant_holds_are_not_missing(held_writer, counted):
    domain = mock.Mock(builtins={}, entities={7: mock.Mock()})
    domain.ready.return_value = [7]
    domain.take.return_value = [(b"x", handle_of(held_writer), 0, (held_writer, b"", 2, 1, 0))]
    node, losses = mock.Mock(successor=Successor(domain, domain)), mock.Mock()
    node.successor._collect()
    node.last_numbers.return_value = {WRITER: 2}
    node.receiver.last_number.return_value = 0
    node.receiver.disposals.has_any.return_value = False
    profile = SimpleNamespace(reliable=True, exclusive=False)
    endpoint = SimpleNamespace(profile=profile, bridge="", guid=WRITER.hex())
    source = mock.Mock(sequence=0, writer=WRITER, endpoint=endpoint, early=False, left_at=None)
    node.presence.seen_s.return_value = {}
    unreceived = Unreceived(node, losses)

    for now_s in 0, 2 * RETRANSMISSION_S:
        unreceived.check([source], now_s, is_stopping=False)
    assert losses.count_unreceived.call_count == counted

    node.successor = None  # it was abandoned, and its samples with it
    unreceived.check([source], 4 * RETRANSMISSION_S, is_stopping=False)
    assert losses.count_unreceived.call_count == counted + 1
