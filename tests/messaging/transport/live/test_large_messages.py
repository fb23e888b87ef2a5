"""Large messages in every kind of order, on real sockets."""

from random import Random

import pytest
from discovered import in_a_loop
from loopback import free_members
from polling import DEADLINE_S

from orderwire import (
    DeltaCausal,
    Fifo,
    MessageTooLargeError,
    Participant,
    SelectiveTotal,
    Topic,
    Unordered,
)
from orderwire.messaging.total.sockets.relay import ChannelRelay, RelaySettings
from orderwire.net.addresses import join_address

pytestmark = pytest.mark.network

LIMIT = 64 << 20


@pytest.mark.parametrize("size", [1 << 20, LIMIT])
@pytest.mark.parametrize("order", [Unordered(), Fifo(), DeltaCausal(lifetime_ms=60_000), "total"])
@in_a_loop
async def test_a_large_message_arrives_whole(order, size):
    payload = (Random(1).randbytes(100_003) * (size // 100_000 + 1))[:size]
    relay = await ChannelRelay.open(("127.0.0.1", 0), RelaySettings())
    if order == "total":
        order = SelectiveTotal(relay=join_address(*relay.address))
    topic, members = Topic("t", order), free_members("ana", "ben")
    try:
        async with (
            Participant("ana", members=members) as ana,
            Participant("ben", members=members) as ben,
        ):
            writer, reader = ana.writer(topic), ben.reader(topic)
            await writer.wait_matched(timeout_s=DEADLINE_S)
            with pytest.raises(MessageTooLargeError, match=f"at most {LIMIT}"):
                writer.write(bytes(LIMIT + 1))
            for key in (None, b"key") if size < LIMIT else (b"key",):
                written = writer.write(payload, key=key)
                sample = await reader.read(timeout_s=DEADLINE_S)
                assert (sample.data == payload, sample.key, sample.number) == (
                    True,
                    key,
                    written.number,
                )
            assert ana.counters.written == ben.counters.delivered
    finally:
        await relay.close()
