"""Conditions that callers handle differently raise distinct `LocalProtocolError` subclasses."""

import asyncio
from typing import Any

import pytest
from discovered import in_a_loop
from loopback import free_members
from total_groups import fixed_group

from orderwire import (
    BufferFullError,
    ClosedError,
    EndpointSettings,
    Fifo,
    LocalProtocolError,
    MembershipLostError,
    MessageTooLargeError,
    Participant,
    PayloadTypeError,
    SelectiveTotal,
    Topic,
    TotalGroupSettings,
)
from orderwire.messaging.total.sockets.relay import ChannelRelay, RelaySettings
from orderwire.net.addresses import join_address
from orderwire.participant import DATA_BYTES_MAX

pytestmark = pytest.mark.network

TOPIC = Topic("t", Fifo())
SINGLE = {"me": "127.0.0.1:0"}


@pytest.mark.parametrize(
    "error",
    [BufferFullError, ClosedError, MembershipLostError, MessageTooLargeError, PayloadTypeError],
)
def test_handlers_of_the_base_class_still_apply(error: type[Exception]) -> None:
    assert issubclass(error, LocalProtocolError)


@in_a_loop
async def test_invalid_payloads_are_not_sent() -> None:
    cases: list[tuple[Any, type[Exception]]] = [
        ("text", PayloadTypeError),
        (bytes(DATA_BYTES_MAX + 1), MessageTooLargeError),
    ]
    async with Participant("me", members=SINGLE) as me, fixed_group(1) as (_, (group,)):
        me.reader(TOPIC)
        writer = me.writer(TOPIC)
        for payload, error in cases:
            with pytest.raises(error):
                writer.write(payload)
            with pytest.raises(error):
                writer.write_many([b"valid", payload])
            with pytest.raises(error):
                await group.write(payload)
        assert me.counters.written == group.waiting == 0


@in_a_loop
async def test_use_before_opening_or_after_closing() -> None:
    me = Participant("me", members=SINGLE)
    with pytest.raises(ClosedError):
        me.writer(TOPIC)
    async with me, fixed_group(1) as (_, (group,)):
        reader, writer = me.reader(TOPIC), me.writer(TOPIC)
    with pytest.raises(ClosedError):
        writer.write(b"")
    for call in (me.flush, reader.read, writer.wait_matched, group.wait_room):
        with pytest.raises(ClosedError):
            await call()


@in_a_loop
async def test_retry_after_a_full_buffer_delivers_each_message_once() -> None:
    members, settings = free_members("ana", "ben"), EndpointSettings(silence_s=120)
    async with (
        Participant("ana", members=members, settings=settings) as sender,
        Participant("ben", members=members, settings=settings) as receiver,
    ):
        writer, reader = sender.writer(TOPIC), receiver.reader(TOPIC)
        await writer.wait_matched()
        with pytest.raises(BufferFullError):
            [writer.write(bytes(100_000)) for _ in range(1_000)]
        accepted = sender.counters.written
        await writer.drain()
        writer.write(b"retried")
        samples = [await reader.read() for _ in range(accepted + 1)]
        assert [sample.number for sample in samples] == list(range(accepted + 1))
        assert samples[-1].data == b"retried"


@in_a_loop
async def test_full_buffer_of_a_total_group() -> None:
    settings = TotalGroupSettings(queue_messages_max=1)
    async with fixed_group(1, settings=settings) as (_, (group,)):
        group.write_now(b"first")
        with pytest.raises(BufferFullError, match="wait_room"):
            group.write_now(b"second")
        await group.wait_room()
        assert group.write_now(b"second") == 1


@in_a_loop
async def test_failure_to_join_reaches_waiting_and_later_calls() -> None:
    relay = await ChannelRelay.open(("127.0.0.1", 0), RelaySettings())
    try:
        topic = Topic("t", SelectiveTotal(relay=join_address(*relay.address), enter_ms=50))
        async with Participant(
            "ana", members=free_members("ana", "ben")
        ) as me:  # Ben never starts.
            writer, reader = me.writer(topic), me.reader(topic)
            calls = (me.lost, writer.wait_matched, reader.read)
            errors = await asyncio.gather(*(call() for call in calls), return_exceptions=True)
            assert [type(error) for error in errors] == [MembershipLostError] * 3
            for call in (*calls, writer.drain, writer.flush):
                with pytest.raises(MembershipLostError):
                    await call()
            with pytest.raises(MembershipLostError):
                writer.write(b"")
    finally:
        await relay.close()
