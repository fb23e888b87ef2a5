"""A baseline: SDPBloom, in which SPDP announcements carry a Bloom filter of the endpoints.

Source: [S002:sec.2] and the abstract of Sánchez-Monedero et al. A participant tests its interests
against each peer's filter and requests only the keys found. The peer sends and repairs those
endpoints as in SDP. Details that these sources omit are Orderwire's choices. [S002:dec.7]
"""

from collections.abc import Sequence
from functools import cache
from hashlib import blake2b
from random import Random

import msgspec

from orderwire.base import ProcessId, Send
from orderwire_lab.baselines.discovery.omg_sdp import OmgSdp, SdpEffects, SdpPeer
from orderwire_lab.baselines.discovery.sdp_messages import (
    Announcement,
    SedpHeartbeat,
    SedpRequest,
)
from orderwire_lab.baselines.discovery.sdp_settings import SdpSettings

BITS_PER_KEY = 10
HASHES = 7
"""The optimum, ln 2 · bits per key, which gives about 0.8 % false positives."""
FILTER_BYTES_MIN = 8


class BloomFilter(msgspec.Struct, frozen=True):
    """A set of keys with false positives but no false negatives."""

    bits: int
    size_bytes: int

    @classmethod
    def of(cls, keys: Sequence[int]) -> "BloomFilter":
        """Build a filter with `BITS_PER_KEY` bits per distinct key."""
        size_bytes = max(FILTER_BYTES_MIN, -(-len(set(keys)) * BITS_PER_KEY // 8))
        bits = 0
        for key in keys:
            bits |= _mask(key, 8 * size_bytes)
        return cls(bits, size_bytes)

    def has(self, key: int) -> bool:
        """Whether the key may be in the set."""
        mask = _mask(key, 8 * self.size_bytes)
        return self.bits & mask == mask


@cache
def _mask(key: int, size_bits: int) -> int:
    """Return one key's bits, by double hashing."""
    digest = blake2b(key.to_bytes(8, "big"), digest_size=16).digest()
    first, step = int.from_bytes(digest[:8], "big"), int.from_bytes(digest[8:], "big") | 1
    mask = 0
    for i in range(HASHES):
        mask |= 1 << ((first + i * step) % size_bits)
    return mask


class SdpBloom(OmgSdp):
    """One participant: SPDP with a filter, and SEDP for requested endpoints only. [S002:sec.2]"""

    def __init__(
        self,
        me: ProcessId,
        *,
        offers: Sequence[int],
        wants: Sequence[int],
        settings: SdpSettings,
        chance: Random,
    ) -> None:
        """`offers` are the keys of the local endpoints; `wants` are the keys that match them."""
        super().__init__(me, endpoints=len(offers), settings=settings, chance=chance)
        self._offers = tuple(offers)
        self._wants = tuple(sorted(set(wants)))
        self._filter = BloomFilter.of(offers)
        self._requests: dict[ProcessId, SedpRequest] = {}
        """The request sent to each peer, kept for retries."""

    def _announcement(self) -> Announcement:
        return Announcement(self._filter.bits, self._filter.size_bytes)

    def _start_sedp(
        self, source: ProcessId, peer: SdpPeer, announcement: Announcement
    ) -> SdpEffects:
        """Request the wanted keys that a new peer's filter contains."""
        theirs = BloomFilter(announcement.filter_bits, announcement.filter_bytes)
        keys = tuple(key for key in self._wants if theirs.has(key)) if theirs.size_bytes else ()
        if not keys:
            return []
        self._requests[source] = request = SedpRequest(keys)
        return [Send(source, request)]

    def _on_response(self, source: ProcessId, peer: SdpPeer) -> SdpEffects:
        """Record the response. Unlike in SDP, only a request starts DATA."""
        peer.heard = True
        return []

    def _on_request(self, source: ProcessId, peer: SdpPeer, request: SedpRequest) -> SdpEffects:
        if peer.started:
            return [Send(source, SedpHeartbeat(peer.sent))]
        peer.started = True
        asked = set(request.keys)
        endpoints = sum(key in asked for key in self._offers)
        data = -(-endpoints // self._settings.endpoints_per_datagram)
        return self._send_new(source, peer, data) or [Send(source, SedpHeartbeat(0))]

    def _repair_peer(self, peer_id: ProcessId, peer: SdpPeer) -> SdpEffects:
        """Send a HEARTBEAT if DATA is unacknowledged, and retry an unanswered request."""
        effects: SdpEffects = []
        if peer.unacknowledged:
            effects.append(Send(peer_id, SedpHeartbeat(peer.sent)))
        request = self._requests.get(peer_id)
        if request is not None and not peer.got and not peer.announced:
            effects.append(Send(peer_id, request))
        return effects
