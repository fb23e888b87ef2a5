"""The membership table: peers' entries, contacts and suspicions, and the rules for merging them.

Entries form a join-semilattice ordered by (incarnation, LEFT, heartbeat and version). Merging is
therefore commutative, associative and idempotent, and every replica of an entry converges to its
owner's last value. [FDP/1 R11, P2]
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from enum import Enum

from orderwire.base import NS_PER_MS, Instant, probe
from orderwire.messaging.discovery.core.effects import Address
from orderwire.messaging.discovery.core.messages import Contact, Have, MapRecord, Row, Status
from orderwire.messaging.discovery.core.ring import UP, fingers
from orderwire.messaging.discovery.core.settings import (
    MEMBERS_MAX,
    SMALL_ID_SPACE,
    DiscoverySettings,
)

RECORD_LIFE_FAILS = 4
"""In a large id space, a tombstone is deleted when its evidence is this many `fail_ns` old."""
AGE_MS_MAX = 1 << 40
"""Cap on reported ages (34 years), so that adding to a peer's value cannot overflow the field."""


class RosterMerge(Enum):
    """The effect of merging a header or contact."""

    NOTHING = "nothing"
    EVIDENCE = "evidence"
    """Only the heartbeat counter advanced."""
    NEWS = "news"
    """The membership or a MAP version changed."""


class RosterEntry:
    """A peer's latest known incarnation. Unless LIVE, it is a tombstone that rejects old gossip."""

    __slots__ = ("addr", "fresh", "hb", "id", "inc", "map", "status", "turned_away", "ver")

    def __init__(self, row: Row, fresh: int, status: Status) -> None:
        self.id = row.id
        self.inc = row.inc
        self.ver = row.ver
        """Latest version known to exist. It never decreases, and `map` may lag behind it."""
        self.hb = row.hb
        self.addr = row.addr
        self.map: MapRecord | None = None
        """None until received, and whenever the entry is not LIVE."""
        self.turned_away = 0
        """Version rejected for lack of space, or 0. It is not pulled until space is freed."""
        self.fresh = fresh
        """Local time of the latest evidence: its arrival time minus its age."""
        self.status = status

    @property
    def is_live(self) -> bool:
        """Whether the peer has neither left nor expired. It may be suspected."""
        return self.status is Status.LIVE

    def held(self) -> Have:
        """Return the stored MAP version; 0 for none."""
        return Have(self.id, self.inc, 0 if self.map is None else self.map.ver)

    @property
    def lacks_map(self) -> bool:
        """Whether to pull: the latest version is neither stored nor rejected for space."""
        if self.map is not None and self.map.ver >= self.ver:
            return False
        newest = self.turned_away if self.map is None else max(self.map.ver, self.turned_away)
        return newest < self.ver or (self.map is None and not newest)


class Roster:
    """One participant's membership view. It has no entry or contact for its own id."""

    def __init__(self, settings: DiscoverySettings, address: Address) -> None:
        self._settings = settings
        self._mechanisms = settings.mechanisms
        self._address = address
        self.me: int | None = None
        self.inc = 0
        self.id_space = 1
        self.lost = False
        """The local id has been lost; the node must request another. [FDP/1 R11.1]"""
        self.entries: dict[int, RosterEntry] = {}
        self.contacts: dict[int, Contact] = {}
        """Members with no header yet. Each is newer than any entry with the same id."""
        self._contact_since: dict[int, int] = {}
        self._suspects: dict[int, int] = {}
        """Suspected ids, with their heartbeat counters at the time of suspicion."""
        self._by_addr: dict[Address, int] = {}
        """The id of the LIVE entry or contact at each address; the newest incarnation wins."""
        self.ring: list[int] = []
        """Routable ids, ascending: LIVE entries and contacts that are not suspected."""
        self.linked: set[int] = set()
        """With `reuse_connections`, the ids on the ring that share a connection with us."""
        self.ended: list[tuple[int, int, Status]] = []
        """(id, incarnation, new status) of entries that stopped being LIVE; the node drains it."""
        self.refused = 0
        """Headers and contacts dropped at `MEMBERS_MAX`."""
        self.maps_bytes = 0
        """Total size of the entries' MAPs; at most `maps_bytes_max`."""
        self.maps_refused = 0
        """MAPs dropped at that limit."""
        self._rejected: set[int] = set()
        """The ids whose entries may have `turned_away` set."""

    # -- local identity --------------------------------------------------------------------

    def adopt(self, identity: int, inc: int, id_space: int) -> None:
        """Set the local identity, and expire the previous holders of its id and address."""
        self.me, self.inc, self.id_space, self.lost = identity, inc, id_space, False
        self.drop_contact(identity)
        previous = self.entries.pop(identity, None)
        if previous is not None:
            self._end(previous, Status.EXPIRED)
        if self._mechanisms.versions:
            holder = self._by_addr.get(self._address)
            if holder is not None:
                self.drop_contact(holder)
                entry = self.entries.get(holder)
                if entry is not None and entry.status is Status.LIVE:
                    self._end(entry, Status.EXPIRED)

    def lose(self) -> None:
        """Clear the local id, keeping what is known about peers."""
        self.me = None
        self.lost = False

    # -- merging ---------------------------------------------------------------------------

    def merge(self, row: Row, now: Instant) -> RosterMerge:
        """Merge a header. Only a higher heartbeat counter refreshes a LIVE entry. [FDP/1 R11]"""
        if row.id == self.me:
            self.lost |= row.inc > self.inc and self._mechanisms.versions
            return RosterMerge.NOTHING
        age_ns = row.age_ms * NS_PER_MS if self._mechanisms.ages else 0
        entry = self.entries.get(row.id)
        if entry is None or row.inc > entry.inc or not self._mechanisms.versions:
            return self._replace(entry, row, now, age_ns)
        if row.inc < entry.inc or entry.status is Status.LEFT:
            return RosterMerge.NOTHING
        if row.status is Status.LEFT:
            entry.hb, entry.ver = max(entry.hb, row.hb), max(entry.ver, row.ver)
            entry.fresh = max(entry.fresh, now - age_ns)
            self._end(entry, Status.LEFT)
            return RosterMerge.NEWS
        change = RosterMerge.NOTHING
        if row.ver > entry.ver:
            entry.ver = row.ver
            change = RosterMerge.NEWS
        if row.hb > entry.hb:
            entry.hb = row.hb
            entry.fresh = now - age_ns
            if change is RosterMerge.NOTHING:
                change = RosterMerge.EVIDENCE
            revived = entry.status is Status.EXPIRED and not self._is_timed_out(age_ns)
            if revived and self._claim_address(entry.addr, entry.id, entry.inc):
                entry.status = Status.LIVE
                change = RosterMerge.NEWS
            elif entry.id not in self._suspects:
                return change
            self._suspects.pop(entry.id, None)
            self._update_ring(entry.id)
        return change

    def merge_heartbeats(self, rows: Iterable[Row], now: Instant) -> Iterator[Row]:
        """Merge stale and heartbeat-only headers, the common case; yield the rest for `merge`."""
        entries, suspects = self.entries, self._suspects
        versions, ages = self._mechanisms.versions, self._mechanisms.ages
        for row in rows:
            entry = entries.get(row.id)
            if entry is not None and versions and row.status is Status.LIVE:
                held, ver, hb = entry.map, entry.ver, row.hb
                if held is not None and held.ver >= ver >= row.ver:
                    if entry.inc >= row.inc and entry.hb >= hb:
                        continue
                    same = entry.inc == row.inc and entry.status is Status.LIVE
                    if same and row.id not in suspects:
                        entry.hb = hb
                        entry.fresh = now - row.age_ms * NS_PER_MS if ages else now
                        continue
            yield row

    def _replace(self, old: RosterEntry | None, row: Row, now: Instant, age_ns: int) -> RosterMerge:
        """Create the entry of a new incarnation. It starts as a tombstone if already dead."""
        contact = self.contacts.get(row.id)
        if contact is not None and contact.inc > row.inc and self._mechanisms.versions:
            return RosterMerge.NOTHING
        if old is None:
            if self._is_past_retention(age_ns):
                return RosterMerge.NOTHING
            if len(self.entries) >= MEMBERS_MAX:
                self.refused += 1
                return RosterMerge.NOTHING
        elif old.status is Status.LIVE and self._mechanisms.versions:
            self._end(old, Status.EXPIRED)
        held = None if old is None or self._mechanisms.versions else old.map
        if contact is not None:
            self._forget_contact(contact)
        suspected = self._suspects.pop(row.id, None)
        free = self._vacate_address(row.addr, row.id, row.inc)
        status = Status.LIVE
        if row.status is Status.LEFT:
            status = Status.LEFT
        elif self._is_timed_out(age_ns) or not free:
            status = Status.EXPIRED
        entry = RosterEntry(row, now - age_ns, status)
        self.entries[row.id] = entry
        if status is Status.LIVE:
            entry.map = held
            self._by_addr[row.addr] = row.id
        elif held is not None:
            self._release(held)
        if contact is None or suspected is not None or status is not Status.LIVE:
            self._update_ring(row.id)  # Otherwise the contact is already on the ring.
        return RosterMerge.NEWS

    def _claim_address(self, addr: Address, identity: int, inc: int) -> bool:
        """Assign an address to an incarnation, unless a newer one holds it. [FDP/1 R11.2]

        This prevents the revival of an expired entry whose address was reused. [decision 0024]
        """
        free = self._vacate_address(addr, identity, inc)
        if free:
            self._by_addr[addr] = identity
        return free

    def _vacate_address(self, addr: Address, identity: int, inc: int) -> bool:
        """Expire an older holder of the address; return False if it stays taken. [FDP/1 R11.2]"""
        if not self._mechanisms.versions:
            return True
        if addr == self._address:
            return False
        holder = self._by_addr.get(addr)
        if holder is not None and holder != identity:
            entry = self.entries.get(holder)
            if entry is not None and entry.status is Status.LIVE and entry.addr == addr:
                if entry.inc > inc:
                    return False
                self._end(entry, Status.EXPIRED)
            contact = self.contacts.get(holder)
            if contact is not None and contact.addr == addr:
                if contact.inc > inc:
                    return False
                self.drop_contact(holder)
        return True

    def learn_contact(self, contact: Contact, now: Instant) -> RosterMerge:
        """Add a contact, unless this incarnation or a newer one is already known."""
        if contact.id == self.me:
            self.lost |= contact.inc > self.inc and self._mechanisms.versions
            return RosterMerge.NOTHING
        if contact.id >= self.id_space:
            return RosterMerge.NOTHING
        entry = self.entries.get(contact.id)
        if entry is not None and (entry.inc >= contact.inc or not self._mechanisms.versions):
            return RosterMerge.NOTHING
        known = self.contacts.get(contact.id)
        if known is not None and known.inc >= contact.inc:
            return RosterMerge.NOTHING
        if len(self.contacts) >= MEMBERS_MAX:
            self.refused += 1
            return RosterMerge.NOTHING
        if not self._claim_address(contact.addr, contact.id, contact.inc):
            return RosterMerge.NOTHING
        if entry is not None and entry.status is Status.LIVE:
            self._end(entry, Status.EXPIRED)
        self.contacts[contact.id] = contact
        self._contact_since[contact.id] = now
        self._suspects.pop(contact.id, None)
        self._by_addr[contact.addr] = contact.id
        self._update_ring(contact.id)
        return RosterMerge.NEWS

    def put_map(self, row: Row, record: MapRecord) -> bool:
        """Store a MAP if it is newer and fits. Merge its header first. [FDP/1 R11.5]"""
        entry = self.entries.get(row.id)
        if entry is None or entry.status is not Status.LIVE:
            return False
        if self._mechanisms.versions:
            if entry.inc != row.inc or (entry.map is not None and entry.map.ver >= record.ver):
                return False
            entry.ver = max(entry.ver, record.ver)
        previous = 0 if entry.map is None else entry.map.size_bytes
        grown = record.size_bytes - previous
        if grown > 0 and self.maps_bytes + grown > self._settings.maps_bytes_max:
            probe("fdp: no room for a MAP")
            self.maps_refused += 1
            entry.turned_away = record.ver
            self._rejected.add(entry.id)
            return False
        self.maps_bytes += grown
        entry.map = record
        if grown < 0:
            self._clear_rejections()
        return True

    def _release(self, record: MapRecord) -> None:
        self.maps_bytes -= record.size_bytes
        self._clear_rejections()

    def _clear_rejections(self) -> None:
        """Space was freed: let the next header of each rejected MAP trigger a pull again."""
        for identity in self._rejected:
            entry = self.entries.get(identity)
            if entry is not None:
                entry.turned_away = 0
        self._rejected.clear()

    # -- failure detection -----------------------------------------------------------------

    def suspect(self, identity: int) -> bool:
        """Take an id off the ring until new evidence arrives; return whether new. [FDP/1 R14]"""
        if identity in self._suspects or identity == self.me:
            return False
        entry = self.entries.get(identity)
        if entry is None and identity not in self.contacts:
            return False
        self._suspects[identity] = 0 if entry is None else entry.hb
        self._update_ring(identity)
        return True

    def heard(self, identity: int, source: Address) -> None:
        """Record a direct message from a peer, which clears its suspicion. [FDP/1 R14]"""
        if identity in self._suspects and self.address_of(identity) == source:
            del self._suspects[identity]
            self._update_ring(identity)
        self.link(identity, source)

    def link(self, identity: int, addr: Address) -> None:
        """Record that a member of the ring shares a connection with us. [FDP/1 R19]"""
        usable = self._by_addr.get(addr) == identity and identity not in self._suspects
        if usable and self._settings.reuse_connections:
            self.linked.add(identity)

    def fingers(self, hi: int) -> list[int]:
        """Return our targets for the ids after ours up to `hi`, nearest first."""
        assert self.me is not None
        return fingers(self.ring, self.me, hi, UP, self.linked)

    def suspects(self) -> Iterator[int]:
        """Yield the suspected ids."""
        yield from self._suspects

    def suspected(self, identity: int) -> bool:
        """Whether an id is suspected."""
        return identity in self._suspects

    def stale(self, now: Instant) -> dict[int, int]:
        """Return the heartbeat counters of the entries that `expire` would end, by id."""
        oldest = now - self._settings.fail_ns
        entries = self.entries.values()
        return {each.id: each.hb for each in entries if each.fresh < oldest and each.is_live}

    def expire(self, now: Instant) -> None:
        """Expire timed-out entries, and delete old tombstones and contacts. [FDP/1 R13]"""
        settings = self._settings
        forgotten = []
        for entry in self.entries.values():
            if entry.status is Status.LIVE:
                if now - entry.fresh > settings.fail_ns:
                    self._end(entry, Status.EXPIRED)
            elif self._is_past_retention(now - entry.fresh):
                forgotten.append(entry.id)
        for identity in forgotten:
            del self.entries[identity]
            if identity not in self.contacts:
                self._suspects.pop(identity, None)
        for identity, since in list(self._contact_since.items()):
            if now - since > settings.fail_ns:
                self.drop_contact(identity)

    def drop_contact(self, identity: int) -> None:
        """Remove the contact with this id, if any."""
        contact = self.contacts.get(identity)
        if contact is not None:
            self._forget_contact(contact)
            self._suspects.pop(identity, None)
            self._update_ring(identity)

    def _forget_contact(self, contact: Contact) -> None:
        del self.contacts[contact.id]
        del self._contact_since[contact.id]
        if self._by_addr.get(contact.addr) == contact.id:
            del self._by_addr[contact.addr]

    def _end(self, entry: RosterEntry, status: Status) -> None:
        if entry.status is Status.LIVE:
            self.ended.append((entry.id, entry.inc, status))
        entry.status = status
        if entry.map is not None:
            record, entry.map = entry.map, None
            self._release(record)
        if self._by_addr.get(entry.addr) == entry.id and entry.id not in self.contacts:
            del self._by_addr[entry.addr]
        self._update_ring(entry.id)

    def _is_timed_out(self, age_ns: int) -> bool:
        return self._mechanisms.detect and age_ns > self._settings.fail_ns

    def _is_past_retention(self, age_ns: int) -> bool:
        """Whether a tombstone this old is deleted. Such headers are ignored, or it would recur."""
        if self.id_space <= SMALL_ID_SPACE or not self._mechanisms.detect:
            return False
        return age_ns > RECORD_LIFE_FAILS * self._settings.fail_ns

    # -- queries ---------------------------------------------------------------------------

    def address_of(self, identity: int) -> Address | None:
        """Return the address of an id's newest known incarnation."""
        contact = self.contacts.get(identity)
        if contact is not None:
            return contact.addr
        entry = self.entries.get(identity)
        return None if entry is None else entry.addr

    def holder(self, addr: Address) -> int | None:
        """Return the id of the LIVE entry or contact at an address."""
        return self._by_addr.get(addr)

    def holds_other(self, identity: int, addr: Address) -> bool:
        """Whether a LIVE entry or contact at a different address has this id."""
        entry = self.entries.get(identity)
        if entry is not None and entry.status is Status.LIVE and entry.addr != addr:
            return True
        contact = self.contacts.get(identity)
        return contact is not None and contact.addr != addr

    def all_contacts(self) -> Iterator[Contact]:
        """Yield all contacts and LIVE entries, including suspected ones."""
        yield from self.contacts.values()
        for entry in self.entries.values():
            if entry.status is Status.LIVE:
                yield Contact(entry.id, entry.addr, entry.inc)

    def live(self) -> Iterator[RosterEntry]:
        """Yield the LIVE entries that have a MAP: the peers visible to the application."""
        for entry in self.entries.values():
            if entry.is_live and entry.map is not None:
                yield entry

    def expired(self) -> list[RosterEntry]:
        """Return the tombstones of expired peers."""
        return [each for each in self.entries.values() if each.status is Status.EXPIRED]

    def has_expired(self, contact: Contact) -> bool:
        """Whether exactly this incarnation, at this address, has expired."""
        entry = self.entries.get(contact.id)
        return (
            entry is not None
            and entry.status is Status.EXPIRED
            and (entry.inc, entry.addr) == (contact.inc, contact.addr)
        )

    def row_of(self, entry: RosterEntry, now: Instant) -> Row:
        """Return an entry's header, with its age at `now`."""
        return self.rows((entry,), now)[0]

    def rows(self, entries: Iterable[RosterEntry], now: Instant) -> list[Row]:
        """Return the entries' headers, with their ages at `now`."""
        ages = self._mechanisms.ages
        rows = []
        for entry in entries:
            age_ms = -((entry.fresh - now) // NS_PER_MS) if ages else 0
            if not 0 <= age_ms <= AGE_MS_MAX:
                age_ms = 0 if age_ms < 0 else AGE_MS_MAX
            held, ver = entry.map, entry.ver
            has_map = held is not None and held.ver == ver
            status, hb = entry.status, entry.hb
            rows.append(Row(entry.id, entry.inc, ver, hb, age_ms, entry.addr, status, has_map))
        return rows

    def holdings(self) -> tuple[Have, ...]:
        """Return the versions of all stored MAPs."""
        return tuple(each.held() for each in self.entries.values() if each.map is not None)

    def _update_ring(self, identity: int) -> None:
        """Restore the invariant of `ring` for one id."""
        entry = self.entries.get(identity)
        usable = (
            identity in self.contacts or (entry is not None and entry.status is Status.LIVE)
        ) and identity not in self._suspects
        ring = self.ring
        at = bisect_left(ring, identity)
        listed = at < len(ring) and ring[at] == identity
        if usable and not listed:
            ring.insert(at, identity)
        elif listed and not usable:
            del ring[at]
            self.linked.discard(identity)
