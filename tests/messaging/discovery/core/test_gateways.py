"""Several domains that learn of each other through gateways."""

from collections import Counter
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from protocol_harness.domains_world import SEEDS, DomainsWorld
from protocol_harness.drawn_maps import FOREIGN
from sweeps import swept

from orderwire.base import Instant, RemoteProtocolError, ms, stream
from orderwire.messaging.discovery.core.asking import Response
from orderwire.messaging.discovery.core.commands import Change
from orderwire.messaging.discovery.core.domains import backbone_guid, gateways, merged
from orderwire.messaging.discovery.core.foreign import ForeignCache
from orderwire.messaging.discovery.core.gateway import Gateway, GatewaySettings
from orderwire.messaging.discovery.core.map_codec import decode, decode_map, encode_map
from orderwire.messaging.discovery.core.maps import (
    EndpointData,
    EndpointKind,
    ForeignData,
    Map,
    ParticipantData,
)
from orderwire.messaging.discovery.core.messages import Ask, Detail, Details, MapRecord
from orderwire.messaging.discovery.core.summaries import Interests, Wanted

READER, WRITER = EndpointKind
STEADY = {"Heartbeat", "Sync", "SyncReply", "Hello", "Members"}


def endpoint(key: int, kind: EndpointKind, topic: str) -> EndpointData:
    return EndpointData(key, kind, topic, "T")


def random_endpoints(chance: Random, count: int) -> list[EndpointData]:
    return [
        endpoint(key, chance.choice((READER, WRITER)), chance.choice("abcdefgh"))
        for key in range(count)
    ]


# -- the pure parts ---------------------------------------------------------------------------


def test_the_lowest_willing_ids_are_the_gateways() -> None:
    assert gateways({9, 4, 7}) == (4, 7)
    assert gateways({9}) == (9,)
    assert gateways(()) == ()
    assert gateways(range(9), 3) == (0, 1, 2)
    assert backbone_guid("east", 7) == "east/7"


def test_settings_are_positive() -> None:
    with pytest.raises(ValueError, match="collect_ns=0"):
        GatewaySettings(collect_ns=0)


ENTRIES = st.one_of(
    FOREIGN,
    st.builds(
        ForeignData,
        st.just("east"),
        st.integers(0, 1),
        st.integers(1, 2),
        st.integers(1, 2),
        st.lists(
            st.builds(EndpointData, st.integers(0, 2), st.just(READER), st.sampled_from("ab")),
            max_size=2,
            unique_by=lambda each: each.key,
        ).map(lambda endpoints: encode_map(Map.of(ParticipantData("x"), endpoints))),
    ),
)


@given(entries=st.lists(ENTRIES, max_size=8), chance=st.randoms(use_true_random=False))
@settings(max_examples=60)
def test_merging_depends_on_no_order(entries: list[ForeignData], chance: Random) -> None:
    once = merged(entries)
    half = chance.randrange(len(entries) + 1)
    assert merged([*merged(entries[:half]), *merged(entries[half:])]) == once
    assert merged([*once, *entries]) == once
    chance.shuffle(entries)
    assert merged(entries) == once


def test_equally_new_entries_are_united() -> None:
    maps = [
        encode_map(Map.of(ParticipantData("x"), [endpoint(key, READER, "a")])) for key in (1, 2)
    ]
    (entry,) = merged(ForeignData("east", 7, 1, 1, each) for each in maps)
    assert [each.key for each in decode_map(entry.map).endpoints] == [1, 2]
    newer = ForeignData("east", 7, 1, 2, maps[0])
    assert merged([entry, newer]) == (newer,)
    restarted = ForeignData("east", 7, 2, 1, maps[0])
    assert merged([restarted, newer]) == (restarted,)


def test_an_entry_has_its_reported_age() -> None:
    """Its gateway fell silent; the answer was 4 s old evidence then."""
    holdings = ForeignCache(expire_ns=ms(15_000), fail_ns=ms(6_000))
    interests = Interests([endpoint(1, WRITER, "a")])
    data = encode_map(Map.of(ParticipantData("x"), [endpoint(1, READER, "a")]))

    def held(age_ms: int) -> Response:
        return Response(1, Wanted(), (Detail(7, 1, 1, age_ms, data),), ms(100_000))

    key = "bone", 1, 1
    holdings.put(key, "east", held(4_000))
    entries, due = holdings.report(interests, ms(200_000))
    assert [each.origin for each in entries] == [("east", 7)]
    assert due is None
    holdings.mark_stale(key, ms(101_000))
    holdings.mark_stale(key, ms(150_000))
    last = ms(96_000 + 15_000)
    assert holdings.report(interests, Instant(last - 1)) == (entries, last)
    holdings.confirm(key)
    assert holdings.report(interests, last) == (entries, None)
    holdings.mark_stale(key, ms(120_000))
    last = ms(120_000 - 6_000 + 15_000)
    assert holdings.report(interests, Instant(last - 1)) == (entries, last)
    assert holdings.report(interests, last) == ((), None)
    holdings.confirm(key)
    assert holdings.report(interests, last) == ((), None)
    holdings.put(key, "east", held(0))
    assert holdings.report(Interests([]), ms(100_000)) == ((), None)
    holdings.drop("bone")
    assert holdings.report(interests, ms(100_000)) == ((), None)


def test_a_connected_gateway_overrides_a_departed_one() -> None:
    holdings = ForeignCache(expire_ns=ms(15_000), fail_ns=ms(6_000))
    interests = Interests([endpoint(1, WRITER, "a")])
    data = encode_map(Map.of(ParticipantData("x"), [endpoint(1, READER, "a")]))
    keys = [("bone", identity, 1) for identity in (1, 2)]

    def put_entries(key: tuple[str, int, int], *ids: int) -> None:
        entries = tuple(Detail(identity, 1, 1, 0, data) for identity in ids)
        holdings.put(key, "east", Response(1, Wanted(), entries, ms(1_000)))

    def known() -> list[int]:
        return [each.id for each in holdings.report(interests, ms(2_000))[0]]

    put_entries(keys[0], 7, 8)
    put_entries(keys[1], 8)
    assert known() == [7, 8]
    holdings.end(keys[0], ms(1_500))
    assert known() == [8]
    holdings.end(keys[1], ms(1_500))
    assert known() == [8]  # nobody stands: by age
    put_entries(keys[0], 9)
    assert known() == [8, 9]
    holdings.confirm(keys[0])
    assert known() == [9]
    holdings.put(keys[1], "west", Response(1, Wanted(), (), ms(1_000)))
    holdings.end(keys[0], ms(1_500))
    assert known() == [9]  # that of another domain does not know


# -- domains ----------------------------------------------------------------------------------

STAR = {"a": ("bone",), "b": ("bone",), "c": ("bone",)}
CYCLE = {"a": ("ab", "ca"), "b": ("ab", "bc"), "c": ("bc", "ca")}


def populated(
    backbones: dict[str, tuple[str, ...]],
    seed: int,
    size: int = 4,
    gateway: type[Gateway] = Gateway,
    loss_ratio: float = 0.0,
    willing: int = 3,
) -> DomainsWorld:
    world = DomainsWorld(backbones, seed, gateway=gateway, loss_ratio=loss_ratio, willing=willing)
    chance = stream(seed, "population")
    for domain in backbones:
        for number in range(size):
            world.begin(f"{domain}{number}", random_endpoints(chance, 3))
    return world


def posted(world: DomainsWorld, since_ns: int) -> Counter[str]:
    return Counter(type(each.message).__name__ for each in world.posted if each.time_ns >= since_ns)


@pytest.mark.parametrize("backbones", [STAR, CYCLE], ids=["star", "cycle"])
@pytest.mark.parametrize("seed", range(2))
def test_every_domain_learns_what_it_may_match(
    backbones: dict[str, tuple[str, ...]], seed: int
) -> None:
    world = populated(backbones, seed)
    world.run(ms(20_000))
    assert world.wrong() == []
    assert any(world.expected_at(domain) for domain in backbones)
    assert {len(each) for each in world.gateways().values()} == {2}
    for domain, two in world.gateways().items():
        told = [world.processes[address].core for address in two]
        assert all(isinstance(each, Gateway) for each in told)
        entries = [each.foreign for each in told if isinstance(each, Gateway)]
        assert entries[0] == entries[1], domain


@pytest.mark.parametrize("backbones", [STAR, CYCLE], ids=["star", "cycle"])
def test_gateways_in_a_cycle_become_quiescent(backbones: dict[str, tuple[str, ...]]) -> None:
    """eProsima/DDS-Router #548: a cycle of three routers fed itself with discovery, endlessly.

    https://github.com/eProsima/DDS-Router/issues/548
    """
    world = populated(backbones, 1)
    world.run(ms(20_000))
    assert world.wrong() == []
    for change in range(3):
        world.tell("a3", [endpoint(change, WRITER, "abc"[change])])
        world.run(ms(20_000 + 10_000 * (change + 1)))
        assert world.wrong() == []
    world.tell("b3", [])
    world.run(ms(60_000))
    assert world.wrong() == []
    before = posted(world, 0)
    assert before["Ask"] > 0
    world.run(ms(80_000))
    since = posted(world, ms(60_000))
    assert set(since) <= STEADY


class Echo(Gateway):
    """A broken twin: foreign entries count for the version of what is exported."""

    def _own_bytes(self) -> bytes:
        self._own_ver += 1
        self._me = None
        return super()._own_bytes()


def test_without_own_versions_a_cycle_never_becomes_quiescent() -> None:
    world = populated(CYCLE, 1, size=2, gateway=Echo)
    world.run(ms(6_000))
    since = posted(world, ms(5_000))
    assert since["Ask"] > 20
    assert since["Details"] > 20
    assert since["Update"] > 20


class Transit(Gateway):
    """A broken twin: no split horizon, what other domains told is told on."""

    def _member(self, inc: int, record: MapRecord) -> Any:
        member = super()._member(inc, record)
        foreign = [
            each for entry in decode(record).foreign for each in decode_map(entry.map).endpoints
        ]
        if foreign:
            member.ver = record.ver
            member.endpoints += tuple(
                EndpointData(key, each.kind, each.topic) for key, each in enumerate(foreign, 1_000)
            )
        return member


def test_without_a_split_horizon_endpoints_multiply() -> None:
    world = populated(CYCLE, 1, gateway=Transit)
    there = sum(len(each.endpoints) for each in world.own.values())
    for tenth in range(10, 80):
        world.run(ms(100 * tenth))
        if sum(map(len, world.foreign_at("a3").values())) > there:
            return
    pytest.fail("nothing was told twice")


def test_crashes_departures_and_joins_propagate_across_domains() -> None:
    world = populated(STAR, 2)
    world.run(ms(20_000))
    world.die("b3")
    world.go("c3")
    world.run(ms(30_000))
    assert world.wrong() == []
    world.begin("b3", [endpoint(1, READER, "a"), endpoint(2, WRITER, "b")])
    world.run(ms(35_000))
    assert world.wrong() == []


def test_a_participant_that_no_longer_matches_is_forgotten() -> None:
    world = DomainsWorld(STAR, 1)
    world.begin("a0", [endpoint(1, READER, "a")])
    world.begin("b0", [endpoint(1, WRITER, "a"), endpoint(2, WRITER, "b")])
    world.run(ms(5_000))
    assert world.foreign_at("a0") == {("b", "b0"): [endpoint(1, WRITER, "a")]}
    world.tell("b0", [endpoint(2, WRITER, "b")])
    world.run(ms(6_000))
    assert world.foreign_at("a0") == {}


def test_a_renewed_interest_is_served_again() -> None:
    world = DomainsWorld(STAR, 1)
    world.begin("a0", [endpoint(1, READER, "a"), endpoint(2, READER, "b")])
    world.begin("b0", [endpoint(1, WRITER, "a"), endpoint(2, WRITER, "b")])
    for step, topics in enumerate(("", "b", "ab", "", "a"), start=5):
        world.tell("a0", [endpoint(key, READER, topic) for key, topic in enumerate(topics)])
        world.run(ms(1_000 * step))
        assert world.wrong() == []


def test_the_failure_of_one_gateway_loses_no_entry() -> None:
    world = populated(STAR, 3)
    world.run(ms(20_000))
    gone = world.gateways()["b"][0]
    before = world.expected_at("a")
    world.die(gone)
    for second in range(21, 40):
        world.run(ms(1_000 * second))
        known = world.foreign_at("a3")
        assert {each: it for each, it in before.items() if each[1] != gone}.items() <= known.items()
    assert world.wrong() == []
    assert len(world.gateways()["b"]) == 2


def test_all_gateways_of_a_domain_die_and_others_step_in() -> None:
    world = populated(STAR, 4, size=6, willing=5)
    world.run(ms(20_000))
    assert world.wrong() == []
    gone = world.gateways()["b"]
    before = {each: it for each, it in world.expected_at("a").items() if each[1] not in gone}
    for address in gone:
        world.die(address)
    for second in range(21, 50):
        world.run(ms(1_000 * second))
        assert before.items() <= world.foreign_at("a5").items(), second
    assert world.wrong() == []
    assert len(world.gateways()["b"]) == 2


def test_a_domain_that_is_cut_off_is_forgotten_in_time() -> None:
    world = populated(STAR, 5)
    world.run(ms(20_000))
    assert any(domain == "b" for domain, _ in world.foreign_at("a3"))
    for address in [each for each in world.own if each[0] == "b"]:
        world.die(address)
    bound = GatewaySettings().expire_ns + ms(2_000)
    world.run(ms(20_000) + bound)
    assert world.wrong() == []


def test_gateways_converge_despite_loss() -> None:
    world = populated(STAR, 6, loss_ratio=0.05)
    world.run(ms(40_000))
    world.tell("c3", [endpoint(1, WRITER, "a"), endpoint(2, READER, "b")])
    world.calm()
    world.run(ms(70_000))
    assert world.wrong() == []


def test_requests_of_unknown_peers_are_ignored() -> None:
    world = populated(STAR, 7)
    world.run(ms(20_000))
    address = world.gateways()["a"][0]
    core = world.processes[address].core
    assert isinstance(core, Gateway)
    ring = core._backbones["bone"]
    assert ring.node.id is not None
    now = world.world.now_ns
    ask = Ask(ring.node.id, ring.inc + 1, 1, 1, b"", ())
    assert core.receive("x", ask, now, "bone") == []
    assert core.receive("x", ask, now, "no backbone of ours") == []
    details = Details(ring.node.id, 1, 1, 1, 1, ())
    assert core.receive("x", details, now, "bone") == []


def test_malformed_details_are_a_remote_protocol_error() -> None:
    world = DomainsWorld(STAR, 1)
    world.begin("a0", [endpoint(1, READER, "a")])
    world.begin("b0", [endpoint(1, WRITER, "a")])
    world.run(ms(5_000))
    core = world.processes["a0"].core
    assert isinstance(core, Gateway)
    assert len(core.foreign) == 1
    ring = core._backbones["bone"]
    (far,) = ring.asking.sources.values()
    assert ring.node.id is not None
    far.asked = 99, far.wanted
    noise = Detail(1, 1, 1, 0, b"noise")
    details = Details(ring.node.id, far.id, far.inc, 99, far.summary.ver, (noise,))
    with pytest.raises(RemoteProtocolError):
        core.receive(far.addr, details, world.world.now_ns, "bone")
    core.submit(Change(map=encode_map(world.own["a0"])), world.world.now_ns)
    core.wake(ms(6_000))
    assert core.foreign == ()


def churned(seed: int) -> tuple[DomainsWorld, int]:
    """Domains whose participants come, change, leave and die for 30 s, on a channel that loses."""
    chance = stream(seed, "churn")
    backbones = chance.choice((STAR, CYCLE))
    size = chance.randrange(4, 7)
    world = populated(backbones, seed, size=size, loss_ratio=chance.choice((0.0, 0.02)))
    dead: list[str] = []
    for step in range(chance.randrange(5, 16)):
        world.run(ms(10_000 + 2_000 * step + chance.randrange(2_000)))
        address = chance.choice(sorted(world.own))
        what = chance.choice(("tell", "tell", "tell", "die", "go", "begin"))
        if what == "tell":
            world.tell(address, random_endpoints(chance, chance.randrange(5)))
        elif what == "begin" and dead:
            world.begin(dead.pop(0), random_endpoints(chance, 3))
        elif what in ("die", "go") and _may_end(world, address, size):
            (world.die if what == "die" else world.go)(address)
            dead.append(address)
    world.calm()
    end = world.world.now_ns + ms(35_000)
    world.run(end)
    return world, end


def _may_end(world: DomainsWorld, address: str, size: int) -> bool:
    """Some stay, and in every domain a seed, which is willing to be a gateway, too.

    Whoever starts while all seeds are away begins a domain of its own.
    """
    domains = {each[0] for each in world.own if int(each[1:]) < SEEDS and each != address}
    return len(world.own) > 2 * size and domains == set(world.backbones)


def is_right(seed: int) -> list[str]:
    world, end = churned(seed)
    wrong = world.wrong()
    world.run(end + ms(10_000))
    loud = set(posted(world, end)) - STEADY
    return [*wrong, *(f"{each} long after the last change" for each in sorted(loud))]


@pytest.mark.parametrize("seed", [0, 1, *swept(range(100, 160))])
def test_domains_end_exact_after_churn(seed: int) -> None:
    assert is_right(seed) == []
