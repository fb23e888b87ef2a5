"""Recognises the further copies that a server sends when a topic matches several filters.

MQTT lets a server send a publication once, or once per matching filter. A device may also repeat a
value, so equal content does not prove a copy. Subscription identifiers decide that exactly. Without
them the bridge infers the server's behaviour, which can fail in two ways. A device that sends each
of its first `PROOF_RUNS` values once per filter is taken for a server that copies. And messages
that are withheld as possible copies are never written if the bridge stops first.
"""

import asyncio
import time
from collections import Counter, OrderedDict
from collections.abc import Callable
from enum import Enum, auto

import msgspec

from orderwire.base.caches import remember, trim
from orderwire.recorder.mqtt.connection import MqttConnection
from orderwire.recorder.mqtt.packets import PACKET_IDS, MqttMessage

INDEX_BITS = 10
"""The low bits of a subscription identifier name the filter, and the others the set of filters."""
TRACKED_MAX = 4_096
"""Publications whose further copies are awaited."""
PROOF_RUNS = 8
"""This many complete runs in succession, each with other content, show that a server copies."""
WITHHELD_BYTES_MAX = 16 << 20
COPY_S = 0.05
"""How long a server may take between the copies of a publication."""


class LabelledCopies:
    """For a server with subscription identifiers.

    Each filter receives every publication once. The number of equal publications is therefore the
    highest count of any filter, however the server orders or combines the copies.
    """

    def __init__(self) -> None:
        self._counts: OrderedDict[int, Counter[int]] = OrderedDict()
        """By a message's digest, its arrivals per subscription identifier. Oldest first."""

    def awaits(self, message: MqttMessage) -> bool:
        """Return what `is_copy` would, without counting the message."""
        counts = self._counts.get(_digest(message))
        return bool(counts and counts[message.subscriptions[0]] < max(counts.values()))

    def is_copy(self, message: MqttMessage) -> bool:
        """Return whether another filter has delivered this publication."""
        digest = _digest(message)
        counts = self._counts.get(digest, Counter())
        remember(self._counts, digest, counts, TRACKED_MAX)
        publications = max(counts.values(), default=0)
        counts.update(message.subscriptions)
        return max(counts.values()) == publications


def _digest(message: MqttMessage) -> int:
    filter_set = message.subscriptions[0] >> INDEX_BITS
    return hash((filter_set, message.qos, message.topic, message.payload))


class _Sends(Enum):
    """What a server sends for a publication that matches several filters."""

    UNKNOWN = auto()
    ONE = auto()
    ONE_PER_FILTER = auto()


class _Run(msgspec.Struct):
    """Equal messages in succession on one topic."""

    first: MqttMessage
    filters: int
    began_s: float
    length: int = 1


class _Evidence:
    """What the runs so far show about the server."""

    def __init__(self) -> None:
        self.sends = _Sends.UNKNOWN
        self.complete_runs = self.last_content = self.withheld_bytes = 0
        self.withheld: list[MqttMessage] = []
        """Possible copies. It is empty unless `sends` is `UNKNOWN`."""


class UnlabelledCopies:
    """For a server without subscription identifiers, which may send one copy or one per filter.

    A run that is shorter than the number of matching filters shows that it sends one. So does a
    gap in the packet ids, because Mosquitto uses up an id for each copy that it suppresses. While
    neither behaviour is known, possible copies are withheld, and passed to `restore` if they turn
    out to be publications. Mosquitto treats messages with the retain flag differently, so these
    have their own evidence.
    """

    def __init__(self, restore: Callable[[MqttMessage], None]) -> None:
        self._restore = restore
        self._evidence = {False: _Evidence(), True: _Evidence()}
        self._runs: dict[str, _Run] = {}
        """By topic, the run that is still shorter than its number of filters."""
        self._newest: _Run | None = None
        """The run that the previous message with a packet id has begun."""
        self._has_runs = asyncio.Event()

    def is_copy(self, message: MqttMessage, filters: int) -> bool:
        """Call for every message, with the number of filters that match its topic."""
        if message.qos:
            newest, self._newest = self._newest, None
            if newest is not None:
                step = (message.mid - newest.first.mid) % PACKET_IDS
                if 1 < step <= newest.filters + 1:  # the session may have one more filter
                    self._end_short(newest)
        if (run := self._runs.get(message.topic)) is not None:
            if message.has_content_of(run.first) and message.retain == run.first.retain:
                return self._extend(run, message)
            self._end_short(run)
        if filters > 1:
            trim(self._runs, TRACKED_MAX - 1)
            run = self._runs[message.topic] = _Run(message, filters, time.monotonic())
            self._newest = run if message.qos else self._newest
            if self._evidence[message.retain].sends is not _Sends.ONE:
                self._has_runs.set()
        return False

    def _extend(self, run: _Run, message: MqttMessage) -> bool:
        evidence = self._evidence[message.retain]
        is_copy = evidence.sends is not _Sends.ONE
        if evidence.sends is _Sends.UNKNOWN:
            evidence.withheld.append(message)
            evidence.withheld_bytes += len(message.payload)
        run.length += 1
        if run.length == run.filters:
            del self._runs[message.topic]
            content = hash((message.topic, message.payload))
            if not is_copy and time.monotonic() > run.began_s + COPY_S:
                evidence.complete_runs = 0
            elif content != evidence.last_content:
                evidence.complete_runs += 1
            evidence.last_content = content
        is_full = (
            len(evidence.withheld) > TRACKED_MAX or evidence.withheld_bytes > WITHHELD_BYTES_MAX
        )
        if evidence.complete_runs >= PROOF_RUNS or is_full:
            evidence.sends, evidence.withheld = _Sends.ONE_PER_FILTER, []
            evidence.withheld_bytes = 0
        return is_copy

    def _end_short(self, run: _Run) -> None:
        if self._runs.get(run.first.topic) is not run:
            return
        del self._runs[run.first.topic]
        evidence = self._evidence[run.first.retain]
        # One short run can also come from a full queue in a server that copies.
        copied = evidence.sends is _Sends.ONE_PER_FILTER
        evidence.sends = _Sends.UNKNOWN if copied else _Sends.ONE
        withheld, evidence.withheld = evidence.withheld, []
        evidence.complete_runs = evidence.withheld_bytes = 0
        for message in withheld:
            self._restore(message)

    def awaits(self, message: MqttMessage) -> bool:
        """Return whether this message would continue a run of copies."""
        run, sends = self._runs.get(message.topic), self._evidence[message.retain].sends
        return run is not None and sends is not _Sends.ONE and message.has_content_of(run.first)

    def forget_runs(self) -> None:
        """Call when the filters or the session have changed."""
        self._runs.clear()
        self._newest = None

    async def end_runs(self, connection: MqttConnection) -> None:
        """End the runs whose copies are overdue, until cancelled."""
        while True:
            await self._has_runs.wait()
            self._has_runs.clear()
            runs = list(self._runs.values())
            await asyncio.sleep(COPY_S)
            runs = [run for run in runs if self._runs.get(run.first.topic) is run]
            if runs and await connection.catch_up():
                for run in runs:
                    self._end_short(run)
