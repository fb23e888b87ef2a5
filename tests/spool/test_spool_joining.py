"""A participant that started alone with a spool joins under whichever id the domain gives it."""

import asyncio
import gc

import pytest
from broker_harness.persistent_topics import consume, data, persistent
from discovered import domain, in_a_loop, until
from polling import DEADLINE_S

from orderwire import Credentials, DeltaCausal, Fifo, Participant, Published, Topic, TransientLocal
from orderwire.messaging.discovery import late_join
from orderwire.net import renewal
from orderwire.net.identity import Identity
from orderwire.net.security.authority import Authority

pytestmark = pytest.mark.network

OWN_ID = 211
PLAIN = Topic("ana/plain", Fifo())
CAUSAL = Topic("ana/causal", DeltaCausal(lifetime_ms=60_000))
KEPT = Topic("ana/kept", Fifo(), durability=TransientLocal(depth=10))


class Fleet:
    """Ana's certificate has expired, which keeps her alone until `admit`."""

    def __init__(self, folder, brokers):
        self.ca, self._folder, self._brokers = Authority.create(folder / "keys"), folder, brokers

    def credentials(self, name, **options):
        cert, key = self.ca.issue(name, **options)
        return Credentials.load(cert=cert, key=key, ca=self.ca.ca)

    def ana(self, server, **options):
        identity = Identity("ana", ("ana/**",), ("ana/**", "ben/**"))
        return Participant(
            "ana",
            bootstrap=server,
            wish=OWN_ID,
            credentials=self.credentials("ana", identity=identity, days=-0.5),
            brokers=self._brokers,
            spool=self._folder / "spool",
            restarted=False,
            **options,
        )

    def ben(self, server):
        identity = Identity("ben", ("ben/**",), ("ana/*",))
        credentials = self.credentials("ben", identity=identity)
        return Participant("ben", bootstrap=server, wish=OWN_ID % 256, credentials=credentials)

    async def admit(self, ana):
        self.ca.renew_all()
        await until(lambda: not ana.unready() and ana.peers())


@pytest.fixture
def fleet(tmp_path, orderwire_broker, monkeypatch):
    monkeypatch.setattr(renewal, "CHECK_S", 0.02)
    monkeypatch.setattr(late_join, "PAUSE_S", 0.02)
    return Fleet(tmp_path, orderwire_broker)


def holders_of_id(participant, member):
    """Return the classes of the objects below a participant that store this id as their own."""
    seen, pending, found = set(), [participant], set()
    while pending:
        each = pending.pop()
        is_ours = type(each).__module__.startswith("orderwire.")
        if id(each) not in seen and (is_ours or isinstance(each, dict | list | tuple | set)):
            seen.add(id(each))
            pending += gc.get_referents(each)
            if is_ours and member in (getattr(each, "me", None), getattr(each, "_me", None)):
                found.add(type(each).__name__)
    return found


@pytest.mark.parametrize("ids", [256, 16, 512])
@in_a_loop
async def test_writers_readers_and_services_continue_under_another_id(
    fleet, orderwire_broker, name, ids
):
    logged = persistent(f"ana/{name}/logged")
    async with (
        domain("default", ids, fleet.credentials("server")) as server,
        fleet.ben(server) as ben,
        fleet.ana(server) as ana,
    ):
        topics = PLAIN, CAUSAL, KEPT, logged
        own = [ana.reader(each) for each in topics]
        following, incoming = ana.reader(PLAIN.name), ana.reader("ben/*")
        foreign = ana.reader(PLAIN.name, own=False)
        writers = [ana.writer(each) for each in topics]
        ana.responder("ana/echo", lambda request: request.data)
        for writer in writers:
            writer.write(b"alone")
        assert (await ana.request("ana/echo", b"0", timeout_s=DEADLINE_S)).data == b"0"
        assert "Matching" in holders_of_id(ana, OWN_ID)

        await fleet.admit(ana)
        assert ana.id != ben.id
        assert (ids == 256) <= (ben.id == OWN_ID)
        if ana.id != OWN_ID:
            assert holders_of_id(ana, OWN_ID) == set()
        remote = [ben.reader(each) for each in topics[:3]]
        for writer, readers in zip(writers, (3, 2, 2), strict=False):
            await writer.wait_matched(readers, DEADLINE_S)
        for writer in writers:
            writer.write(b"joined")
        for reader in (*own, following, remote[2]):
            samples = [await reader.read(DEADLINE_S) for _ in range(2)]
            assert [(s.source, s.data, s.dropped_before) for s in samples] == [
                ("ana", b"alone", 0),
                ("ana", b"joined", 0),
            ]
        for reader in remote[:2]:
            sample = await reader.read(DEADLINE_S)
            assert (sample.source, sample.data, sample.dropped_before) == ("ana", b"joined", 0)
        answer = ben.writer(Topic("ben/answer", Fifo()))
        await answer.wait_matched(1, DEADLINE_S)
        answer.write(b"welcome")
        assert await data(incoming, 1) == [b"welcome"]
        assert (await ana.request("ana/echo", b"1", timeout_s=DEADLINE_S)).data == b"1"
        ben.responder("ana/other", lambda request: b"from ben")
        await ana.wait_responders("ana/other", timeout_s=DEADLINE_S)
        assert (await ana.request("ana/other", timeout_s=DEADLINE_S)).data == b"from ben"
        assert await ana.flush(DEADLINE_S) == {}
        assert [each.pending for each in (*own, following, foreign)] == [0] * 6
    records = await asyncio.to_thread(consume, orderwire_broker, f"ana.{name}.logged")
    assert [each.value() for each in records] == [b"alone", b"joined"]


@in_a_loop
async def test_a_sample_that_waits_for_its_deadline_survives_the_change(fleet, tmp_path):
    topic = Topic("ana/timed", Published(algorithm="fixed-delay", lifetime_ms=3_000))
    async with (
        domain("default", 16, fleet.credentials("server")) as server,
        fleet.ben(server),
        fleet.ana(server, record=tmp_path / "inputs") as ana,
    ):
        reader = ana.reader(topic)
        ana.writer(topic).write(b"alone")
        await fleet.admit(ana)
        sample = await reader.read(DEADLINE_S)
        assert (sample.source, sample.data) == ("ana", b"alone")
