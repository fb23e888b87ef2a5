"""Push-pull anti-entropy: two peers compare headers and exchange what differs. [FDP/1 R15]

A broadcast can be lost, for example when a forwarder crashes after acknowledging it, or when a
limit drops it. Periodic SYNC rounds repair all such losses. A SYNC itself is never retransmitted,
because the next round replaces it. Rounds are more frequent after a change, but not during the
join, when they would request MAPs that are already in flight.
"""

from random import Random

from orderwire.base import Instant, probe
from orderwire.messaging.discovery.core.effects import Address, DiscoveryEffects, Post
from orderwire.messaging.discovery.core.entrance import IdSource
from orderwire.messaging.discovery.core.exchange import MapExchange
from orderwire.messaging.discovery.core.messages import Pull, Row, Status, Sync, SyncReply, fitting
from orderwire.messaging.discovery.core.own import Own
from orderwire.messaging.discovery.core.ring import nearest
from orderwire.messaging.discovery.core.roster import Roster, RosterEntry
from orderwire.messaging.discovery.core.settings import LISTED_BYTES_MAX, DiscoverySettings
from orderwire.messaging.discovery.core.timers import Timers

SYNC = "sync"
"""Name of the round timer."""
NEWS_FACTOR = 0.1
"""Interval factor after joining and after a change. It doubles with each quiet round, up to 1."""
PROBE_SHARE = 1 / 8
"""Probability of probing an expired peer's last address, which heals network partitions."""
SEED_SHARE = 1 / 5
"""Probability of choosing a seed, which merges rings that formed separately. [FDP/1 5]"""
SEED_TRIES = 3
"""Rounds per seed in which only seeds are chosen, until one responds.

Without the limit, a dead seed would keep our heartbeats from all other peers. [decision 0024]
"""


class AntiEntropy:
    """Schedules SYNC rounds, selects partners and handles their messages."""

    def __init__(
        self,
        settings: DiscoverySettings,
        roster: Roster,
        own: Own,
        exchange: MapExchange,
        entrance: IdSource,
        timers: Timers,
        chance: Random,
    ) -> None:
        self._settings = settings
        self._mechanisms = settings.mechanisms
        self._roster = roster
        self._own = own
        self._exchange = exchange
        self._id_source = entrance
        self._timers = timers
        self._rng = chance
        self._interval_factor = 1.0
        """Scales the time until the next round; between `NEWS_FACTOR` and 1."""
        self._round = 0
        """Counts the rounds with a partner on the ring."""
        self._synced_at = 0
        """When the last round ran, or the timer was restarted."""
        self._met_seed = False
        """Whether a seed has sent a SYNC or responded to one. It is never reset."""
        self._seed_tries = 0
        """Counts the rounds that chose a seed."""

    def begin(self, now: Instant) -> None:
        """Restart the timer: at the fast pace, unless JOIN_ACKs are still delivering MAPs."""
        if self._mechanisms.ae:
            self._synced_at = now
            self._interval_factor = 1.0 if self._exchange.joining else NEWS_FACTOR
            self._schedule(now)

    def _schedule(self, now: Instant) -> None:
        settings = self._settings
        period = (
            self._rng.uniform(settings.sync_min_ns, settings.sync_max_ns) * self._interval_factor
        )
        shortest = min(self._timers.lateness.patience_ns, settings.sync_min_ns)
        self._timers.set(SYNC, Instant(now + max(int(period), shortest)))

    def due(self, now: Instant) -> DiscoveryEffects:
        """Run one round.

        Ordinary partners alternate between the successor and a random peer. With
        `reuse_connections` they are the fingers in rotation, the first of which is the successor.
        """
        settings = self._settings
        busy, self._exchange.busy = self._exchange.busy, False
        if busy and settings.sync_when_quiet and now < self._synced_at + settings.sync_min_ns:
            self._schedule(now)
            return []
        self._synced_at = now
        news, self._exchange.news = self._exchange.news, False
        fast = news and not self._exchange.joining
        self._interval_factor = NEWS_FACTOR if fast else min(1.0, 2 * self._interval_factor)
        self._schedule(now)
        partner = self._partner()
        if partner is None:
            return []
        to, addr = partner
        return [Post(addr, self.message(to, now))]

    def _partner(self) -> tuple[int | None, Address] | None:
        roster, rng = self._roster, self._rng
        seeds = [each for each in self._id_source.seeds if each != self._own.address]
        if seeds and (self._only_seeds(seeds) or rng.random() < SEED_SHARE):
            self._seed_tries += 1
            return None, rng.choice(seeds)
        if self._mechanisms.probe and rng.random() < PROBE_SHARE:
            expired = roster.expired()
            if expired:
                probe("fdp: expired participant tried")
                return None, rng.choice(expired).addr
        if not roster.ring:
            return (None, rng.choice(seeds)) if seeds else None
        self._round += 1
        assert roster.me is not None
        before = (roster.me - 1) % roster.id_space
        to: int | None
        if self._settings.reuse_connections:
            fingers = roster.fingers(before)
            # Adjacent fingers know much the same; in this order, heartbeats spread faster.
            to = (fingers[::2] + fingers[1::2])[self._round % len(fingers)]
        elif self._round % 2:
            to = nearest(roster.ring, roster.me, before)
            if to is None:
                to = roster.ring[0]
        else:
            to = rng.choice(roster.ring)
        addr = roster.address_of(to)
        assert addr is not None, f"{to} is on the ring without an address"
        return to, addr

    def _only_seeds(self, seeds: list[Address]) -> bool:
        """Whether to choose only seeds, because none has responded to a HELLO or SYNC yet."""
        met = self._met_seed or self._id_source.met_seed
        return not met and self._seed_tries < SEED_TRIES * len(seeds)

    def message(self, to: int | None, now: Instant) -> Sync:
        """Return a SYNC with all headers. With gossiped heartbeats, it counts as a heartbeat."""
        roster = self._roster
        assert roster.me is not None
        if self._settings.gossip_heartbeats:
            self._own.beat()
        rows = [self._own.row()]
        rows += roster.rows(roster.entries.values(), now)
        return Sync(to, roster.me, self._fitting(rows))

    def _fitting(self, rows: list[Row]) -> tuple[Row, ...]:
        """Return all headers or, if they do not fit, a random subset so that none starves."""
        found = fitting(rows, LISTED_BYTES_MAX)
        if len(found) == len(rows):
            return found
        self._rng.shuffle(rows)
        return fitting(rows, LISTED_BYTES_MAX)

    def on_sync(self, source: Address, message: Sync, now: Instant) -> DiscoveryEffects:
        """Merge a SYNC; respond with our newer headers and a request for missing MAPs."""
        self._check_seed(source)
        roster = self._roster
        assert roster.me is not None
        remote = {row.id: row for row in message.rows}
        self._exchange.merge_all(message.rows, source, now)
        own = self._own.row()
        mine = [own] if _newer(own, remote.get(own.id)) else []
        newer = [
            entry
            for entry in roster.entries.values()
            if (
                (row := remote.get(entry.id)) is None
                or entry.hb > row.hb
                or entry.ver > row.ver
                or entry.inc != row.inc
                or entry.status is Status.LEFT
            )
            and _newer(entry, row)
        ]
        mine += roster.rows(newer, now)
        want = self._exchange.claim(source, message.rows, now)
        if not mine and not want:
            return []
        return [Post(source, SyncReply(message.frm, roster.me, self._fitting(mine), want))]

    def on_reply(self, source: Address, message: SyncReply, now: Instant) -> DiscoveryEffects:
        """Merge a response, serve its pull, and pull the MAPs that are missing here."""
        self._check_seed(source)
        roster, exchange = self._roster, self._exchange
        assert roster.me is not None
        exchange.merge_all(message.rows, source, now)
        effects: DiscoveryEffects = []
        if message.want:
            effects += exchange.on_pull(source, message.frm, message.want, now)
        want = exchange.claim(source, message.rows, now)
        if want:
            effects.append(Post(source, Pull(message.frm, roster.me, want)))
        return effects

    def _check_seed(self, source: Address) -> None:
        if source in self._id_source.seeds:
            self._met_seed = True


def _newer(known: Row | RosterEntry, remote: Row | None) -> bool:
    """Whether our header has information that the partner's lacks."""
    if remote is None:
        return True
    if known.inc != remote.inc:
        return known.inc > remote.inc
    if (known.status is Status.LEFT) != (remote.status is Status.LEFT):
        return known.status is Status.LEFT
    return known.hb > remote.hb or known.ver > remote.ver
