"""The MQTT bridge subscribes to what `--in` selects, and writes each publication once."""

import pytest
from bridge_harness.mqtt_server import MockServer, bridged, eventually
from broker_harness.persistent_topics import asynchronous

from orderwire.cli.init.plant import EVERY_TOPIC
from orderwire.recorder.mqtt.connection import Protocol

CROSSING = ["plant/#", "+/status", "plant/+/temp"]


@asynchronous
async def test_the_patterns_of_init_pass_the_default_acl_of_emqx():
    patterns = list(EVERY_TOPIC)
    topics = ["a", "a/b", "/a", "a/", "a/b/c/d"]
    server = MockServer()
    server.denied_filters = "$SYS/#", "#", "+/#"
    async with bridged(server, Protocol.V5, patterns) as (_, written):
        for topic in topics:
            server.send(topic, topic.encode())
        await eventually(lambda: len(written) >= len(topics))
    assert [each.decode() for each in written] == topics

    with pytest.raises(ExceptionGroup) as raised:
        async with bridged(server, Protocol.V5, ["#"]):
            pass
    assert raised.group_contains(OSError, match=r"'#' refused.*ACL.*--in '\+/\+/#' --in '\+'")
    await eventually(lambda: not server.clients)


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("copies", ["each", "one"])
@pytest.mark.parametrize(
    ("protocol", "identifiers"), [(Protocol.V5, True), (Protocol.V5, False), (Protocol.V311, False)]
)
@asynchronous
async def test_equal_messages_stay_apart_from_copies(protocol, identifiers, copies, qos):
    server = MockServer(copies=copies, identifiers=identifiers)
    payloads = [b"on"] * 4 + [b"off", b"on", b"on", b"on", b"end"]
    async with bridged(server, protocol, CROSSING) as (_, written):
        assert sorted(server.clients[0].filters) == ["+/status", "plant/#"]
        for _ in range(2):
            for payload in payloads:
                server.send("plant/status", payload, qos)
        server.send("office/status", b"last", qos)
        await eventually(lambda: b"last" in written)
    # Without identifiers, the first equal messages wait until the server's behaviour is known.
    first, second = written[: len(payloads)], written[len(payloads) :]
    assert first == payloads or (not identifiers and sorted(first) == sorted(payloads))
    assert second == [*payloads, b"last"]


@pytest.mark.parametrize(("levels_max", "first"), [(99, "plant/+/+"), (8, "plant/#")])
@asynchronous
async def test_an_inner_wildcard_is_widened_only_if_the_server_requires_it(levels_max, first):
    server = MockServer(levels_max=levels_max)
    async with bridged(server, Protocol.V5, ["plant/**/temp"], ["plant/test/#"]) as (_, written):
        assert min(server.clients[-1].filters).startswith(first)
        for topic in "plant/a/camera", "plant/test/temp", "plant/a/b/temp", "plant/temp":
            server.send(topic, topic.encode())
        await eventually(lambda: b"plant/temp" in written)
    assert written == [b"plant/a/b/temp", b"plant/temp"]
