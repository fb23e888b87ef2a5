"""Checks that an MQTT server accepts a bridge, and leaves no session on it."""

from collections.abc import Sequence
from contextlib import closing

from orderwire.bridges.mqtt.connection import Connection, Protocol, Server, UnsupportedError
from orderwire.bridges.mqtt.names import filters_for, is_shared


async def probe(server: Server, patterns: Sequence[str]) -> Protocol:
    """Log in and subscribe, and return the version that the server speaks. Raises OSError.

    `server` must ask for a clean session. A shared subscription is not tried, because it would take
    messages from its group's other members.
    """
    assert not server.session_s
    filters = [each for each in filters_for(patterns, wide=True) if not is_shared(each)]
    *preferred, oldest = Protocol
    for protocol in preferred:
        try:
            return await _subscribe(server, protocol, filters)
        except UnsupportedError:
            continue
    return await _subscribe(server, oldest, filters)


async def _subscribe(server: Server, protocol: Protocol, filters: Sequence[str]) -> Protocol:
    connection = Connection(server, protocol, on_message=None, on_acknowledged=lambda *_: None)
    with closing(connection):
        await connection.open()
        for each in filters:
            await connection.subscribe_one(each, qos=0, replay=False)
    return protocol
