"""Checks that an MQTT server accepts a bridge, and leaves no session on it."""

import asyncio
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import NamedTuple

from orderwire.recorder.mqtt.connection import (
    MqttConnection,
    MqttServer,
    Protocol,
    UnsupportedError,
)
from orderwire.recorder.mqtt.names import filters_for, is_shared


class Probed(NamedTuple):
    """What a server that accepts the bridge has shown."""

    protocol: Protocol
    has_messages: bool
    """A retained or live message has arrived. Only that shows the permission to read, because
    Mosquitto grants every subscription, and applies its ACL to each message."""


async def probe(server: MqttServer, patterns: Sequence[str], listen_s: float) -> Probed:
    """Log in, subscribe, and wait up to `listen_s` for a message. Raises OSError.

    `server` must ask for a clean session. A shared subscription is not tried, because it would take
    messages from its group's other members.
    """
    assert not server.session_s
    filters = [each for each in filters_for(patterns, wide=True) if not is_shared(each)]
    *preferred, oldest = Protocol
    for protocol in preferred:
        try:
            return await _subscribe(server, protocol, filters, listen_s)
        except UnsupportedError:
            continue
    return await _subscribe(server, oldest, filters, listen_s)


async def _subscribe(
    server: MqttServer, protocol: Protocol, filters: Sequence[str], listen_s: float
) -> Probed:
    received = asyncio.Event()
    connection = MqttConnection(
        server, protocol, on_message=lambda _: received.set(), on_acknowledged=lambda *_: None
    )
    with closing(connection):
        await connection.open()
        for each in filters:
            await connection.subscribe_one(each, qos=0, replay=not received.is_set())
        with suppress(TimeoutError):
            await asyncio.wait_for(received.wait(), listen_s)
    return Probed(protocol, received.is_set())
