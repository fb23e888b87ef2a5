"""Gives a participant that started offline another member id, while its endpoints stay open.

It has never had a peer, so only its own writers and readers refer to the old id. They see that
member leave and the same topics appear under the new id, as after a reconnection. Every object that
stores the participant's id must be updated here; a test searches for an outdated `me` or `_me`.
"""

from collections.abc import Callable

from orderwire.base import ProcessId
from orderwire.messaging.domains import Domains
from orderwire.messaging.matching import Matching
from orderwire.messaging.persistent.endpoints import PersistentEndpoints
from orderwire.messaging.routing.control_plane import ControlPlane
from orderwire.messaging.services.exchange import ServiceExchange
from orderwire.messaging.transient.transfers import Transfers
from orderwire.messaging.transport.endpoint import Endpoint


class Renumbering:
    """The part of `Participant` that changes its id."""

    id: ProcessId
    _control: ControlPlane
    _domains: Domains | None
    _endpoint: Endpoint | None
    _exchange: ServiceExchange | None
    _matching: Matching | None
    _persistent: PersistentEndpoints
    _transfers: Transfers

    def _renumber(self, new: ProcessId, rename: Callable[[], None]) -> None:
        """`rename` updates the members' names, whose number may change too."""
        endpoint, matching, domains = self._endpoint, self._matching, self._domains
        assert endpoint is not None
        assert matching is not None
        assert domains is not None
        domains.seal()
        self._transfers.start()
        with matching.renumbering(new):
            rename()
            self.id = endpoint.me = new
            endpoint.connections.renumber(new)
            for part in (self._control, self._transfers, self._persistent, domains):
                part.renumber(new)
            if self._exchange is not None:
                _renumber_services(self._exchange, new)


def _renumber_services(exchange: ServiceExchange, new: ProcessId) -> None:
    exchange._me = exchange.caller.me = exchange.courier._me = new
    exchange.courier._outlet.cache_clear()  # type: ignore[attr-defined]
