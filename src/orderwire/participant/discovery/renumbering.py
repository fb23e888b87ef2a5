"""Gives a participant that started offline another member id, while its endpoints stay open.

It has never had a peer, so only its own writers and readers refer to the old id. They see that
member leave and the same topics appear under the new id, as after a reconnection. Every object that
stores the participant's id must be updated here; a test searches for an outdated `me` or `_me`.
"""

from collections.abc import Callable

from orderwire.aio.pubsub.endpoint import Endpoint
from orderwire.kernel import ProcessId
from orderwire.participant.domains import Domains
from orderwire.participant.matching import Matching
from orderwire.participant.persistent.endpoints import PersistentEndpoints
from orderwire.participant.routing.control_plane import ControlPlane
from orderwire.participant.services.exchange import Exchange
from orderwire.participant.subscriber.following import Following
from orderwire.participant.transient.transfers import Transfers


class Renumbering:
    """The part of `Participant` that changes its id."""

    id: ProcessId
    _control: ControlPlane
    _domains: Domains | None
    _endpoint: Endpoint | None
    _exchange: Exchange | None
    _matching: Matching | None
    _persistent: PersistentEndpoints
    _transfers: Transfers

    def _renumber(self, new: ProcessId, rename: Callable[[], None]) -> None:
        """`rename` updates the members' names, whose number may change too."""
        endpoint, matching, domains = self._endpoint, self._matching, self._domains
        assert endpoint is not None
        assert matching is not None
        assert domains is not None
        old = self.id
        domains.seal()
        self._transfers.start()
        topics = list(matching.table.declared[old].values())
        subscriptions = matching._subscriptions[old]
        matching.revoke(old)

        rename()
        self.id = endpoint.me = new
        endpoint.connections.renumber(new)
        self._transfers.renumber(new)
        self._persistent.renumber(new)
        if self._control._permissions is not None:
            self._control._permissions.renumber(new)
        if self._exchange is not None:
            _renumber_services(self._exchange, new)
        _renumber_matching(matching, old, new, endpoint.session)
        matching._subscriptions[new] = subscriptions
        domains.renumber(new)

        for topic in topics:
            matching.table.learn(new, topic)
        matching.wake()


def _renumber_matching(matching: Matching, old: ProcessId, new: ProcessId, session: int) -> None:
    table = matching.table
    matching._me = table._me = matching.starts._me = new
    matching._known.add(new)
    matching.incarnations[new] = session
    for key, gates in matching.starts.gates.items():
        for gate in () if key in matching.starts.groups else list(gates.values()):
            gate.forget(session)  # the message numbers start again
    del table.declared[old], table.wanted[old]
    table.declared[new], table.wanted[new] = {}, {}
    for outlet in matching.outlets():
        outlet.renumber(new)
    for reader in table.numbers:
        if isinstance(domain := getattr(reader, "_domain", None), Following):
            domain._me = new


def _renumber_services(exchange: Exchange, new: ProcessId) -> None:
    exchange._me = exchange.caller.me = exchange.courier._me = new
    exchange.courier._outlet.cache_clear()  # type: ignore[attr-defined]
