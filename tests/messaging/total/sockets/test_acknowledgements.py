"""A relay forwards messages at once, and their acknowledgements together."""

import asyncio

import pytest
from polling import DEADLINE_S

from orderwire.messaging.total.sockets.acknowledgements import Acknowledgements

ACK = -1


@pytest.mark.parametrize(
    ("pdus", "sent_after"),
    [
        ([(0, 0b111), (1, ACK), (0, ACK), (2, ACK), (1, ACK)], [0, 3, 4]),
        ([(0, 0b111), (1, ACK), (2, 0b111), (0, ACK), (2, ACK), (1, ACK)], [0, 2, 5]),
        ([(0, 0b011), (2, ACK), (1, ACK)], [0, 1, 2]),
        ([(0, 0b011), (0, 0b111), (0, ACK), (1, ACK)], [0, 1, 2, 3]),
    ],
    ids=["one message", "a second message", "another member", "other destinations"],
)
def test_only_acknowledgements_of_one_audience_wait(pdus, sent_after):
    async def run():
        sent, received = [], []
        relay = Acknowledgements(lambda: sent.append(len(received) - 1))
        for pdu in pdus:
            received.append(pdu)
            relay.received(*pdu)
            relay.settle()
        return sent

    assert asyncio.run(run()) == sent_after


def test_an_unresponsive_member_does_not_block_the_others():
    async def run():
        sent = asyncio.Queue()
        relay = Acknowledgements(lambda: sent.put_nowait(None))
        for pdu in (0, 0b111), (0, ACK):
            relay.received(*pdu)
            relay.settle()
            await sent.get()
        relay.received(1, ACK)
        relay.settle()
        return sent.qsize()

    assert asyncio.run(asyncio.wait_for(run(), DEADLINE_S)) == 1
