"""Recognises a bridge's own publications when an MQTT 3.1.1 server sends them back.

That version has no properties with which to mark a publication, so only the topic and payload
identify it. A device's equal message that arrives while an echo is expected is taken for the echo,
and another bridge's publications are not recognised.
"""

import asyncio
import time
from collections import OrderedDict

from orderwire.base.caches import trim
from orderwire.recorder.mqtt.connection import MqttConnection

ECHO_S = 30.0
ECHOES_MAX = 65_536
"""How long, and for how many publications, an echo is expected."""
PROOF_ECHOES = 8
"""A server in bridge mode is no longer tested after this many echoes."""
DISPATCH_S = 0.1
"""How long a server may take from its acknowledgement to the echo."""


class Echoes:
    """Each publication cancels one arrival with the same topic and payload.

    In bridge mode Mosquitto sends no echoes, whereas EMQX does by default. Expecting an echo that
    never comes would swallow a device's equal message, so the first publications test the server.

    Attributes:
        in_bridge_mode (bool): Whether to expect echoes in bridge mode.
    """

    def __init__(self) -> None:
        self._expected: OrderedDict[int, tuple[int, float]] = OrderedDict()
        """By the hash of topic and payload, how many echoes are expected, and until when."""
        self.in_bridge_mode = True
        self._seen = 0
        self._accepted: set[int] = set()
        """The publications in bridge mode that the server has acknowledged since the last test."""
        self._has_accepted = asyncio.Event()

    def __bool__(self) -> bool:
        return bool(self._expected)

    def expect(self, topic: str, payload: bytes) -> None:
        """Record a publication."""
        digest = hash((topic, payload))
        count, until = self._expected.pop(digest, (0, 0.0))
        now = time.monotonic()
        self._expected[digest] = (count + 1 if now < until else 1), now + ECHO_S
        trim(self._expected, ECHOES_MAX)

    def cancel(self, topic: str, payload: bytes) -> bool:
        """Return whether this arrival is an echo."""
        is_echo = self.withdraw(topic, payload)
        self._seen += is_echo
        return is_echo

    def withdraw(self, topic: str, payload: bytes) -> bool:
        """Expect one echo less, and return whether one was expected."""
        digest = hash((topic, payload))
        count, until = self._expected.pop(digest, (0, 0.0))
        if count > 1:
            self._expected[digest] = count - 1, until
        return time.monotonic() < until

    def accepted(self, topic: str, payload: bytes) -> None:
        """Record the acknowledgement of a publication whose echo depends on the bridge mode."""
        if self._seen < PROOF_ECHOES and len(self._accepted) < ECHOES_MAX:
            self._accepted.add(hash((topic, payload)))
            self._has_accepted.set()

    async def test_server(self, connection: MqttConnection) -> None:
        """Stop expecting echoes once those of all accepted publications are overdue."""
        while self.in_bridge_mode and self._seen < PROOF_ECHOES:
            await self._has_accepted.wait()
            self._has_accepted.clear()
            accepted, self._accepted, seen = self._accepted, set(), self._seen
            await asyncio.sleep(DISPATCH_S)
            is_due = await connection.catch_up()
            if is_due and self._seen == seen and accepted <= self._expected.keys():
                self.in_bridge_mode = False
                self._expected.clear()
