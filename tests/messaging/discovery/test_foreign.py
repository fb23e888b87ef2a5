"""Participants of other domains: what gateways tell, merged, and who of them can be called."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from polling import DEADLINE_S, Poller

from orderwire.messaging.discovery.core.domains import with_entrance
from orderwire.messaging.discovery.core.map_codec import encode_map
from orderwire.messaging.discovery.core.maps import (
    EndpointData,
    EndpointKind,
    ForeignData,
    Map,
    ParticipantData,
)
from orderwire.messaging.discovery.foreign import Foreigners
from orderwire.messaging.discovery.peers import Offers, address_of, entrance_text, means

READER, WRITER = EndpointKind


def make_map(*endpoints: tuple[EndpointKind, str], data: str | None = None) -> Map:
    addresses = () if data is None else (("data", data),)
    listed = [EndpointData(key, kind, topic) for key, (kind, topic) in enumerate(endpoints)]
    return Map.of(ParticipantData("guid", "far", addresses), listed)


def entry(of: Map, *, inc: int = 1, ver: int = 1, identity: int = 7) -> ForeignData:
    return ForeignData("east", identity, inc, ver, encode_map(of))


def offers(*endpoints: tuple[EndpointKind, str]) -> Offers:
    return Offers(make_map(*endpoints).endpoints)


def test_topics_are_shared_in_both_directions() -> None:
    mine = offers((READER, "a/*"), (WRITER, "b"), (READER, "c"), (WRITER, "d"))
    theirs = offers((WRITER, "a/x"), (WRITER, "a/y"), (READER, "b"), (READER, "c"), (WRITER, "e"))
    assert mine.shared_with(theirs) == theirs.shared_with(mine) == ["a/x", "a/y", "b"]
    assert mine.meets(theirs)
    assert offers((READER, "a")).shared_with(offers((READER, "a"))) == []


def test_a_peers_invalid_pattern_matches_nothing() -> None:
    assert means("a/*", "a/b")
    assert means("a", "a")
    assert not means("a//*", "a/b")
    assert not means("a/**/**", "a/b")


@pytest.mark.parametrize(
    ("way", "entrance"),
    [
        (entrance_text("h:1", (), None), {"domain": "east", "bootstrap": "h:1"}),
        (entrance_text(None, ("h:1", "i:2"), None), {"domain": "east", "seeds": ("h:1", "i:2")}),
        (entrance_text(None, (), "h:1,i:2"), {"domain": "east", "zookeeper": "h:1,i:2"}),
        ("", {}),
        ("by foot", {}),
        ("seeds", {}),
    ],
)
def test_an_entry_specifies_how_to_join_its_domain(way: str, entrance: dict[str, str]) -> None:
    data = with_entrance(ParticipantData("guid", "far"), way)
    known = Foreigners()
    known.tell("one", (entry(Map.of(data, make_map((READER, "a")).endpoints)),))
    (peer,) = known.peers.values()
    assert peer.entrance == entrance
    assert with_entrance(data, "x" * 513) == data


def test_an_address_is_a_number_and_a_port() -> None:
    assert address_of(make_map()) is None
    assert address_of(make_map(data="10.0.0.1:7")) == ("10.0.0.1", 7)


def test_gateway_entries_are_merged_and_removed_with_the_last_gateway() -> None:
    known = Foreigners()
    old, new = entry(make_map((READER, "a"))), entry(make_map((READER, "b")), ver=2)
    known.tell("one", (old,))
    assert [each.name for each in known.peers.values()] == ["far"]
    known.tell("two", (new,))
    known.tell("two", (new,))
    (peer,) = known.peers.values()
    assert (peer.domain, peer.id, [each.topic for each in peer.map.endpoints]) == ("east", 7, ["b"])
    known.tell("two", ())
    (peer,) = known.peers.values()
    assert [each.topic for each in peer.map.endpoints] == ["a"]
    known.tell("nobody", ())
    known.tell("one", (entry(make_map((READER, "a")), identity=8),))
    assert list(known.peers) == [("east", 8)]
    known.tell("one", ())
    assert known.peers == {}


@pytest.mark.parametrize(
    "data",
    [
        b"noise",
        encode_map(make_map((READER, "a"), data="host:1")),
        encode_map(make_map((READER, "a"), data="10.0.0.1:0")),
        encode_map(make_map((READER, "a//*"))),
    ],
)
def test_a_malformed_entry_is_counted_and_skipped(data: bytes) -> None:
    known = Foreigners()
    good = entry(make_map((READER, "a")), identity=1)
    known.tell("one", (good, ForeignData("east", 2, 1, 1, data)))
    assert list(known.peers) == [("east", 1)]
    assert known.malformed == 1


def in_a_loop(test: Callable[[], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    return lambda: asyncio.run(asyncio.wait_for(test(), DEADLINE_S))


until = Poller(interval_s=0.002).until


async def _probe_reachability() -> None:
    listener = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    port = listener.sockets[0].getsockname()[1]
    known = Foreigners()
    known.call_from("127.0.0.1")
    known.tell("one", (entry(make_map((READER, "a"), data=f"127.0.0.1:{port}")),))
    (peer,) = known.peers.values()
    await asyncio.sleep(0.01)
    assert peer.reachable is None  # it shares nothing with us
    known.offer(offers((WRITER, "a")))
    await until(lambda: peer.reachable is True)
    listener.close()
    await listener.wait_closed()
    # A new entry at the same address is not called anew at once; another life at another one is.
    known.tell("one", (entry(make_map((READER, "*"), data=f"127.0.0.1:{port}"), ver=2),))
    (peer,) = known.peers.values()
    assert peer.reachable is True
    known.tell("one", (entry(make_map((READER, "a"), data=f"127.0.0.1:{port}"), inc=2),))
    (peer,) = known.peers.values()
    assert peer.reachable is None
    await until(lambda: peer.reachable is False)
    known.offer(offers())
    assert peer.reachable is None
    known.close()


test_a_peer_that_shares_a_topic_is_probed = in_a_loop(_probe_reachability)
