"""Messages with a long lifetime are kept for an unreachable member, but not for a closed one."""

import asyncio

import pytest
from loopback import free_members
from polling import DEADLINE_S, NEVER_S
from protocol_harness.endpoints import Log, endpoints, run, until

from orderwire import DeltaCausal, Participant, Topic
from orderwire.base import ms

pytestmark = pytest.mark.network


@pytest.fixture(autouse=True)
def _short_grace(monkeypatch):
    monkeypatch.setattr("orderwire.messaging.transport.presence.GONE_AFTER_S", 0.05)


@pytest.mark.parametrize("names", [("ana", "ben"), ("ben", "ana")], ids=["dials", "accepts"])
def test_flush_returns_after_a_member_closed_with_messages_in_flight(names):
    async def test():
        members, topic = (
            free_members("ana", "ben"),
            Topic("t", order=DeltaCausal(lifetime_ms=NEVER_S * 1_000)),
        )
        stays, leaves = (Participant(name, members=members, restarted=False) for name in names)
        async with stays, leaves:
            reader, writer = leaves.reader(topic), stays.writer(topic)
            await writer.wait_matched()
            reader._domain.channel.detach()  # it acknowledges nothing
            for _ in range(5):
                writer.write(b"x")
            await leaves.close()
            await stays.flush(DEADLINE_S)
            assert stays.counters.unconfirmed == 5
            writer.write(b"later")
            await stays.flush(DEADLINE_S)

    asyncio.run(test())


def test_messages_outlast_an_outage_that_breaks_the_stream(monkeypatch):
    async def test():
        async with endpoints(2) as (one, two):
            lasting, reliable = one.channel(1, ms(NEVER_S * 1_000)), one.channel(2)
            await until(lambda: one.is_connected(two.me), "they are connected")
            lasting.send(two.me, b"kept")
            reliable.send(two.me, b"dropped")
            monkeypatch.setattr(one.connections, "_connect", lambda _: None)
            one.connections.report_unreachable(two.me)
            one.connections.cut(two.me)
            await reliable.drain(empty=True)
            log = Log(two.channel(1, ms(NEVER_S * 1_000)))
            await lasting.drain(empty=True)
            assert log.got[one.me] == [b"kept"]

    run(test())
