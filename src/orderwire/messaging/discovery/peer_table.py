"""Decodes the announcements of a domain's other members into `Peer`s."""

import logging
from collections.abc import Callable

from orderwire.base import LocalProtocolError, ProcessId, RemoteProtocolError
from orderwire.messaging.discovery.announcer import Announcer
from orderwire.messaging.discovery.connector import Connector
from orderwire.messaging.discovery.core.interest import Listed
from orderwire.messaging.discovery.core.messages import MapRecord
from orderwire.messaging.discovery.core.summaries import Summary
from orderwire.messaging.discovery.foreign import Foreigners
from orderwire.messaging.discovery.kinds import Kinds
from orderwire.messaging.discovery.peers import (
    FOLLOWS,
    OBSERVER,
    WANTS,
    AnnouncedReaders,
    Peer,
    is_observer,
    read_peer,
    read_summary,
)
from orderwire.messaging.transport import version

_LOG = logging.getLogger("orderwire.messaging.discovery.discovering")


class PeerTable:
    """Maintains `peers`, and passes every change on to the connector."""

    def __init__(
        self,
        domain: str,
        peers: dict[ProcessId, Peer],
        local: Announcer,
        connector: Connector,
        kinds: Kinds,
    ) -> None:
        self._domain, self._peers, self._local = domain, peers, local
        self._connector, self.kinds = connector, kinds
        self.names: list[str] = []
        self.foreign = Foreigners()
        self.followed: dict[tuple[ProcessId, int], list[str]] = {}
        """Each observer's patterns, by id and incarnation. Observers are never peers."""
        self.incompatible: dict[tuple[ProcessId, int], str] = {}
        """Why each member of another version is no peer, by id and incarnation."""
        self._summaries: dict[ProcessId, Summary] = {}
        self._readers: dict[ProcessId, AnnouncedReaders] = {}
        """Cache for `readers_of`; an entry is valid while its announcement is the current one."""
        self.malformed = 0
        self.on_announced: Callable[[Peer], None] = lambda peer: None
        """Called for each new announcement, after the connector."""
        self.on_departed: Callable[[Peer], None] = lambda peer: None
        """Called when an incarnation has left, expired or been replaced, after the connector."""

    def on_map(self, identity: int, inc: int, listens: str, record: MapRecord) -> None:
        """Add or update a peer, decoding only the endpoints that may match ours."""
        self._decode(identity, inc, listens, record)
        self._announced(ProcessId(identity))

    def _announced(self, identity: ProcessId) -> None:
        if identity in self._peers:
            self.on_announced(self._peers[identity])

    def _decode(self, identity: int, inc: int, listens: str, record: MapRecord) -> None:
        concern = self._local.concern
        try:
            self._put(read_peer(ProcessId(identity), inc, record, listens, self._domain, concern))
        except (RemoteProtocolError, LocalProtocolError) as error:
            _LOG.debug("invalid announcement (MAP) from %s at %s: %s", identity, listens, error)
            self.on_unreadable(identity, inc, record)

    def on_summary(self, listed: Listed) -> None:
        """Add or update a peer, keeping its known endpoints. Matching ones follow in `on_map`."""
        before = self._peers.get(ProcessId(listed.id))
        self._summaries[ProcessId(listed.id)] = listed.summary
        known = before.known.endpoints if before is not None and before.inc == listed.inc else ()
        try:
            self._put(read_summary(listed, known, self._domain))
        except RemoteProtocolError as error:
            self.malformed += 1
            _LOG.warning("invalid summary from %s at %s: %s", listed.id, listed.addr, error)
        self._announced(ProcessId(listed.id))

    def on_unreadable(self, identity: int, inc: int, record: MapRecord) -> None:
        """Count an undecodable MAP, and check whether its owner differs in `interest_only`."""
        if is_observer(record):  # it adopts the domain's kind
            return
        self.malformed += 1
        if not self.kinds.met(identity, inc, record):
            _LOG.warning("the announcement (MAP) of %s is malformed", identity)

    def rematch(self) -> None:
        """Decode the peers' MAPs again, because other endpoints may match after a local change."""
        for peer in list(self._peers.values()):
            if peer.record is not None and peer.address is not None and self._local.endpoints:
                self._decode(peer.id, peer.inc, peer.listens, peer.record)
            else:
                self._connector.update(peer)

    def remove(self, identity: ProcessId, inc: int) -> None:
        """Remove one incarnation; a later holder of the id is unaffected."""
        self.kinds.gone(identity, inc)
        self.followed.pop((identity, inc), None)
        self.incompatible.pop((identity, inc), None)
        peer = self._peers.get(identity)
        if peer is not None and peer.inc == inc:
            del self._peers[identity]
            self._summaries.pop(identity, None)
            self._readers.pop(identity, None)
            self.foreign.tell(identity, ())
            self._connector.disconnect(identity)
            self.on_departed(peer)

    def readers_of(self, peer: Peer) -> AnnouncedReaders:
        """Return all of a peer's readers, including those of topics that we have not announced."""
        announced = self._summaries.get(peer.id) or peer.record
        assert announced is not None
        readers = self._readers.get(peer.id)
        if readers is None or readers.announced is not announced:
            readers = self._readers[peer.id] = AnnouncedReaders(announced)
        return readers

    def _put(self, peer: Peer) -> None:
        before = self._peers.get(peer.id)
        if OBSERVER in (properties := peer.known.participant.properties):
            if before is not None:
                self.remove(peer.id, before.inc)
            self.followed[peer.id, peer.inc] = [v for name, v in properties if name == FOLLOWS]
            return
        if peer.known.participant.property(WANTS) is None:
            if before is not None:
                self.remove(peer.id, before.inc)
            self._refuse(peer)
            return
        if before is not None and (
            before.name != peer.name or (before.inc, before.address) != (peer.inc, peer.address)
        ):
            self._connector.disconnect(peer.id)
        self._peers[peer.id] = peer
        self.names[peer.id] = peer.name
        if before is not None and before.inc != peer.inc:
            self.on_departed(before)
        self.foreign.tell(peer.id, peer.known.foreign)
        self._connector.update(peer)

    def _refuse(self, peer: Peer) -> None:
        self._summaries.pop(peer.id, None)
        if (peer.id, peer.inc) not in self.incompatible:
            why = version.refusal(peer.name, version.INCOMPLETE)
            self.incompatible[peer.id, peer.inc] = why
            _LOG.error("%s", why)
