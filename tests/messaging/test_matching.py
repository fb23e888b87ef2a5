"""Who reads what: matching over control messages, and what peers may get wrong."""

import contextlib
from collections import deque
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orderwire import LocalProtocolError, SelectiveTotal, Trace
from orderwire.base import ProcessId, RemoteProtocolError
from orderwire.base.patterns import Pattern
from orderwire.messaging.control import (
    NUMBER_MAX,
    PROTOCOL_VERSION,
    TOPICS_MAX,
    Declarations,
    Declare,
    Want,
    Withdraw,
    decode,
    encode,
)
from orderwire.messaging.matching import Matching
from orderwire.messaging.members import GroupMembers
from orderwire.messaging.routing.outlet import Outlet
from orderwire.net.addresses import is_loopback
from orderwire.trace import BackgroundSink, MemorySink

NAMES = ("ana", "ben", "carl")


class StubReader:
    """A reader as the matching sees it."""

    def __init__(self, pattern: str, domain_key: str = "fifo") -> None:
        self.pattern = Pattern(pattern)
        self.domain_key = domain_key

    def wants(self, name: str, *, own: bool) -> bool:
        return self.pattern.matches(name)

    def matches_changed(self) -> None:
        pass

    def put(self, *sample: Any) -> None:
        raise AssertionError(sample)


class Network:
    """Matchings that exchange control messages, in order between each two."""

    def __init__(self, count: int) -> None:
        self.in_flight: deque[tuple[ProcessId, ProcessId, bytes]] = deque()
        self.members = [self._member(ProcessId(me), count) for me in range(count)]

    def _member(self, me: ProcessId, count: int) -> Matching:
        names = NAMES[:count]
        return Matching(
            me, names, " ".join(names), lambda to, data: self.in_flight.append((me, to, data))
        )

    def connect(self, a: int, b: int) -> None:
        self.members[a].connected(ProcessId(b))
        self.members[b].connected(ProcessId(a))

    def disconnect(self, a: int, b: int) -> None:
        self.members[a].disconnected(ProcessId(b))
        self.members[b].disconnected(ProcessId(a))
        self.in_flight = deque(
            message for message in self.in_flight if {message[0], message[1]} != {a, b}
        )

    def settle(self) -> None:
        while self.in_flight:
            self.step()

    def step(self) -> None:
        """Bring one message."""
        if self.in_flight:
            source, to, data = self.in_flight.popleft()
            self.members[to].control(source, data)


def test_a_reader_elsewhere_becomes_a_destination() -> None:
    network = Network(3)
    ana, ben, carl = network.members
    for a, b in ((0, 1), (0, 2), (1, 2)):
        network.connect(a, b)
    outlet = ana.declare("chat/room", "fifo")
    ben_reader, second, carl_reader = (
        StubReader("chat/*"),
        StubReader("**"),
        StubReader("chat/room"),
    )
    ben.add_reader(ben_reader)
    ben.add_reader(second)
    carl.add_reader(carl_reader)
    network.settle()
    assert (outlet.destinations, outlet.matched) == (0b110, 3)
    assert ben.matches_of(ben_reader) == [(0, "chat/room")]
    assert ben.routes["fifo"][ProcessId(0)] == {0: ("chat/room", (ben_reader, second), None)}
    ben.remove_reader(second)
    carl.remove_reader(carl_reader)
    network.settle()
    assert (outlet.destinations, outlet.matched) == (0b010, 1)
    ana.withdraw(outlet)
    network.settle()
    assert ben.matches_of(ben_reader) == []
    # What was written before may come after the news that the writer was closed.
    assert ben.routes["fifo"][ProcessId(0)] == {0: ("chat/room", (ben_reader,), None)}
    ben.remove_reader(ben_reader)
    assert ben.routes["fifo"][ProcessId(0)] == {}


TOTAL_KEY = SelectiveTotal().key


def _in_one_view() -> tuple[Network, Outlet]:
    """Return Ana, who writes, Ben, who reads, and Ana's outlet; both have seats."""
    network = Network(2)
    ana, ben = network.members
    network.connect(0, 1)
    for each in (ana, ben):
        each.seat(TOTAL_KEY, frozenset((ProcessId(0), ProcessId(1))))
    outlet = ana.declare("a", TOTAL_KEY)
    ben.add_reader(StubReader("a", TOTAL_KEY))
    network.settle()
    assert outlet.destinations == 0b10
    return network, outlet


def test_only_members_of_the_view_match() -> None:
    network, outlet = _in_one_view()
    ana, ben = network.members
    reader = StubReader("*", TOTAL_KEY)
    ben.add_reader(reader)
    assert ben.matches_of(reader) == [(0, "a")]
    ana.seat(TOTAL_KEY, frozenset())
    ben.seat(TOTAL_KEY, frozenset())
    assert (outlet.destinations, outlet.matched) == (0, 0)
    assert ben.matches_of(reader) == []
    assert ana.declare("b", TOTAL_KEY).destinations == 0
    other = ana.declare("a", "fifo")
    ben.add_reader(StubReader("a"))
    network.settle()
    assert other.destinations == 0b10, "other domains have no seats"


def test_a_view_member_is_a_destination_while_its_stream_is_broken() -> None:
    network, outlet = _in_one_view()
    network.disconnect(0, 1)
    assert outlet.destinations == 0b10
    network.members[0].forget(ProcessId(1))
    assert outlet.destinations == 0


def test_all_total_order_subscriptions_are_resent_after_a_broken_stream() -> None:
    """Its reader was closed meanwhile, or it is a new life that has none.  Decision 0037."""
    for new_life in (False, True):
        network, outlet = _in_one_view()
        network.disconnect(0, 1)
        if new_life:
            network.members[1] = network._member(ProcessId(1), 2)
        else:
            ben = network.members[1]
            ben.remove_reader(next(iter(ben.table.numbers)))
        network.connect(0, 1)
        network.settle()
        assert outlet.destinations == 0


def test_the_readers_of_withdrawn_topics_are_kept_for_a_while(monkeypatch) -> None:
    monkeypatch.setattr("orderwire.messaging.routing.route_table.RETIRED_MAX", 100)
    network = Network(2)
    ana, ben = network.members
    network.connect(0, 1)
    first, second = StubReader("**"), StubReader("t/1")
    ben.add_reader(first)
    ben.add_reader(second)
    for number in range(101):
        ana.withdraw(ana.declare(f"t/{number}", "fifo"))
        network.settle()
    routes = ben.routes["fifo"][ProcessId(0)]
    assert sorted(routes) == list(range(1, 101))
    assert routes[1] == ("t/1", (first, second), None)
    ben.remove_reader(first)
    assert routes == {1: ("t/1", (second,), None)}
    # Another life of ana counts its topics from 0 again.
    network.disconnect(0, 1)
    again = Matching(ProcessId(0), NAMES[:2], "ana ben", ana._send)
    network.members[0] = again
    network.connect(0, 1)
    again.declare("t/1", "fifo")
    again.declare("other", "fifo")
    network.settle()
    assert routes == {0: ("t/1", (second,), None)}


def test_another_order_does_not_match_but_is_named() -> None:
    network = Network(2)
    ana, ben = network.members
    network.connect(0, 1)
    outlet = ana.declare("chat", "causal")
    reader = StubReader("chat", "fifo")
    ben.add_reader(reader)
    network.settle()
    assert outlet.matched == 0
    assert ben.incompatible_with(reader) == [(0, "chat", "causal")]
    ana.declare("chat", "fifo")
    network.settle()
    assert ben.incompatible_with(reader) == []


def test_writers_of_one_topic_share_an_outlet() -> None:
    [alone] = Network(1).members
    first, second = alone.declare("a", "fifo"), alone.declare("a", "fifo")
    assert first is second
    alone.withdraw(first)
    assert alone.declare("b", "fifo").number == 1
    alone.withdraw(second)
    assert alone.declare("a", "fifo").number == 2


def test_topics_are_limited() -> None:
    [alone] = Network(1).members
    for number in range(TOPICS_MAX):
        alone.declare(f"t/{number}", "fifo")
    with pytest.raises(LocalProtocolError, match="limit of 16384 topics"):
        alone.declare("one/more", "fifo")


_steps = st.lists(
    st.one_of(
        st.tuples(st.just("link"), st.integers(0, 1)),
        st.tuples(st.just("declare"), st.sampled_from(["a", "b", "a/b"])),
        st.tuples(st.just("withdraw"), st.integers(0, 3)),
        st.tuples(st.just("read"), st.sampled_from(["a", "*", "**", "a/*"])),
        st.tuples(st.just("unread"), st.integers(0, 3)),
        st.tuples(st.just("step"), st.just(0)),
    ),
    max_size=40,
)


@settings(max_examples=300)
@given(_steps)
def test_after_any_changes_the_destinations_are_the_members_with_readers(
    steps: list[tuple[str, Any]],
) -> None:
    """Whatever was lost when the link broke, the next state repairs."""
    network = Network(2)
    ana, ben = network.members
    network.connect(0, 1)
    linked = True
    outlets, readers = [], []
    for what, argument in [*steps, ("end", 0)]:
        match what:
            case "link":
                if linked:
                    network.disconnect(0, 1)
                else:
                    network.connect(0, 1)
                linked = not linked
            case "declare":
                outlets.append(ana.declare(argument, "fifo"))
            case "withdraw" if outlets:
                ana.withdraw(outlets.pop(argument % len(outlets)))
            case "read":
                readers.append(StubReader(argument))
                ben.add_reader(readers[-1])
            case "unread" if readers:
                ben.remove_reader(readers.pop(argument % len(readers)))
            case "step":
                network.step()
            case "end" if not linked:
                network.connect(0, 1)
    network.settle()
    for outlet in outlets:
        count = sum(reader.pattern.matches(outlet.name) for reader in readers)
        assert outlet.matched == count
        assert outlet.destinations == (0b10 if count else 0)


def test_members_with_different_member_lists_are_refused() -> None:
    ana = Network(2).members[0]
    with pytest.raises(RemoteProtocolError, match="ben has a different member list"):
        ana.control(
            ProcessId(1), encode(Declarations(PROTOCOL_VERSION, "ana\nben\ncarl", (), False, True))
        )


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc1",
        msgspec.msgpack.encode([99, 1]),
        encode(Declarations(PROTOCOL_VERSION + 1, "ana\nben", ())),
        encode(Declare(NUMBER_MAX + 1, "a", "fifo")),
        encode(Declare(-1, "a", "fifo")),
        encode(Declare(0, "a" * 256, "fifo")),
        encode(Declare(0, "a", "f" * 513)),
        encode(Want(0, -1)),
        encode(
            Declarations(
                PROTOCOL_VERSION,
                "ana\nben",
                tuple(Declare(n, "a", "f") for n in range(TOPICS_MAX + 1)),
                is_complete=True,
            )
        ),
    ],
)
def test_a_peers_mistakes_are_refused(data: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        decode(data)


@given(st.binary(max_size=60))
def test_random_bytes_raise_only_remote_protocol_errors(data: bytes) -> None:
    ana = Network(2).members[0]
    with contextlib.suppress(RemoteProtocolError):
        ana.control(ProcessId(1), data)


def test_messages_about_unknown_topics_change_nothing() -> None:
    network = Network(2)
    ana, ben = network.members
    network.connect(0, 1)
    outlet, reader = ana.declare("a", "fifo"), StubReader("b")
    ana.add_reader(reader)
    ben.declare("b", "fifo")
    ben.add_reader(StubReader("a"))
    network.settle()
    ana.control(ProcessId(1), encode(Want(7, 3)))
    ana.control(ProcessId(1), encode(Withdraw(7)))
    assert (outlet.destinations, outlet.matched) == (0b10, 1)
    assert ana.matches_of(reader) == [(1, "b")]
    assert ana.routes["fifo"][ProcessId(1)] == {0: ("b", (reader,), None)}
    assert not network.in_flight


def test_ids_follow_the_names() -> None:
    members = GroupMembers({"carl": "10.0.0.3:1", "ana": "10.0.0.1:1", "ben": "localhost:1"})
    assert members.names == ("ana", "ben", "carl")
    assert members.id_of("carl") == 2
    assert not members.on_one_machine
    assert GroupMembers({n: f"127.0.0.1:{n + 1}" for n in range(12)}).names[10] == "10"
    assert (is_loopback("127.9.9.9"), is_loopback("8.8.8.8"), is_loopback("host")) == (
        *(True, False, False),
    )


@pytest.mark.parametrize(
    ("addresses", "sentence"),
    [
        ({}, "members is empty"),
        ({"a": "127.0.0.1"}, "must be 'host:port'"),
        ({"a": "127.0.0.1:99999"}, "must be 'host:port'"),
        ({"a": "::1:5"}, "must be 'host:port'"),
        ({"a": 5}, "must be 'host:port'"),
        ({"": "127.0.0.1:5"}, "printable"),
        ({"a": "127.0.0.1:5", "b": "127.0.0.1:5"}, "have the same address"),
    ],
)
def test_bad_members_are_refused(addresses: Any, sentence: str) -> None:
    with pytest.raises(LocalProtocolError, match=sentence):
        GroupMembers(addresses)


@pytest.mark.parametrize(
    ("given_settings", "sentence"),
    [
        ({"run": ""}, "needs a run"),
        ({"run": "r"}, "exactly one of path=, brokers= and sink=, got none"),
        ({"run": "r", "path": "x", "brokers": "h:1"}, "got path and brokers"),
        ({"run": "r", "path": "x", "topic": "t"}, "no effect without brokers="),
        ({"run": "r", "path": "x", "flush_interval_ms": 0}, "must be positive"),
    ],
)
def test_bad_trace_settings_are_refused(given_settings: Any, sentence: str) -> None:
    with pytest.raises(LocalProtocolError, match=sentence):
        Trace(**given_settings)


def test_a_trace_opens_its_sink(tmp_path: Any) -> None:
    mine = MemorySink()
    assert Trace(run="r", sink=mine).open("ana") is mine
    for path, file in ((tmp_path / "t.parquet", "t.parquet"), (tmp_path / "d", "d/ana.arrow")):
        sink = Trace(run="r", path=path).open("ana")
        assert isinstance(sink, BackgroundSink)
        sink.close()
        assert (tmp_path / file).exists()
