"""Builds a participant's announcement (MAP), and limits how often it is broadcast."""

import asyncio
import time
import uuid
from collections.abc import Callable, Iterable

from orderwire.messaging.discovery.core.domains import GATEWAY_PROPERTY
from orderwire.messaging.discovery.core.map_codec import encode_map
from orderwire.messaging.discovery.core.maps import VALUE_MAX, EndpointData, Map, ParticipantData
from orderwire.messaging.discovery.domain_settings import DomainSettings
from orderwire.messaging.discovery.peers import (
    DATA,
    FOLLOWS,
    OBSERVER,
    WANTS,
    Concern,
    Offers,
    name_checksum,
    orders_property,
)

PAUSE_FACTOR = 4
"""Pause after an announcement, as a multiple of its CPU time: announcing takes at most a fifth."""
CHANGE_PAUSE_S = 0.005
"""Shortest time between two announcements."""
_WANTS_CHARACTERS = VALUE_MAX // 5 * 5


class Announcer:
    """The local participant's data and endpoints. Changes are announced in batches."""

    def __init__(self, announce: Callable[[], bool]) -> None:
        """`announce()` broadcasts the MAP; it returns False if the member is not in a domain."""
        self._announce = announce
        self._loop = asyncio.get_running_loop()
        self.guid = uuid.uuid4().hex
        self.address: str | None = None
        """The data address. No data connections are opened until it is set."""
        self.wanted: set[str] = set()
        """The names of the members that it needs a connection to, whatever their topics."""
        self.properties: tuple[tuple[str, str], ...] = ()
        """Further properties of the MAP."""
        self.endpoints: tuple[EndpointData, ...] = ()
        self.offers = Offers(())
        self.concern = Concern(self.offers)
        self.stale = False
        """Whether `endpoints`, and the two indexes derived from it, need `update`."""
        self.timer: asyncio.TimerHandle | None = None
        """Set while an announcement is scheduled. Once cancelled, it prevents further ones."""
        self._not_before = 0.0
        """The event loop's time at which the pause after the last announcement ends."""

    def changed(self) -> None:
        """Schedule an announcement of changed endpoints."""
        self.stale = True
        self.schedule()

    def schedule(self) -> None:
        """Schedule an announcement, which also covers the changes made until then."""
        if self.timer is None:
            self.timer = self._loop.call_at(self._not_before, self._on_timer)

    def flush(self) -> None:
        """Make a scheduled announcement now."""
        if self.timer is not None and not self.timer.cancelled():
            self.timer.cancel()
            self._on_timer()

    def _on_timer(self) -> None:
        self.timer = None
        began = time.thread_time()
        if self._announce():
            pause_s = max(CHANGE_PAUSE_S, PAUSE_FACTOR * (time.thread_time() - began))
            self._not_before = self._loop.time() + pause_s

    def update(self, list_endpoints: Callable[[], Iterable[EndpointData]]) -> None:
        """Reload the endpoints and rebuild their indexes."""
        self.stale = False
        self.endpoints = tuple(list_endpoints())
        self.offers = Offers(self.endpoints)
        self.concern = Concern(self.offers)

    def encode(self, name: str, settings: DomainSettings, follows: Iterable[str]) -> bytes:
        """Return the MAP. `follows` are an observer's patterns."""
        addresses = () if self.address is None else ((DATA, self.address),)
        gateway = ((GATEWAY_PROPERTY, "willing"),) if settings.gateway else ()
        checksums = "".join(sorted(map(name_checksum, self.wanted)))
        wants = tuple(
            (WANTS, checksums[at : at + _WANTS_CHARACTERS])
            for at in range(0, len(checksums) or 1, _WANTS_CHARACTERS)
        )
        role = (OBSERVER, *((FOLLOWS, each) for each in follows)) if settings.observer else ()
        orders = (orders_property(self.endpoints),) if settings.interest_only else ()
        own = role or wants + self.properties
        data = ParticipantData(self.guid, name, addresses, own + gateway + orders)
        return encode_map(Map.of(data, self.endpoints))
