"""Keys, headers, and the first writes of a new writer."""

import asyncio

import pytest
from discovered import domain, in_a_loop, until
from every_order import every_order, group, learn, take
from polling import DEADLINE_S, NEVER_S

from orderwire import (
    DeltaCausal,
    Fifo,
    LocalProtocolError,
    Order,
    Participant,
    Topic,
    TransientLocal,
)
from orderwire.messaging import qos
from orderwire.messaging.routing.order_keys import order_name

pytestmark = pytest.mark.network


@every_order
@in_a_loop
async def test_keys_and_headers_reach_remote_and_local_readers(kind: str) -> None:
    async with group(kind) as (order, ana, ben):
        topic = Topic("t", order)
        readers, writer = [ana.reader(topic), ben.reader(topic)], ana.writer(topic)
        await writer.wait_matched(2, DEADLINE_S)
        writer.write(b"0")
        writer.write(b"1", key="é", headers={"unit": "bar", "raw": b"\xff"})
        writer.write_many([b"2", b"3"], keys=iter([b"", None]), headers={"": b""})
        for reader in readers:
            assert {each.data: (each.key, each.headers) for each in await take(reader, 4)} == {
                b"0": (None, {}),
                b"1": ("é".encode(), {"unit": b"bar", "raw": b"\xff"}),
                b"2": (b"", {"": b""}),
                b"3": (None, {"": b""}),
            }


@in_a_loop
async def test_invalid_keys_and_headers_send_nothing() -> None:
    async with group() as (order, ana, _):
        reader, writer = ana.reader("t", order=order), ana.writer(Topic("t", order))
        for options, problem in [
            ({"key": 7}, "bytes or str, got int"),
            ({"key": bytes(5_000)}, "too large"),
            ({"key": "\ud800"}, "UTF-8"),
            ({"keys": ["a"]}, "1 keys for 2 payloads"),
            ({"keys": "ab"}, "one key per payload"),
            ({"headers": [("a", b"")]}, "must be a mapping"),
            ({"headers": {1: b""}}, "must be a str"),
            ({"headers": {"a": bytes(20_000)}}, "too large"),
        ]:
            with pytest.raises(LocalProtocolError, match=problem):
                writer.write_many([b"a", b"b"], **options)
        assert reader.pending == 0


@every_order
@in_a_loop
async def test_short_lived_writers_reach_known_readers(kind: str) -> None:
    """With total order, these writes precede the writer's joining of the group."""
    async with group(kind) as (order, ana, ben):
        readers = [each.reader("inbox/*", order=order) for each in (ana, ben)]
        await learn(ana, ben)
        for _ in range(2):
            sent = set()
            for index in range(50):
                writer = ana.writer(Topic(f"inbox/{index}", order))
                sent.add((writer.topic.name, b"x", writer.write(b"x").number))
                writer.close()
            for reader in readers:
                assert {(s.topic, s.data, s.number) for s in await take(reader, 50)} == sent
        assert ana.writer(Topic("unread", order)).write(b"x") is None


@in_a_loop
async def test_a_discovered_participant_can_open_write_and_exit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("orderwire.messaging.participant.CONNECT_S", NEVER_S)
    topic = Topic("t", Fifo())
    async with Participant("ben") as ben:
        reader = ben.reader(topic)
        async with Participant("ana") as ana:
            ana.writer(topic).write(b"once")
        assert (await reader.read(DEADLINE_S)).data == b"once"


@pytest.mark.parametrize("interest_only", [False, True])
@pytest.mark.parametrize(
    "order", [Fifo(), DeltaCausal(lifetime_ms=NEVER_S * 1_000)], ids=["fifo", "causal"]
)
@in_a_loop
async def test_writing_at_once_after_opening_reaches_running_readers(
    order: Order, interest_only: bool
) -> None:
    async with domain("default") as server:
        options = {"bootstrap": server, "interest_only": interest_only}
        async with Participant("ben", **options) as ben, Participant("cat", **options) as cat:
            readers = [ben.reader("a/t", order=order), cat.reader("a/*", order=order)]
            async with Participant("dan", **options) as dan:
                dan.reader("a/t", order=Fifo(domain="other"))
                for count in range(4):
                    async with Participant("ana", **options) as ana:
                        assert ana.writer(Topic("a/t", order)).write(b"%d" % count) is not None
                        await ana.flush(DEADLINE_S)
                    for reader in readers:
                        assert int((await reader.read(DEADLINE_S)).data) == count


@in_a_loop
async def test_a_matched_writer_keeps_its_connection_when_the_topics_change() -> None:
    changes: list[bool] = []
    async with (
        domain("default") as server,
        Participant("ana", bootstrap=server, on_member=lambda _, up: changes.append(up)) as ana,
        Participant("ben", bootstrap=server) as ben,
    ):
        for count in range(20):
            topic = Topic(f"t/{count}", Fifo())
            reader, writer = ben.reader(topic), ana.writer(topic)
            await writer.wait_matched(1, DEADLINE_S)
            writer.write(b"x")
            await reader.read(DEADLINE_S)
            reader.close()
        assert changes == [True]


@in_a_loop
async def test_both_sides_log_each_mismatch_once(caplog: pytest.LogCaptureFixture) -> None:
    async with group() as (order, ana, ben):
        for _ in range(2):
            ana.writer(Topic("t", DeltaCausal(lifetime_ms=100)))
            ben.reader(Topic("t", DeltaCausal(lifetime_ms=500)))
            ben.reader(Topic("u", order, durability=TransientLocal()))
            ana.writer(Topic("u", order))
            ben.responder("v", lambda request: b"")
            ben.reader(Topic("w", order))
            await ana.writer(Topic("w", order)).wait_matched(1, DEADLINE_S)
            ana.writer(Topic("v", order))
    logged = [each for each in caplog.messages if each.startswith("no match")]
    assert sorted(each.split()[-1] for each in logged) == ["durability"] * 2 + ["order"] * 2
    assert (
        "no match: ana writes 't' as DeltaCausal(lifetime_ms=100), but the reader of 't' at ben "
        "requests DeltaCausal(lifetime_ms=500); give both the same order"
    ) in logged


@pytest.mark.parametrize(
    "name",
    [
        "Fifo(lifetime_ms=3600000.001, domain='a')",
        "DeltaCausal(lifetime_ms=2000, clock_error_ms=0, tag_bytes_max=64)",
        "Published(algorithm='kshemkalyani-singhal')",
        "SelectiveTotal(group='book')",
    ],
)
def test_messages_name_an_order_with_every_setting_that_must_match(name: str) -> None:
    assert order_name(eval(name, vars(qos)).key) == name


@pytest.mark.parametrize(
    ("order", "ids"), [(Fifo(), (5, 5)), (DeltaCausal(lifetime_ms=NEVER_S * 1_000), (5,))]
)
@in_a_loop
async def test_a_short_lived_writer_connects_to_a_discovered_reader(
    order: Order, ids: tuple[int, ...]
) -> None:
    async with domain("d") as address, Participant("ana", domain="d", bootstrap=address) as ana:
        for wish in ids:
            async with Participant("ben", domain="d", bootstrap=address, wish=wish) as other:
                reader = other.reader("inbox/*", order=order)
                await until(lambda: any(peer.map.endpoints for peer in ana.peers()))
                for _ in range(2):
                    for index in range(20):
                        writer = ana.writer(Topic(f"inbox/{index}", order))
                        assert writer.write(b"%d" % index) is not None
                        writer.close()
                    assert [int(each.data) for each in await take(reader, 20)] == list(range(20))
                    await until(lambda: not ana.endpoints and not ana.connected)
            await until(lambda: not ana.peers())


@in_a_loop
async def test_a_reused_id_does_not_silence_a_causal_writer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("orderwire.messaging.participant.CONNECT_S", NEVER_S)
    topic = Topic("t", DeltaCausal(lifetime_ms=300))
    async with Participant("ben", wish=1) as ben:
        ben.reader(topic)
        for pause_s in (0.4, 0):  # the quiet period counts from the departure
            async with Participant("ana", wish=5) as ana:
                assert ana.writer(topic).write(b"once") is not None
            await until(lambda: not ben.peers())
            await asyncio.sleep(pause_s)


@in_a_loop
async def test_a_first_write_that_cannot_be_sent_is_reported(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("orderwire.messaging.participant.CONNECT_S", NEVER_S)
    topic = Topic("t", DeltaCausal(lifetime_ms=600_000))
    async with Participant("ben", wish=1) as ben:
        ben.reader(topic)
        for restarted in (False, True):
            async with Participant("ana", wish=5) as ana:
                assert (ana.writer(topic).write(b"x") is None) == restarted
                assert ("may have restarted" in caplog.text) == restarted
            await until(lambda: not ben.peers())
