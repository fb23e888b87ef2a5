"""Decides whether a retained value that its topic has had before is current, or `SUPERSEDED`.

A relay goes `ON`, `OFF` and `ON`. The connection fails, and the server then replays `OFF`. Either
the relay has switched again, or the server has crashed and returned to an older save. The server's
uptime tells which, so such a value is held until that is known.
"""

import asyncio
import math
from collections.abc import Callable

from orderwire.recorder.mqtt.drop_counter import DropCounter
from orderwire.recorder.mqtt.packets import MqttMessage
from orderwire.records.bridged import REPLAYED, SUPERSEDED


class EarlierValues:
    """A kill loses the held values, but the server then replays them again.

    Attributes:
        held (dict): By topic, the values that await the decision.
        is_replay_complete (bool): The caller sets it once the connection has all retained values.
    """

    def __init__(self, counter: DropCounter, write: Callable[[MqttMessage, bytes], None]) -> None:
        """`write` takes a value with its mark."""
        self._counter = counter
        self._write = write
        self.held: dict[str, MqttMessage] = {}
        self.is_replay_complete = False
        self._has_held = asyncio.Event()
        self._heard_s = math.inf
        """A server that has run since this time has returned to no older value."""

    def lose_contact(self, heard_s: float) -> None:
        """Record the `time.monotonic()` at which the server was last known to run."""
        is_settled = self.is_replay_complete and not self.held
        self._heard_s = heard_s if is_settled else min(self._heard_s, heard_s)
        self.is_replay_complete = False
        self.held.clear()
        self._has_held.clear()

    def hold(self, message: MqttMessage) -> None:
        """Keep a replayed value until it is decided."""
        self.held[message.topic] = message
        self._has_held.set()

    def release(self, topics: list[str], mark: bytes = SUPERSEDED) -> None:
        """Write some of the held values."""
        for topic in topics:
            self._write(self.held.pop(topic), mark)

    async def keep_deciding(self) -> None:
        """Write the held values once the uptime is known. This lasts for one connection."""
        await self._counter.has_tried.wait()
        await self._has_held.wait()
        mark = REPLAYED if await self._counter.has_run_since(self._heard_s) else SUPERSEDED
        while True:
            self._has_held.clear()
            self.release([*self.held], mark)
            await self._has_held.wait()
