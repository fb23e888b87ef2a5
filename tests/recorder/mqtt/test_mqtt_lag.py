"""When messages count as late, in virtual time, and pings whose responses are lost."""

import asyncio
import contextlib
import math
from types import SimpleNamespace

import pytest
from broker_harness.persistent_topics import asynchronous

from orderwire.recorder.mqtt import connection as connecting
from orderwire.recorder.mqtt import lag
from orderwire.recorder.mqtt.connection import (
    ConnectionTotals,
    MqttConnection,
    MqttServer,
    Protocol,
)


class Link:
    """A connection with a new session, whose pings the test answers."""

    def __init__(self, monkeypatch):
        self.now_s = self.slept_s = 0.0
        clocks = SimpleNamespace(monotonic=lambda: self.now_s, time=lambda: 1_000 + self.now_s)
        monkeypatch.setattr(lag, "time", clocks)
        monkeypatch.setattr(lag, "_suspended_s", lambda: self.slept_s)
        self.messages = self.size = self.acknowledged = self.unacknowledged = 0
        self.ping, self.spans = None, []
        self.lag = lag.ServerLag(125, self.spans.append)
        self.lag.connect(self)
        self.lag.start_session()

    def totals(self):
        return ConnectionTotals(
            self.now_s, self.messages, self.messages, self.size, self.acknowledged
        )

    def ping_unless_waiting(self):
        is_sent = self.ping is None
        self.ping = self.ping or self.totals()
        return is_sent

    def respond(self):
        if (sent := self.ping) is not None:
            self.ping = None
            self.on_ping_response(sent, self.messages - sent.acknowledged)

    def idle(self, seconds):
        self.now_s += seconds
        self.lag.tick()

    def receive(self, count=1, size=10):
        self.messages += count
        self.unacknowledged += count
        self.size += count * size
        self.lag.on_read()
        return self.lag.is_behind

    def acknowledge(self):
        self.acknowledged, self.unacknowledged = self.messages, 0
        self.lag.on_acknowledged()


@pytest.fixture
def link(monkeypatch):
    return Link(monkeypatch)


@pytest.mark.parametrize(
    ("responds", "acknowledges", "size", "is_late"),
    [
        pytest.param(True, False, 10, False, id="a slow spool and a large window"),
        pytest.param(False, True, 10, False, id="only the pings are lost"),
        pytest.param(False, True, 20_000, True, id="congestion"),
    ],
)
def test_a_steady_flow_is_late_only_on_a_congested_link(
    link, responds, acknowledges, size, is_late
):
    for _ in range(14):
        link.idle(0.5)
        if responds:
            link.respond()
        found = link.receive(size=size)
        if acknowledges:
            link.acknowledge()
    assert found == is_late


def test_a_window_that_stays_full_is_late_until_it_has_space(link):
    late = []
    for count in *[20] * 12, 3, 1:
        late.append(link.receive(count))
        link.idle(0.5)
        link.respond()
        link.respond()
        link.acknowledge()
    assert late == [*[False] * 11, True, True, False]
    assert max(each.messages for each in link.spans) == 243


def test_a_busy_connection_never_shows_a_whole_queue(link):
    for turn in range(500):
        link.now_s += 0.01
        assert not link.receive(200)
        link.respond()
        if turn % 5 == 0:
            link.acknowledge()
    assert max(each.messages for each in link.spans) <= 600


def test_the_time_of_a_suspend_counts(link):
    link.slept_s = 3_600
    link.lag.disconnect()
    link.lag.connect(link)
    assert link.receive()


@pytest.mark.parametrize(("saved_ms", "wait_s"), [(400_000, 600), (None, None), (2_000_000, None)])
def test_the_wait_after_a_stop_is_known_only_from_the_previous_run(link, saved_ms, wait_s):
    link.lag = lag.ServerLag(125, link.spans.append)
    link.lag.resume(saved_ms)
    link.lag.connect(link)
    assert link.receive()
    assert link.lag.earliest_s == (-math.inf if wait_s is None else -wait_s)
    assert link.lag.earliest_ms == (wait_s and saved_ms)
    link.acknowledge()
    link.ping = None
    link.idle(0.5)
    link.respond()
    assert link.lag.earliest_ms == 1_000_500


@asynchronous
async def test_a_lost_response_does_not_delay_every_later_ping(monkeypatch):
    async def serve(reader, writer):
        pings = 0
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):
            while True:
                kind, size = await reader.readexactly(2)
                body = await reader.readexactly(size)
                pings += kind == 0xC0
                responses = {0x10: b"\x20\x02\x00\x00", 0xA2: b"\xb0\x02" + body[:2]}
                writer.write(responses.get(kind, b"\xd0\x00" * (kind == 0xC0 and pings > 1)))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as listener:
        port = listener.sockets[0].getsockname()[1]
        server = MqttServer(host="127.0.0.1", port=port, client_id="a", session_s=0)
        with contextlib.closing(MqttConnection(server, Protocol.V311, print, print)) as connection:
            await connection.open()
            with monkeypatch.context() as patched:
                patched.setattr(connecting, "PING_S", 0)
                assert await connection.ping() is None
                connection._probe_for_lost_pings()
            await connection.unsubscribe(["barrier"])
            assert await connection.ping() == 0
