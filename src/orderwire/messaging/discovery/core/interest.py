"""Interest-only delivery: FDP broadcasts summaries, and peers request the endpoints that match.

It pays off only in very large domains; in smaller ones complete MAPs cost less [FDP/1 5].
`InterestNode` takes the same commands as `FdpNode`, but its `Learnt` indications contain only the
remote endpoints that match local ones.
"""

from collections.abc import Callable
from random import Random

import msgspec

from orderwire.base import Indicate, Instant, RemoteProtocolError
from orderwire.base.time import earliest
from orderwire.messaging.discovery.core.asking import Asking, SummarySource
from orderwire.messaging.discovery.core.commands import (
    Change,
    Command,
    Ended,
    Joined,
    Learnt,
    MapForm,
    Start,
)
from orderwire.messaging.discovery.core.effects import Address, DiscoveryEffects, Post
from orderwire.messaging.discovery.core.entrance import IdSource
from orderwire.messaging.discovery.core.fdp import FdpNode
from orderwire.messaging.discovery.core.map_codec import decode_map, encode_map
from orderwire.messaging.discovery.core.maps import Map, ParticipantData
from orderwire.messaging.discovery.core.messages import Ask, Detail, Details, MapRecord, Message
from orderwire.messaging.discovery.core.settings import DiscoverySettings
from orderwire.messaging.discovery.core.summaries import (
    CompactSummaries,
    EndpointIndex,
    Interests,
    Matches,
    Summary,
    Wanted,
    encode_summary,
    same_topic,
    summary_of,
    unpack_hashes,
)


class Listed(msgspec.Struct, frozen=True):
    """A peer's summary was received. Its matching endpoints follow as `Learnt`."""

    id: int
    inc: int
    ver: int
    """Version of the record that carried the summary."""
    addr: Address
    summary: Summary


class Unreadable(msgspec.Struct, frozen=True):
    """A peer's MAP is not a valid summary. The peer may be configured for complete MAPs."""

    id: int
    inc: int
    map: MapRecord


class InterestNode:
    """A participant that broadcasts its summary and serves its endpoints on request."""

    def __init__(
        self,
        address: Address,
        entrance: IdSource,
        settings: DiscoverySettings,
        chance: Random,
        *,
        matches: Matches = same_topic,
        node: Callable[[Address, IdSource, DiscoverySettings, Random, MapForm], FdpNode] = FdpNode,
    ) -> None:
        self.fdp = node(address, entrance, settings, chance, CompactSummaries())
        self._matches = matches
        self._requests = Asking(settings.ask_ns)
        self._summary = Summary(0, 0, b"")
        self._participant = ParticipantData("")
        self._inc = 0
        self._interests = Interests(())
        self._offer = EndpointIndex(())
        self.malformed = 0
        """Count of invalid summaries and details received."""

    def submit(self, command: Command, now: Instant) -> DiscoveryEffects:
        """Execute a command as `FdpNode` does. Raises LocalProtocolError."""
        if not isinstance(command, Start | Change):
            return self._translate(self.fdp.submit(command, now), now)
        self._set_local_map(decode_map(command.map))
        data = encode_summary(self._summary)
        effects = self.fdp.submit(msgspec.structs.replace(command, map=data), now)
        effects = self._translate(effects, now)
        return effects + self._refresh_all(now)

    def receive(self, source: Address, message: Message, now: Instant) -> DiscoveryEffects:
        """Handle a peer's message. Raises RemoteProtocolError if it violates the protocol."""
        if isinstance(message, Ask):
            return self._on_ask(source, message)
        if isinstance(message, Details):
            return self._on_details(source, message, now)
        return self._translate(self.fdp.receive(source, message, now), now)

    def wake(self, now: Instant) -> DiscoveryEffects:
        """Run the timers that are due at `now`."""
        effects = self._translate(self.fdp.wake(now), now)
        if self.fdp.id is not None:
            effects += self._requests.wake(self.fdp.id, now)
        return effects

    def next_deadline(self) -> Instant | None:
        """Return when `wake` must next be called."""
        asking = None if self.fdp.id is None else self._requests.next_deadline()
        return earliest(self.fdp.next_deadline(), asking)

    def details(self) -> dict[int, Map]:
        """Return the peers that have matching endpoints, with those endpoints, by id."""
        return {
            each.id: decode_map(each.told)
            for each in self._requests.sources.values()
            if each.told is not None
        }

    def _set_local_map(self, decoded: Map) -> None:
        self._participant = decoded.participant
        self._summary = summary_of(
            self._summary.ver + 1, decoded.endpoints, participant=decoded.participant
        )
        self._interests = Interests(decoded.endpoints, self._matches)
        self._offer = EndpointIndex(decoded.endpoints, self._matches)

    def _on_ask(self, source: Address, message: Ask) -> DiscoveryEffects:
        me = self.fdp.id
        if me is None or (message.to, message.inc) != (me, self._inc):
            return []  # Addressed to another incarnation; the requester will learn of this one.
        wanted = Wanted(frozenset(unpack_hashes(message.hashes)), message.patterns)
        data = encode_map(Map(self._participant, tuple(self._offer.matching(wanted))))
        ver = self._summary.ver
        detail = Detail(me, self._inc, ver, 0, data)
        return [Post(source, Details(message.frm, me, self._inc, message.number, ver, (detail,)))]

    def _translate(self, effects: DiscoveryEffects, now: Instant) -> DiscoveryEffects:
        """Pass on the inner node's effects, replacing each `Learnt` summary with its details."""
        passed: DiscoveryEffects = []
        for effect in effects:
            indication = effect.indication if isinstance(effect, Indicate) else None
            if isinstance(indication, Learnt):
                passed += self._on_learnt(indication, now)
                continue
            passed.append(effect)
            if isinstance(indication, Ended):
                self._requests.forget(indication)
            elif isinstance(indication, Joined):
                self._inc = indication.inc
                passed += self._refresh_all(now)
        return passed

    def _on_learnt(self, learnt: Learnt, now: Instant) -> DiscoveryEffects:
        try:
            source = self._requests.learn(learnt)
        except RemoteProtocolError:
            self.malformed += 1
            return [Indicate(Unreadable(learnt.id, learnt.inc, learnt.map))]
        listed = Listed(source.id, source.inc, learnt.ver, source.addr, source.summary)
        return [Indicate(listed), *self._refresh(source, now)]

    def _refresh_all(self, now: Instant) -> DiscoveryEffects:
        sources = self._requests.sources.values()
        return [effect for source in sources for effect in self._refresh(source, now)]

    def _refresh(self, source: SummarySource, now: Instant) -> DiscoveryEffects:
        """Request a peer's missing details, and indicate those already received."""
        me = self.fdp.id
        if me is None:
            return []
        wanted = self._interests.wanted(source.summary)
        posts = self._requests.want(source, me, wanted, now)
        return [*posts, *self._indicate_matches(source, wanted)]

    def _on_details(self, addr: Address, message: Details, now: Instant) -> DiscoveryEffects:
        if message.frm not in self._requests.sources or self.fdp.id is None:
            return []
        if [entry.id for entry in message.entries] != [message.frm]:
            raise RemoteProtocolError(f"{message.frm} responded with details of other participants")
        source = self._requests.answered(addr, message, now)
        return [] if source is None else self._refresh(source, now)

    def _indicate_matches(self, source: SummarySource, wanted: Wanted) -> DiscoveryEffects:
        """Indicate a peer's matching endpoints if they changed, also when none is left."""
        held = source.held
        data = self._matching(source) if held is not None and wanted else None
        if data == source.told:
            return []
        source.told = data
        if data is None:
            data = encode_map(Map(source.summary.participant or ParticipantData("")))
        source.told_ver = max(source.told_ver, source.summary.ver if held is None else held.ver)
        record = MapRecord(source.told_ver, data)
        return [Indicate(Learnt(source.id, source.inc, source.told_ver, source.addr, record, 0))]

    def _matching(self, source: SummarySource) -> bytes | None:
        """Return a MAP of only the matching endpoints, or None if there are none.

        The participant data comes from the summary, which may be newer than the details.
        """
        assert source.held is not None
        data = source.held.entries[0].map
        try:
            decoded = decode_map(data)
        except RemoteProtocolError:
            self.malformed += 1
            return None
        participant = source.summary.participant or decoded.participant
        matching = tuple(
            each for each in decoded.endpoints if self._interests.is_match(each.kind, each.topic)
        )
        if not matching:
            return None
        if len(matching) == len(decoded.endpoints) and participant == decoded.participant:
            return data
        return encode_map(Map(participant, matching))
