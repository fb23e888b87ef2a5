"""When the samples that only a heartbeat or a fragment has shown are counted."""

import math
from types import SimpleNamespace
from unittest import mock

import pytest

from orderwire.recorder.dds.endpoints import handle_of
from orderwire.recorder.dds.losses import DdsLosses
from orderwire.recorder.dds.successor import Successor
from orderwire.recorder.dds.unreceived import FRAGMENTS_S, RETRANSMISSION_S, WATCH_S, Unreceived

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


@pytest.mark.parametrize(("last_whole", "counts"), [(4, [3, 1]), (5, [3])])
def test_a_lossy_writer_that_leaves_between_two_checks_has_its_last_loss_counted(
    last_whole, counts
):
    node, report = mock.Mock(successor=None), mock.MagicMock()
    receiver = node.receiver
    receiver.disposals.has_any.return_value = False
    receiver.settle.side_effect = lambda _, number: setattr(
        receiver.last_number, "return_value", number
    )
    profile = SimpleNamespace(reliable=False, exclusive=False)
    endpoint = SimpleNamespace(profile=profile, bridge="")
    source = mock.Mock(writer=WRITER, endpoint=endpoint, early=False, left_at=None)
    source.configure_mock(sequence=4, released=4, timestamp=0, found_at=0)
    losses = DdsLosses(receiver, mock.Mock(), report, is_recording=True)
    unreceived = Unreceived(node, losses)
    unreceived.watch([source], 0)
    assert unreceived.due_s == math.inf

    losses.count_lost(source, 3, "sample 4 has revealed them")
    node.last_numbers.return_value = {WRITER: 5}
    unreceived.watch([source], WATCH_S)
    receiver.last_number.return_value = last_whole
    node.last_numbers.return_value, source.left_at = {}, 2 * WATCH_S
    unreceived.watch([source], 2 * WATCH_S)
    assert unreceived.due_s == math.inf
    for checks in range(2, 6):
        unreceived.check([source], checks * FRAGMENTS_S, is_stopping=False)
    assert [call.args[3] for call in report.lose.call_args_list] == counts
