"""`--out` on MQTT servers that throttle, refuse or echo."""

import itertools
import logging

import pytest
from bridge_harness.mqtt_server import DISCONNECT, IGNORE, MockServer, bridged, eventually
from broker_harness.persistent_topics import asynchronous
from polling import NEVER_S

from orderwire import Sample
from orderwire.recorder.mqtt import adapter, publishing
from orderwire.recorder.mqtt.connection import Protocol

COMMANDS = [b"%d" % n for n in range(40)]


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(publishing, "ACKNOWLEDGE_S", NEVER_S)
    monkeypatch.setattr(publishing, "RETRY_MAX_S", 0.001)
    monkeypatch.setattr(publishing, "RETRY_MIN_S", 0.001)
    monkeypatch.setattr(publishing, "GROW_S", NEVER_S)
    monkeypatch.setattr(adapter, "RECONNECT_MIN_S", 0.001)


async def send(mqtt, payloads):
    for number, payload in enumerate(payloads):
        await mqtt.send(Sample(f"cmd/{number % 3}", payload, "ana", 0, 0, 0, 0))
    await mqtt.flush()


@pytest.mark.parametrize(
    ("protocol", "response"),
    [(Protocol.V5, 0x97), (Protocol.V5, DISCONNECT), (Protocol.V311, IGNORE)],
)
@asynchronous
async def test_throttled_commands_arrive_once_and_in_order(protocol, response, monkeypatch):
    if response == IGNORE:
        monkeypatch.setattr(publishing, "ACKNOWLEDGE_S", 0.02)
    server, attempts = MockServer(), itertools.count()
    throttled = {3, *range(10, 12 + publishing.ATTEMPTS_MAX)}
    server.respond = lambda _: response if next(attempts) in throttled else 0
    async with bridged(server, protocol) as (mqtt, _):
        await send(mqtt, COMMANDS)
    assert server.accepted == COMMANDS
    assert not mqtt.report.has_loss


@asynchronous
async def test_only_repeated_disconnections_suggest_another_client(caplog):
    caplog.set_level(logging.INFO)
    server = MockServer()
    async with bridged(server, Protocol.V5, session_s=60):
        for count in 1, 2:
            assert "another client" not in caplog.text
            server.clients[0].writer.close()
            await eventually(lambda count=count: caplog.text.count("; reconnecting") == count)
            await eventually(lambda count=count: caplog.text.count("connected to") > count)
    assert "another client" in caplog.text


@asynchronous
async def test_an_open_window_loses_and_repeats_nothing_either(caplog):
    server, attempts = MockServer(), itertools.count()
    server.respond = lambda _: 0x97 if next(attempts) in (3, 4) else 0
    async with bridged(server, Protocol.V5) as (mqtt, _):
        await send(mqtt, COMMANDS[:1])
        mqtt._publisher._window = 8
        await send(mqtt, COMMANDS[1:])
    assert sorted(server.accepted, key=int) == COMMANDS
    assert "accepted samples ahead of a throttled one" in caplog.text


@pytest.mark.parametrize("code", [0x87, 0x95])
@asynchronous
async def test_a_refusal_drops_one_command_and_keeps_the_connection(code):
    server = MockServer()
    server.respond = lambda payload: code if payload == b"0" else 0
    async with bridged(server, Protocol.V5) as (mqtt, _):
        await send(mqtt, COMMANDS)
    assert (server.accepted, server.connections) == (COMMANDS[1:], 1)
    assert mqtt.report.dropped == {("out", "refused"): 1}


@pytest.mark.parametrize("echoes", [True, False])
@asynchronous
async def test_bridge_mode_takes_neither_echoes_for_messages_nor_messages_for_echoes(echoes):
    server = MockServer(echoes=echoes)
    async with bridged(server, Protocol.V311_BRIDGE, ["cmd/#"]) as (mqtt, written):
        await send(mqtt, [b"on"])
        await eventually(lambda: not mqtt._echoes)
        await send(mqtt, [b"on", b"off"])
        for payload in b"on", b"end":
            server.send("cmd/0", payload)
        await eventually(lambda: b"end" in written)
    assert written == [b"on", b"end"]
