"""DHT broadcast with per-hop acknowledgements and rerouting. [FDP/1 R3–R10 R14]

Each target of a broadcast forwards it within a range of ids. A JOIN or LEAVE is retained until its
target acknowledges it. After a broken connection, NOT_ME or `sends_max` unanswered sends, the
target is suspected and the next member takes over its range. A target that acknowledges and then
crashes is not noticed here; anti-entropy repairs that loss.
"""

import msgspec

from orderwire.base import NS_PER_S, Instant, probe
from orderwire.base.caches import remember
from orderwire.messaging.discovery.core.effects import Address, DiscoveryEffects, Post
from orderwire.messaging.discovery.core.messages import (
    HOPS_MAX,
    Broadcast,
    Contact,
    Heartbeat,
    Join,
    Leave,
    Row,
    Update,
    aged,
    fitting,
    nominal_bytes,
)
from orderwire.messaging.discovery.core.ring import (
    UP,
    Hop,
    between,
    distance,
    nearest,
    own_targets,
    targets,
    within,
)
from orderwire.messaging.discovery.core.roster import Roster
from orderwire.messaging.discovery.core.settings import (
    DUPLICATES_MAX,
    PATIENCE_NS_MAX,
    PENDING_MAX,
    RANGE_BYTES_MAX,
    RECENT_MAX,
    DiscoverySettings,
)
from orderwire.messaging.discovery.core.timers import Timers

RATE_SAMPLE_NS = 50_000_000
"""Faster acknowledgements measure latency rather than bandwidth, and are not sampled."""

Key = tuple[int, int, int, int, int]
"""Identifies one hop: (originator's id, its incarnation, sequence number, direction, target)."""


class _Pending(msgspec.Struct):
    """A JOIN or LEAVE that one target has yet to acknowledge."""

    message: Join | Leave
    sends: int
    sent_ns: int
    cost_bytes: int
    """Estimated bytes in flight for the message and its response."""
    held_bytes: int
    """Charge against `pending_bytes_max`; 0 for our own broadcasts, which are always retained."""
    awaited: bool
    """Whether it counts in `own_joins`."""


class Broadcasts:
    """One participant's state for originating and forwarding broadcasts."""

    def __init__(self, settings: DiscoverySettings, roster: Roster, timers: Timers) -> None:
        self._settings = settings
        self._mechanisms = settings.mechanisms
        self._roster = roster
        self._timers = timers
        self._seen: dict[tuple[int, int, int, int], int] = {}
        """The widest range forwarded for each broadcast, as a ring distance; oldest first."""
        self.pending: dict[Key, _Pending] = {}
        """The hops of JOINs and LEAVEs that wait for an acknowledgement."""
        self.own_joins = 0
        """Unacknowledged first hops of our JOIN that have not yet timed out. [FDP/1 R9]

        Retries after a timeout do not count, or a series of dead targets would delay repair.
        """
        self._outstanding_bytes = 0
        """Sum of `cost_bytes` over `pending`; likewise `_held_bytes`."""
        self._held_bytes = 0
        self._rate = settings.rate_bytes_per_s
        """Moving average of the bandwidth in bytes per second; at least 1."""
        self._recent: dict[Key, tuple[int, Update]] = {}
        """Sent UPDATEs and their send times, oldest first. UPDATEs are not acknowledged."""
        self._recent_bytes = 0
        self.unkept = 0
        """Forwarded messages that were not retained for retransmission, because of a limit."""
        self.forgotten = 0
        """UPDATEs evicted from `_recent` by a limit while they could still have been rerouted."""
        self.muted = False
        """Fault injection for simulations: forward nothing."""

    def originate(self, message: Broadcast, now: Instant) -> DiscoveryEffects:
        """Originate a broadcast, filling in the routing fields for each first-hop target."""
        roster = self._roster
        assert roster.me is not None, "a participant without an id sends no broadcast"
        limit = self._settings.both_ways_bytes_max
        both_ways = limit < 0 or nominal_bytes(message) <= limit
        hops = own_targets(
            roster.ring,
            roster.me,
            roster.id_space,
            both_ways=both_ways,
            policy=self._settings.policy,
            linked=roster.linked,
        )
        return self._fan_out(message, hops, 1, now)

    def relay(self, message: Broadcast, now: Instant) -> DiscoveryEffects:
        """Forward a broadcast, unless an earlier duplicate covered its range. [FDP/1 R10]"""
        roster = self._roster
        assert roster.me is not None
        if self.muted or message.hop >= HOPS_MAX:
            return []
        row, direction = message.row, message.direction
        key = (row.id, row.inc, message.seq, direction)
        reach = distance(roster.me, message.hi, roster.id_space, direction)
        if self._seen.get(key, -1) >= reach:
            probe("fdp: duplicate")
            return []
        remember(self._seen, key, reach, DUPLICATES_MAX)
        hops = targets(
            roster.ring,
            roster.me,
            message.hi,
            roster.id_space,
            direction,
            self._settings.policy,
            roster.linked,
        )
        hops = [hop for hop in hops if hop.to != row.id]
        return self._fan_out(message, hops, message.hop + 1, now)

    def _fan_out(
        self, message: Broadcast, hops: list[Hop], depth: int, now: Instant
    ) -> DiscoveryEffects:
        effects: DiscoveryEffects = []
        me = self._roster.me
        assert me is not None
        first: dict[int, int] = {hop.direction: hop.to for hop in hops} if depth == 1 else {}
        for to, hi, direction in hops:
            copy: Broadcast
            if isinstance(message, Join):
                copy = Join(
                    to,
                    me,
                    message.row,
                    message.seq,
                    depth,
                    hi,
                    direction,
                    self._mechanisms.members and first.get(direction) == to,
                    message.map,
                    message.have,
                    self._members(to, hi, direction),
                )
            else:
                copy = msgspec.structs.replace(
                    message, to=to, frm=me, hop=depth, hi=hi, direction=direction
                )
            effects += self._send(copy, now)
        return effects

    def _members(self, to: int, hi: int, direction: int) -> tuple[Contact, ...]:
        """Return the known members of a target's range, which it may not know yet. [FDP/1 R6]"""
        if not self._mechanisms.members or to == hi:
            return ()
        roster = self._roster
        contacts, entries = roster.contacts, roster.entries
        found = []
        for each in between(roster.ring, to, hi, roster.id_space, direction):
            contact = contacts.get(each)
            if contact is None:
                entry = entries[each]
                contact = Contact(each, entry.addr, entry.inc)
            found.append(contact)
        return fitting(found, RANGE_BYTES_MAX)

    def _send(
        self, copy: Broadcast, now: Instant, sends: int = 1, *, late: bool = False
    ) -> DiscoveryEffects:
        addr = self._roster.address_of(copy.to)
        assert addr is not None, f"target {copy.to} has no address"
        self._roster.link(copy.to, addr)
        row = copy.row
        key = (row.id, row.inc, copy.seq, copy.direction, copy.to)
        if isinstance(copy, (Join, Leave)):
            self._retain_until_acked(key, copy, now, sends, late=late)
        elif isinstance(copy, Update) and self._mechanisms.reroute:
            self._retain_update(key, copy, now)
        return [Post(addr, copy)]

    def _retain_until_acked(
        self, key: Key, copy: Join | Leave, now: Instant, sends: int, *, late: bool
    ) -> None:
        """Retain a message until acknowledged, if it fits. The timeout grows with the backlog."""
        if key in self.pending:
            self._pop_pending(key)
        size = nominal_bytes(copy)
        held = 0 if copy.row.id == self._roster.me else size
        limit = self._settings.pending_bytes_max
        if held and (self._held_bytes + held > limit or len(self.pending) >= PENDING_MAX):
            probe("fdp: copy not kept")
            self.unkept += 1
            return
        cost, own_join = size, False
        if isinstance(copy, Join) and copy.hop == 1:  # Expect a MAP of similar size per member.
            own_join = True
            cost += copy.map.size_bytes * (1 + len(copy.members))
        self._outstanding_bytes += cost
        self._held_bytes += held
        awaited = not late and own_join
        self.own_joins += awaited
        self.pending[key] = _Pending(copy, sends, now, cost, held, awaited)
        if self._mechanisms.arq or self._mechanisms.reroute:
            transfer_ns = 2 * self._outstanding_bytes * NS_PER_S // self._rate
            due = now + self._settings.ack_ns + min(transfer_ns, PATIENCE_NS_MAX)
            self._timers.set(key, Instant(due))

    def _retain_update(self, key: Key, update: Update, now: Instant) -> None:
        """Retain an UPDATE for `ack_ns`, to reroute it if its target fails in that time."""
        self._pop_recent(key)
        self._recent[key] = (now, update)
        self._recent_bytes += nominal_bytes(update)
        cutoff = now - self._settings.ack_ns
        while self._recent:
            oldest = next(iter(self._recent))
            reroutable = self._recent[oldest][0] >= cutoff
            fits = self._recent_bytes <= self._settings.recent_bytes_max
            if reroutable and fits and len(self._recent) <= RECENT_MAX:
                break
            self.forgotten += reroutable
            self._pop_recent(oldest)

    def _pop_recent(self, key: Key) -> tuple[int, Update] | None:
        kept = self._recent.pop(key, None)
        if kept is not None:
            self._recent_bytes -= nominal_bytes(kept[1])
        return kept

    def acknowledged(self, key: Key, ack_bytes: int, now: Instant) -> None:
        """Complete one hop, and update the bandwidth estimate."""
        pending = self.pending.get(key)
        if pending is None:
            return
        took_ns = now - pending.sent_ns
        if took_ns >= RATE_SAMPLE_NS:
            measured = (nominal_bytes(pending.message) + ack_bytes) * NS_PER_S // took_ns
            self._rate = max(1, (3 * self._rate + measured) // 4)
        self._pop_pending(key)

    def _pop_pending(self, key: Key) -> _Pending:
        pending = self.pending.pop(key)
        self._outstanding_bytes -= pending.cost_bytes
        self._held_bytes -= pending.held_bytes
        self.own_joins -= pending.awaited
        self._timers.cancel(key)
        return pending

    def overdue(self, key: Key, now: Instant) -> DiscoveryEffects:
        """Handle an acknowledgement timeout: retransmit, or suspect and reroute. [FDP/1 R14]"""
        timeout_ns = self._settings.ack_ns + self._timers.lateness.patience_ns
        if now < (due := self.pending[key].sent_ns + timeout_ns):
            self._timers.set(key, Instant(due))
            return []
        pending = self._pop_pending(key)
        copy = aged(pending.message, now - pending.sent_ns)
        roster, to = self._roster, key[4]
        routable = roster.address_of(to) is not None and not roster.suspected(to)
        if routable and self._mechanisms.arq and pending.sends < self._settings.sends_max:
            probe("fdp: sent again")
            return self._send(copy, now, pending.sends + 1, late=True)
        return self.fail(to, now) + self._reroute(copy, now, late=True)

    def targets_at(self, address: Address) -> set[int]:
        """Return the ids at this address that owe an acknowledgement."""
        targets = {key[4] for key in self.pending}
        return {each for each in targets if self._roster.address_of(each) == address}

    def fail(self, identity: int, now: Instant) -> DiscoveryEffects:
        """Suspect an id and reroute the broadcasts that it may not have forwarded. [FDP/1 R14]"""
        self._roster.suspect(identity)
        effects: DiscoveryEffects = []
        for key in [each for each in self.pending if each[4] == identity]:
            pending = self._pop_pending(key)
            copy = aged(pending.message, now - pending.sent_ns)
            effects += self._reroute(copy, now, late=pending.sends > 1)
        since = now - self._settings.ack_ns
        for key in [each for each in self._recent if each[4] == identity]:
            kept = self._pop_recent(key)
            if kept is not None and kept[0] >= since:
                effects += self._reroute(aged(kept[1], now - kept[0]), now)
        return effects

    def _reroute(self, copy: Broadcast, now: Instant, *, late: bool = False) -> DiscoveryEffects:
        """Pass the rest of a failed target's range to the next known member in it."""
        roster = self._roster
        if not self._mechanisms.reroute or roster.me is None:
            return []
        to = nearest(roster.ring, copy.to, copy.hi, copy.direction)
        if to is None or not within(to, copy.to, copy.hi, roster.id_space, copy.direction):
            return []
        probe("fdp: rerouted")
        rest = msgspec.structs.replace(copy, to=to, frm=roster.me)
        return self._send(rest, now, late=late)

    def drop_all(self) -> None:
        """Discard all retained messages, because they carry an id that was lost."""
        for key in list(self.pending):
            self._pop_pending(key)
        self._recent.clear()
        self._recent_bytes = 0


def heartbeat(row: Row, seq: int) -> Heartbeat:
    """Return a heartbeat with placeholder routing fields, for `Broadcasts.originate`."""
    return Heartbeat(0, 0, row, seq, 1, 0, UP)
