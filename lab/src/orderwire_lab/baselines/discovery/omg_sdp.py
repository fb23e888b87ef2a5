"""A baseline: the DDS Simple Discovery Protocol (SPDP and SEDP), for the simulator.

Sources: [S002:sec.2] and RTPS 2.x section 8.5. Participants announce themselves by multicast
(SPDP). Each pair then exchanges its endpoints, one per DATA datagram (SEDP), so a participant with
e endpoints sends e · (n − 1). Every `repair_ns` (the paper's P), it sends a HEARTBEAT to peers with
unacknowledged data, and their ACKNACKs list the sequence numbers to retransmit.
"""

from heapq import heappop, heappush
from random import Random
from typing import TypeAlias, assert_never

import msgspec

from orderwire.base import (
    Broadcast,
    Indicate,
    Instant,
    LocalProtocolError,
    ProcessId,
    RemoteProtocolError,
    Send,
)
from orderwire_lab.baselines.discovery.sdp_messages import (
    ENDPOINTS_MAX,
    AckNack,
    Announcement,
    EndpointAck,
    Goodbye,
    SdpPdu,
    SedpData,
    SedpHeartbeat,
    SedpRequest,
    endpoint_ack,
)
from orderwire_lab.baselines.discovery.sdp_settings import SdpSettings


class SendData(msgspec.Struct, frozen=True, gc=False):
    """Send DATA to one peer, one datagram per sequence number, in ascending order."""

    to: ProcessId
    numbers: int
    """Bitmap of sequence numbers."""


class PeerJoined(msgspec.Struct, frozen=True, gc=False):
    """A remote participant was discovered."""

    participant: ProcessId


class EndpointLearned(msgspec.Struct, frozen=True, gc=False):
    """A remote participant's DATA with this sequence number arrived for the first time."""

    participant: ProcessId
    number: int


class PeerGone(msgspec.Struct, frozen=True, gc=False):
    """A remote participant left, or its lease expired."""

    participant: ProcessId


SdpIndication: TypeAlias = PeerJoined | EndpointLearned | PeerGone
SdpEffect: TypeAlias = Send[SdpPdu] | Broadcast[SdpPdu] | Indicate[SdpIndication] | SendData
SdpEffects: TypeAlias = list[SdpEffect]
"""Applied in order. One `SendData` represents many datagrams, which keeps large runs cheap."""


class SdpStart(msgspec.Struct, frozen=True):
    """Start sending announcements."""


class SdpLeave(msgspec.Struct, frozen=True):
    """Announce the departure and stop."""


class OfferEndpoints(msgspec.Struct, frozen=True):
    """Add this many endpoints and send them to the peers."""

    endpoints: int


SdpCommand: TypeAlias = SdpStart | SdpLeave | OfferEndpoints


class SdpPeer:
    """The state for one remote participant: RTPS's reader proxy and writer proxy combined."""

    __slots__ = (
        "announced",
        "asked",
        "count",
        "got",
        "heard",
        "known",
        "seen_at",
        "sent",
        "started",
        "unacknowledged",
    )

    def __init__(self) -> None:
        self.known = False
        """Its SPDP announcement has arrived."""
        self.heard = False
        """A HEARTBEAT or acknowledgement has arrived from it."""
        self.started = False
        """We have begun to send it DATA."""
        self.seen_at = Instant(0)
        self.sent = 0
        """Sequence numbers 0 … sent − 1 have been sent to it."""
        self.unacknowledged = 0
        """Bitmap of those that it may lack."""
        self.asked = 0
        """Bitmap of the numbers in its last ACKNACK that requested any."""
        self.announced = False
        """It has sent a HEARTBEAT, so `count` is valid."""
        self.got = 0
        """Bitmap of the sequence numbers received from it."""
        self.count = 0
        """The highest count in its HEARTBEATs."""


_RESPOND = 0
_REPAIR = 1


class OmgSdp:
    """One participant: SPDP by multicast, and SEDP with each peer. [S002:sec.2]"""

    def __init__(
        self, me: ProcessId, *, endpoints: int, settings: SdpSettings, chance: Random
    ) -> None:
        """`chance` randomises the repair phase and the announcement jitter."""
        assert endpoints >= 0, f"{endpoints} endpoints"
        self._me = me
        self._endpoints = endpoints
        self._settings = settings
        self._rng = chance
        self._peers: dict[ProcessId, SdpPeer] = {}
        self._running = False
        self._announced = 0
        self._announce_at: Instant | None = None
        self._reply_at: Instant | None = None
        self._replies_left = 0
        self._repair_at: Instant | None = None
        self._delayed: list[tuple[int, int, ProcessId]] = []
        """Heap of delayed ACKNACKs and retransmissions: (deadline, kind, peer)."""
        self._next: Instant | None = None

    @property
    def data(self) -> int:
        """The number of DATA datagrams needed for the local endpoints."""
        return -(-self._endpoints // self._settings.endpoints_per_datagram)

    def view(self) -> list[ProcessId]:
        """Return the discovered participants, in ascending order."""
        return sorted(peer for peer, state in self._peers.items() if state.known)

    def submit(self, command: SdpCommand, now: Instant) -> SdpEffects:
        """Start, leave or add endpoints. Raises LocalProtocolError."""
        match command:
            case SdpStart():
                if self._running:
                    raise LocalProtocolError(f"participant {self._me} is already running")
                self._running = True
                settings = self._settings
                jitter_ns = self._rng.randrange(settings.announcement_jitter_ns + 1)
                self._announce_at = Instant(now + jitter_ns)
                phase_ns = self._rng.randrange(settings.repair_ns) + 1
                self._repair_at = Instant(now + settings.repair_ns + phase_ns)
                return self.wake(now)
            case SdpLeave():
                if not self._running:
                    raise LocalProtocolError(f"participant {self._me} is not running")
                self._running = False
                self._peers.clear()
                self._delayed.clear()
                self._announce_at = self._reply_at = self._repair_at = self._next = None
                return [Broadcast(Goodbye())]
            case OfferEndpoints(endpoints):
                return self._add_endpoints(endpoints)
            case _:
                assert_never(command)

    def receive(self, source: ProcessId, pdu: SdpPdu, now: Instant) -> SdpEffects:
        """Handle a PDU. It is ignored before `SdpStart` and after `SdpLeave`."""
        if not self._running:
            return []
        if type(pdu) is SedpData:
            return self._on_data(source, pdu.number)
        peer = self._peers.get(source)
        if peer is None:
            peer = self._peers[source] = SdpPeer()
        match pdu:
            case EndpointAck():
                peer.unacknowledged &= ~(1 << pdu.number)
                return [] if peer.started else self._on_response(source, peer)
            case Announcement():
                return self._on_announcement(source, peer, pdu, now)
            case SedpHeartbeat(count):
                if count > ENDPOINTS_MAX:
                    raise RemoteProtocolError(
                        f"{count} endpoint announcements, expected at most {ENDPOINTS_MAX}"
                    )
                peer.count = max(peer.count, count)
                peer.announced = True
                effects = self._on_response(source, peer)
                wait_ns = self._settings.heartbeat_response_ns
                if wait_ns:
                    self._delay(_RESPOND, source, now + wait_ns)
                else:
                    effects.append(Send(source, self._acknack(peer)))
                return effects
            case AckNack():
                if not peer.started:
                    return self._on_response(source, peer)
                return self._on_acknack(source, peer, pdu, now)
            case SedpRequest():
                return self._on_request(source, peer, pdu)
            case Goodbye():
                del self._peers[source]
                return [Indicate(PeerGone(source))] if peer.known else []
            case SedpData():
                raise AssertionError("taken above")
            case _:
                assert_never(pdu)

    def wake(self, now: Instant) -> SdpEffects:
        """Send the announcements, ACKNACKs and retransmissions that are due."""
        effects: SdpEffects = []
        if self._announce_at is not None and self._announce_at <= now:
            effects += self._announce(now)
        if self._reply_at is not None and self._reply_at <= now:
            self._replies_left -= 1
            self._reply_at = self._after_jitter(now) if self._replies_left else None
            effects.append(Broadcast(self._announcement()))
        while self._delayed and self._delayed[0][0] <= now:
            _, kind, peer_id = heappop(self._delayed)
            peer = self._peers.get(peer_id)
            if peer is None:
                continue
            if kind == _RESPOND:
                effects.append(Send(peer_id, self._acknack(peer)))
            else:
                effects += self._retransmit(peer_id, peer)
        if self._repair_at is not None and self._repair_at <= now:
            effects += self._repair(now)
        self._update_deadline()
        return effects

    def next_deadline(self) -> Instant | None:
        """Return when `wake` must next be called."""
        return self._next

    def _update_deadline(self) -> None:
        instants = [
            at for at in (self._announce_at, self._reply_at, self._repair_at) if at is not None
        ]
        if self._delayed:
            instants.append(Instant(self._delayed[0][0]))
        self._next = min(instants, default=None)

    def _delay(self, kind: int, peer_id: ProcessId, at: int) -> None:
        """Schedule an ACKNACK or retransmission, unless one is already scheduled for this peer."""
        if any(entry[1:] == (kind, peer_id) for entry in self._delayed):
            return
        heappush(self._delayed, (at, kind, peer_id))
        self._update_deadline()

    # SPDP

    def _announcement(self) -> Announcement:
        return Announcement()

    def _announce(self, now: Instant) -> SdpEffects:
        settings = self._settings
        self._announced += 1
        early = self._announced < settings.announcements
        period_ns = settings.announcement_spacing_ns if early else settings.announcement_period_ns
        self._announce_at = Instant(now + period_ns)
        effects: SdpEffects = [Broadcast(self._announcement())]
        oldest = now - settings.lease_ns
        for peer_id, peer in sorted(self._peers.items()):
            if peer.known and peer.seen_at < oldest:
                del self._peers[peer_id]
                effects.append(Indicate(PeerGone(peer_id)))
        return effects

    def _after_jitter(self, now: Instant) -> Instant:
        return Instant(now + self._rng.randrange(self._settings.reply_jitter_ns) + 1)

    def _on_announcement(
        self, source: ProcessId, peer: SdpPeer, announcement: Announcement, now: Instant
    ) -> SdpEffects:
        peer.seen_at = now
        if peer.known:
            return []
        peer.known = True
        effects: SdpEffects = [Indicate(PeerJoined(source))]
        settings = self._settings
        if settings.reply == "at once":
            effects.append(Broadcast(self._announcement()))
        elif settings.reply == "jittered":
            self._replies_left = settings.replies
            if self._reply_at is None:
                self._reply_at = self._after_jitter(now)
                self._update_deadline()
        return effects + self._start_sedp(source, peer, announcement)

    def _start_sedp(
        self, source: ProcessId, peer: SdpPeer, _announcement: Announcement
    ) -> SdpEffects:
        """Start the SEDP handshake. DATA follows once the peer has responded."""
        effects: SdpEffects = [Send(source, SedpHeartbeat(0))]
        return effects + self._start_data(source, peer) if peer.heard else effects

    # SEDP, as a writer

    def _on_request(self, source: ProcessId, _peer: SdpPeer, _request: SedpRequest) -> SdpEffects:
        """Reject a request for selected keys, which only SDPBloom supports."""
        raise RemoteProtocolError(
            f"participant {source} sent a request, which SDP does not support"
        )

    def _on_response(self, source: ProcessId, peer: SdpPeer) -> SdpEffects:
        """Record a peer's response, and start sending DATA if it is also discovered."""
        peer.heard = True
        return self._start_data(source, peer) if peer.known and not peer.started else []

    def _start_data(self, source: ProcessId, peer: SdpPeer) -> SdpEffects:
        peer.started = True
        return self._send_new(source, peer, self.data)

    def _send_new(self, source: ProcessId, peer: SdpPeer, count: int) -> SdpEffects:
        """Raise the peer's sequence number count to `count`, and send the new DATA."""
        new = ((1 << count) - 1) & ~((1 << peer.sent) - 1)
        peer.sent = count
        peer.unacknowledged |= new
        return self._send_data(source, peer, new)

    def _send_data(self, source: ProcessId, peer: SdpPeer, numbers: int) -> SdpEffects:
        if not numbers:
            return []
        effects: SdpEffects = [SendData(source, numbers)]
        if self._settings.follow_up:
            effects.append(Send(source, SedpHeartbeat(peer.sent)))
        return effects

    def _on_acknack(
        self, source: ProcessId, peer: SdpPeer, acknack: AckNack, now: Instant
    ) -> SdpEffects:
        covered = (1 << acknack.end) - 1
        peer.unacknowledged = (peer.unacknowledged & ~covered) | (
            acknack.missing & ((1 << peer.sent) - 1)
        )
        if not acknack.missing:
            return []
        peer.asked = acknack.missing
        wait_ns = self._settings.nack_response_ns
        if wait_ns:
            self._delay(_REPAIR, source, now + wait_ns)
            return []
        return self._retransmit(source, peer)

    def _retransmit(self, source: ProcessId, peer: SdpPeer) -> SdpEffects:
        """Retransmit what the last ACKNACK requested and is still unacknowledged."""
        return self._send_data(source, peer, peer.asked & peer.unacknowledged)

    def _repair(self, now: Instant) -> SdpEffects:
        self._repair_at = Instant(now + self._settings.repair_ns)
        effects: SdpEffects = []
        for peer_id, peer in self._peers.items():
            if peer.known:
                effects += self._repair_peer(peer_id, peer)
        return effects

    def _repair_peer(self, peer_id: ProcessId, peer: SdpPeer) -> SdpEffects:
        """Send a HEARTBEAT to a peer that lacks DATA or has not completed the handshake."""
        if peer.unacknowledged or not peer.started:
            return [Send(peer_id, SedpHeartbeat(peer.sent))]
        return []

    def _add_endpoints(self, endpoints: int) -> SdpEffects:
        if endpoints <= 0:
            raise LocalProtocolError(f"cannot add {endpoints} endpoints, expected at least 1")
        self._endpoints += endpoints
        effects: SdpEffects = []
        for peer_id, peer in self._peers.items():
            if peer.started:
                effects += self._send_new(peer_id, peer, self.data)
        return effects

    # SEDP, as a reader

    def _on_data(self, source: ProcessId, number: int) -> SdpEffects:
        peer = self._peers.get(source)
        if peer is None:
            peer = self._peers[source] = SdpPeer()
        if number >= ENDPOINTS_MAX:
            raise RemoteProtocolError(
                f"endpoint announcement number {number}, expected less than {ENDPOINTS_MAX}"
            )
        bit = 1 << number
        effects: SdpEffects = []
        if not peer.got & bit:
            peer.got |= bit
            effects.append(Indicate(EndpointLearned(source, number)))
        if self._settings.acknowledge_each:
            effects.append(Send(source, endpoint_ack(number)))
        return effects

    def _acknack(self, peer: SdpPeer) -> AckNack:
        """Return an ACKNACK for as many missing sequence numbers as one can hold."""
        missing = ((1 << peer.count) - 1) & ~peer.got
        base = (missing & -missing).bit_length() - 1 if missing else peer.count
        limit = self._settings.nack_numbers_max
        end = peer.count if limit is None else min(peer.count, base + limit)
        return AckNack(base, end, missing & ((1 << end) - 1))
