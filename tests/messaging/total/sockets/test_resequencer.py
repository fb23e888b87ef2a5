"""Restoring the order of PDUs that the transport delivers as they arrive."""

from collections import Counter
from itertools import permutations

import pytest

from orderwire.base import RemoteProtocolError
from orderwire.messaging.total.sockets.pdus import Resequencer


def take(pdus, first, text, **options):
    """Add one PDU per letter, and return the letters that are ready."""
    pdus.add(first, text.encode(), [(0, at, at + 1) for at in range(len(text))], **options)
    return "" if options else b"".join(pdu for _, _, pdu in pdus.ready()).decode()


def test_overlapping_datagrams_in_any_order_yield_each_pdu_once():
    for datagrams in permutations([(1, "a"), (1, "abc"), (3, "cd"), (5, "e"), (5, "e")]):
        pdus = Resequencer(Counter())
        assert "".join(take(pdus, *each) for each in datagrams) == "abcde"
        assert pdus._held_bytes == 0


def test_a_simulated_loss_is_skipped_unless_the_next_datagram_repeats_it():
    pdus = Resequencer(counters := Counter())
    take(pdus, 1, "ab", lost=True)
    assert take(pdus, 2, "bc") == "bc"
    assert (counters["missed"], pdus._held_bytes) == (1, 0)


def test_the_backlog_after_a_gap_is_bounded(monkeypatch):
    monkeypatch.setattr("orderwire.messaging.total.sockets.pdus.BACKLOG_BYTES_MAX", 1_000)
    with pytest.raises(RemoteProtocolError, match="wait for PDU 1"):
        take(Resequencer(Counter()), 2, "x" * 100)
