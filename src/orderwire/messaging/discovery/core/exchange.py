"""MAP replication: merges headers, stores MAPs, and sends and serves pulls. [FDP/1 R9 R11 R12]"""

from heapq import heappop, heappush

import msgspec

from orderwire.base import Indicate, Instant, probe
from orderwire.base.caches import trim
from orderwire.messaging.discovery.core.commands import Learnt
from orderwire.messaging.discovery.core.effects import Address, DiscoveryEffects, Post
from orderwire.messaging.discovery.core.messages import (
    Carried,
    DeltaChain,
    Have,
    MapRecord,
    Maps,
    Pull,
    Row,
    listed_bytes,
)
from orderwire.messaging.discovery.core.own import Own
from orderwire.messaging.discovery.core.roster import Roster, RosterMerge
from orderwire.messaging.discovery.core.settings import (
    CARRIED_BYTES_MAX,
    DEFERRED_MAX,
    DiscoverySettings,
)
from orderwire.messaging.discovery.core.timers import Timers

FETCH = "fetch"
"""Name of the pull timer."""
ASKS_MAX = 5
"""Pulls of a newer MAP version before it is left to anti-entropy.

A peer's first MAP is pulled for as long as the peer is a member. [FDP/1 R9]
"""


class _PendingPull(msgspec.Struct):
    """A scheduled pull of one peer's MAP."""

    via: Address
    """The target of the first pull, usually the header's sender. Retries go to the MAP's owner."""
    due_ns: int
    attempts: int = 0
    completed: int = -1
    """`MapExchange._completed` at the last attempt."""


class MapExchange:
    """Keeps the roster's MAPs up to date with its headers."""

    def __init__(
        self, settings: DiscoverySettings, roster: Roster, own: Own, timers: Timers
    ) -> None:
        self._settings = settings
        self._mechanisms = settings.mechanisms
        self._roster = roster
        self._own = own
        self._timers = timers
        self._pulls: dict[int, _PendingPull] = {}
        self._deadlines: list[tuple[int, int]] = []
        """Heap of (deadline, id). It covers all of `_pulls`, and stale items are removed lazily."""
        self._completed = 0
        """Counts the MAPs that arrived while a pull of them was scheduled."""
        self._deferred: dict[int, dict[int, Have]] = {}
        """The pulls that wait for a MAP that we lack too: by its owner, then by the requester."""
        self._servable: dict[int, list[Have]] = {}
        """By requester, the deferred pulls whose MAPs arrived with the current input."""
        self.joining = False
        """Our JOIN awaits acknowledgements. They carry MAPs, so pulls are deferred. [FDP/1 R15]"""
        self.news = False
        """Membership or a MAP changed since the last anti-entropy round."""
        self.busy = False
        """A broadcast delivered a MAP since the anti-entropy timer last fired."""

    def merge(self, row: Row, via: Address, now: Instant, wait_ns: int = 0) -> None:
        """Merge a header, and schedule a pull if it shows a newer MAP than the stored one."""
        roster = self._roster
        if roster.merge(row, now) is RosterMerge.NEWS:
            self.news = True
        if not self._mechanisms.pull or row.id in self._pulls:
            return
        entry = roster.entries.get(row.id)
        if entry is not None and entry.inc == row.inc and entry.lacks_map and entry.is_live:
            self._schedule_pull(row.id, _PendingPull(via, now + wait_ns))

    def merge_all(self, rows: tuple[Row, ...], via: Address, now: Instant) -> None:
        """Merge the headers of an anti-entropy message."""
        for row in self._roster.merge_heartbeats(rows, now):
            if row.has_map:
                self.merge(row, via, now)
            else:  # The sender lacks the MAP too, so it may be in flight: wait, then try its owner.
                self.merge(row, row.addr, now, self._settings.pull_ns)

    def store(self, row: Row, record: MapRecord, hop: int) -> DiscoveryEffects:
        """Store a MAP if it is newer, and indicate `Learnt`. Merge its header first."""
        record = self._own.folded(record)
        if not self._roster.put_map(row, record):
            return []
        self.news = True
        self.busy |= hop > 0
        entry = self._roster.entries[row.id]
        self._completed += row.id in self._pulls
        if not entry.lacks_map:
            self._pulls.pop(row.id, None)
        elif self._settings.reuse_connections and (pull := self._pulls.get(row.id)):
            pull.due_ns = 0  # A neighbour's copy can be outdated: request the rest at once.
            self._schedule_pull(row.id, pull)
        for requester, have in self._deferred.pop(row.id, {}).items():
            self._servable.setdefault(requester, []).append(have)
        return [Indicate(Learnt(row.id, entry.inc, record.ver, entry.addr, record, hop))]

    def carried(self, maps: tuple[Carried, ...], source: Address, now: Instant) -> DiscoveryEffects:
        """Merge headers and store their MAPs."""
        effects: DiscoveryEffects = []
        for each in maps:
            self.merge(each.row, source, now)
            effects += self.store(each.row, each.map, 0)
        return effects

    def apply_delta(
        self, row: Row, base: int, delta: bytes, hop: int, source: Address, now: Instant
    ) -> DiscoveryEffects:
        """Apply a delta. If its base is not the stored version, pull instead. [FDP/1 R12]"""
        entry = self._roster.entries.get(row.id)
        held = None if entry is None else entry.map
        fits = held is not None and (
            not self._mechanisms.versions
            or (entry is not None and entry.inc == row.inc and held.ver == base < row.ver)
        )
        self.merge(row, source, now)
        if not fits or held is None:
            return []
        return self.store(row, held.with_delta(row.ver, delta), hop)

    def on_pull(
        self, source: Address, to: int, wanted: tuple[Have, ...], now: Instant
    ) -> DiscoveryEffects:
        """Serve a pull, with deltas where they are smaller than the full MAP."""
        maps: list[Carried] = []
        chains: list[DeltaChain] = []
        roster, own = self._roster, self._own
        room = CARRIED_BYTES_MAX
        for have in wanted:
            if have.id == roster.me:
                row, record, deltas = own.row(), own.told, tuple(own.history)
                if own.left:
                    maps.append(own.carried())
                    continue
            else:
                entry = roster.entries.get(have.id)
                if entry is None or entry.map is None or entry.inc < have.inc:
                    self._defer(to, have)
                    continue
                row, record = roster.row_of(entry, now), entry.map
                deltas = record.deltas
            held = have.ver if have.inc == row.inc else 0
            missing = record.ver - held
            if missing <= 0:
                self._defer(to, have)
                continue
            chain = deltas[-missing:] if held and missing <= len(deltas) else ()
            shorter = bool(chain) and sum(map(len, chain)) < record.size_bytes
            room -= listed_bytes(row) + (sum(map(len, chain)) if shorter else record.size_bytes)
            if room < 0 and (maps or chains):
                break
            if shorter:
                probe("fdp: changes pulled")
                chains.append(DeltaChain(row, held, chain))
            else:
                maps.append(Carried(row, record))
        if not maps and not chains:
            return []
        assert roster.me is not None
        return [Post(source, Maps(to, roster.me, tuple(maps), tuple(chains)))]

    def _defer(self, requester: int, have: Have) -> None:
        """Keep a neighbour's pull until we can serve it. [FDP/1 R19]"""
        if requester in self._roster.linked:
            self._deferred.setdefault(have.id, {})[requester] = have
            trim(self._deferred, DEFERRED_MAX)

    def serve_deferred(self, now: Instant) -> DiscoveryEffects:
        """Serve the deferred pulls whose MAPs have arrived."""
        effects: DiscoveryEffects = []
        while self._servable:
            to, wanted = self._servable.popitem()
            roster = self._roster
            if roster.me is not None and to in roster.linked and (addr := roster.address_of(to)):
                probe("fdp: deferred pull served")
                effects += self.on_pull(addr, to, tuple(wanted), now)
        return effects

    def on_maps(self, source: Address, message: Maps, now: Instant) -> DiscoveryEffects:
        """Apply the response to a pull."""
        effects = self.carried(message.maps, source, now)
        for chain in message.chains:
            for ver, delta in enumerate(chain.deltas, chain.base + 1):
                row = msgspec.structs.replace(chain.row, ver=ver)
                effects += self.apply_delta(row, ver - 1, delta, 0, source, now)
            self.merge(chain.row, source, now)
        return effects

    def want_contacts(self, due: Instant) -> None:
        """Schedule a pull from each contact; it is dropped if the MAP arrives first. [FDP/1 R9]"""
        for contact in self._roster.contacts.values():
            if contact.id not in self._pulls:
                self._schedule_pull(contact.id, _PendingPull(contact.addr, due))

    def claim(self, source: Address, rows: tuple[Row, ...], now: Instant) -> tuple[Have, ...]:
        """Return the missing MAPs that the headers' sender holds, for the caller to request.

        They are recorded as in flight, so that other rounds do not request them again.
        """
        if self.joining:
            return ()
        wanted = []
        entries = self._roster.entries
        for row in rows:
            if not row.has_map:
                continue
            entry = entries.get(row.id)
            if entry is None or (entry.map is not None and entry.map.ver >= row.ver):
                continue
            if (
                entry.inc != row.inc
                or not entry.is_live
                or (entry.turned_away and entry.turned_away >= row.ver)
            ):
                continue
            waiting = self._pulls.get(row.id)
            if waiting is not None and waiting.attempts and waiting.due_ns > now:
                continue
            self._schedule_pull(row.id, _PendingPull(source, self._retry_at(now), 1))
            wanted.append(entry.held())
        return tuple(wanted)

    def _retry_at(self, now: Instant) -> int:
        return now + self._settings.ask_ns + self._timers.lateness.patience_ns

    def _schedule_pull(self, identity: int, pull: _PendingPull) -> None:
        self._pulls[identity] = pull
        heappush(self._deadlines, (pull.due_ns, identity))

    def _first_due(self) -> Instant:
        """Return the earliest pull deadline. `_pulls` must not be empty."""
        deadlines, pulls = self._deadlines, self._pulls
        while (pull := pulls.get(deadlines[0][1])) is None or pull.due_ns != deadlines[0][0]:
            heappop(deadlines)
        return Instant(deadlines[0][0])

    def arm(self, now: int = 0) -> None:
        """Set the timer to the next pull, or cancel it if there is none or pulls are deferred.

        It is never set before `now`, because that would count as a late timer.
        """
        if not self._pulls:
            self._deadlines.clear()  # a pull that ends at once never reaches `_first_due`
        if self._pulls and not self.joining and self._roster.me is not None:
            self._timers.set(FETCH, Instant(max(now, self._first_due())))
        else:
            self._timers.cancel(FETCH)

    def fetch(self, now: Instant) -> DiscoveryEffects:
        """Send the pulls that are due, in one message per target. [FDP/1 R9 R12]"""
        roster = self._roster
        by_target: dict[Address, tuple[int, list[Have]]] = {}
        for identity, pull in list(self._pulls.items()):
            entry = roster.entries.get(identity)
            contact = roster.contacts.get(identity)
            lacks = entry is not None and entry.is_live and entry.lacks_map
            changed = contact is None and entry is not None and entry.map is not None
            if (not lacks and contact is None) or (changed and pull.attempts >= ASKS_MAX):
                del self._pulls[identity]
                continue
            if pull.due_ns > now:
                continue
            addr = pull.via if not pull.attempts else roster.address_of(identity)
            holder = None if addr is None else roster.holder(addr)
            if holder is None or addr is None or roster.suspected(holder):
                holder, addr = identity, roster.address_of(identity)
            if self._settings.reuse_connections and holder not in roster.linked:
                # The owner is the last resort, for when no MAP has arrived since the last attempt.
                nearer = roster.fingers(identity) if pull.completed != self._completed else ()
                if nearer:
                    holder, addr = nearer[-1], roster.address_of(nearer[-1])
            pull.completed = self._completed
            assert addr is not None
            if contact is not None:
                have = Have(identity, contact.inc, 0)
            else:
                assert entry is not None
                have = entry.held()
            pull.attempts += 1
            pull.due_ns = self._retry_at(now)
            self._schedule_pull(identity, pull)
            by_target.setdefault(addr, (holder, []))[1].append(have)
        assert roster.me is not None
        return [
            Post(addr, Pull(holder, roster.me, tuple(have)))
            for addr, (holder, have) in by_target.items()
        ]
