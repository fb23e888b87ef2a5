"""The hubs' shared state under repeated, reordered and lost requests."""

from collections import defaultdict
from itertools import combinations
from random import Random

import msgspec
import pytest

from orderwire import Persistent
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.durable.reports import StreamInfo
from orderwire.messaging.total.hub import messages as m
from orderwire.messaging.total.hub.sessions import HubSessions
from orderwire.messaging.total.hub.state import HubState
from orderwire.net.identity import Identity

HUB = Member(0, 1)


def started():
    sessions = HubSessions(HubState(era=1, view=0, least=1, quarantine_ns=50))
    sessions.install({HUB: m.HubStatus(1, "1", False, True, 1, 1, 50)})
    return sessions


def attached(session):
    return m.Attached(m.Attach(session, 1, None, 0), str(session), Identity())


def random_change(rng, state, written):
    """Return what any client or the appender may send next. `written` gets new parts."""
    live = [key for key, each in state.clients.items() if not each.has_ended]
    kind = rng.random()
    if kind < 0.05 or not live:
        written[session := len(written) + 1] = []
        return attached(session)
    session = rng.choice(live)
    if kind < 0.08:
        return m.SessionEnded(session, 1, rng.random() < 0.5)
    if kind < 0.2:
        return m.Logged(state.term, rng.randint(state.logged, state.ticket), {})
    parts = written[session]
    mask = None if rng.random() < 0.3 else m.encode_mask(rng.getrandbits(8))
    parts.append(m.MessagePart(len(parts), 1, b"%d" % session, mask, state.view, 0))
    if rng.random() < 0.4:
        parts[-1].stream = session
        parts[-1].info = StreamInfo(session, "t", Persistent(), "", None, b"", False)
    first = rng.randint(max(0, len(parts) - 4), len(parts) - 1)  # repeats some, or leaves a gap
    return m.Submit(session, 1, first - 1, parts[first:])


@pytest.mark.parametrize("seed", range(10))
def test_clients_get_one_order_and_a_copy_of_the_state_continues_alike(seed):
    rng, written, received = Random(seed), {}, defaultdict(list)
    sessions, copy = started(), started()
    state, tickets = sessions.state, {}
    for step in range(600):
        change = random_change(rng, state, written)
        for each in sessions, copy:
            each.apply(HUB, m.decode_operation(m.encode(change)), step)
        assert copy.state == state
        if step % 25 == 0:
            copy = HubSessions(msgspec.msgpack.decode(m.encode(state), type=HubState))
        tickets |= {(it.session, it.parts[-1].number): it.ticket for it in state.waiting}
        for session, client in state.clients.items():
            for item in map(m.decode_item, client.items):
                if isinstance(item, m.HubDelivery):
                    source = int(item.payload)
                    part = written[source][item.number]
                    assert not part.stream or tickets[source, item.number] <= state.logged
                    assert part.destinations is None or client.joined <= part.view
                    received[session].append((source, item.number))
        read = m.Processed({key: it.first + len(it.items) for key, it in state.clients.items()})
        for each in sessions, copy:
            each.apply(HUB, read, step)
    assert sum(map(len, received.values())) > 100
    for one in received.values():
        assert sorted(set(one)) == sorted(one, key=lambda each: each[0])
    for one, other in combinations(received.values(), 2):
        assert [it for it in one if it in other] == [it for it in other if it in one]


def test_a_client_that_never_reads_is_excluded_at_the_limit(monkeypatch):
    monkeypatch.setattr("orderwire.messaging.total.hub.sessions.BEHIND_BYTES_MAX", 100_000)
    sessions = started()
    for session in 1, 2:
        sessions.apply(HUB, attached(session), 0)
    for number in range(11):
        part = m.MessagePart(number, 1, bytes(10_000), m.encode_mask(0b10), sessions.state.view, 0)
        sessions.apply(HUB, m.Submit(1, 1, number - 1, [part]), 0)
    assert list(sessions.state.clients) == [1]
    sessions.apply(HUB, attached(3), 10)
    sessions.apply(HUB, attached(4), 60)
    assert [each.member.process for each in sessions.state.clients.values()] == [0, 2, 1]
