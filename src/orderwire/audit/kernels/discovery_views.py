"""Checks the participants' peer lists, as spans of time, against the ground truth.

A *listing* is an entry in a session's peer list. It lasts from a LEARN until the session's next
LEARN of the same id, or its EXPIRE of the listed incarnation. `discovery_facts` defines the other
terms. The cost is linear in the events, plus one test per pair of participants. All spans are
half-open, in nanoseconds.
"""

from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import EXPIRE, LEARN, TIME_MAX, TIME_MIN, group_starts
from orderwire.audit.kernels.discovery_columns import U64, DiscoveryColumns
from orderwire.audit.kernels.discovery_facts import Facts, discovery_of
from orderwire.audit.kernels.violations import Details, merge, violation_rows
from orderwire.base.tabular.arrays import I64, Bools
from orderwire.trace.events import RunSettings

LEFT = "left"
"""The reason of an EXPIRE for a peer that announced its departure, which is final."""


@dataclass(frozen=True, slots=True)
class Listings:
    """The peer entries of all sessions: one row per LEARN, sorted by session and peer id."""

    rows: I64
    """The row of the LEARN in the `DiscoveryColumns`."""
    life: I64
    process: I64
    position: I64
    peer: U64
    incarnation: U64
    which: I64
    """The index in `Facts.incarnations`, or −1 for an incarnation that no session held."""
    version: I64
    evidence_ns: I64
    """The age of the evidence that the peer is alive."""
    from_ns: I64
    to_ns: I64
    after_left: Bools
    """Whether the session had already recorded that this incarnation left."""
    older: Bools
    """Whether the session had learnt a newer incarnation, or listed a newer version just before."""

    def __len__(self) -> int:
        return len(self.rows)


@dataclass(frozen=True, slots=True)
class Spans:
    """Time intervals in which a condition held in a session's peer list."""

    life: I64
    what: I64
    """Index of the incarnation, or of the listing."""
    from_ns: I64
    to_ns: I64


def listings_of(columns: DiscoveryColumns, facts: Facts) -> Listings:
    """Return the listings of the participants in these columns.

    In an open run, incarnations that no session held are omitted; see `untraced`.
    """
    rows = columns.rows(LEARN, EXPIRE)
    life = facts.life_of(columns.process[rows], columns.position[rows], columns.time_ns[rows])
    which = facts.incarnations.find(columns.peer[rows], columns.incarnation[rows])
    own = np.zeros(len(rows), np.bool_)
    own[which >= 0] = facts.incarnations.life[which[which >= 0]] == life[which >= 0]
    about_peer = (life >= 0) & ~own & columns.has_peer[rows] & columns.has_incarnation[rows]
    rows, life, which = rows[about_peer], life[about_peer], which[about_peer]
    _, peer = np.unique(columns.peer[rows], return_inverse=True)
    _, number = np.unique(columns.incarnation[rows], return_inverse=True)
    entry = life * (int(peer.max(initial=0)) + 1) + peer
    order = np.argsort(entry, kind="stable")
    rows, life, which, entry, number = (
        values[order] for values in (rows, life, which, entry, number)
    )
    learns = columns.kind[rows] == LEARN
    after_left = _after_left(entry, number, learns, columns, rows)
    listed = _listed_before(entry, learns)
    idle = ~learns & ((listed < 0) | (number[listed] != number))
    superseded = _superseded(entry, number, learns)
    rows, life, which, entry, number = (each[~idle] for each in (rows, life, which, entry, number))
    learns, after_left, superseded = (each[~idle] for each in (learns, after_left, superseded))
    follows = ~group_starts(entry)
    time_ns, version = columns.time_ns[rows], np.maximum(columns.number[rows], 0)
    to_ns = facts.lives.end_ns[life] if len(rows) else time_ns
    to_ns[:-1] = np.where(follows[1:], np.minimum(time_ns[1:], to_ns[:-1]), to_ns[:-1])
    older = superseded.copy()
    older[1:] |= (
        (follows & learns)[1:]
        & learns[:-1]
        & (number[1:] == number[:-1])
        & (version[1:] < version[:-1])
    )
    if facts.open:  # An unknown incarnation may belong to an untraced participant.
        learns = learns & (which >= 0)
    rows = rows[learns]
    return Listings(
        rows=rows,
        life=life[learns],
        process=columns.process[rows],
        position=columns.position[rows],
        peer=columns.peer[rows],
        incarnation=columns.incarnation[rows],
        which=which[learns],
        version=version[learns],
        evidence_ns=columns.clock_ns[rows] - columns.arrived_ns[rows],
        from_ns=time_ns[learns],
        to_ns=to_ns[learns],
        after_left=after_left[learns],
        older=older[learns],
    )


def untraced(columns: DiscoveryColumns, facts: Facts) -> I64:
    """Return the ids of listed incarnations that no session held, if the run is open."""
    if not facts.open:
        return np.zeros(0, np.int64)
    rows = columns.rows(LEARN)
    rows = rows[columns.has_peer[rows] & columns.has_incarnation[rows]]
    which = facts.incarnations.find(columns.peer[rows], columns.incarnation[rows])
    return np.unique(columns.peer[rows][which < 0]).astype(np.int64)


def right_spans(listings: Listings, facts: Facts) -> Spans:
    """Return the spans in which a session listed a live incarnation with any announcement.

    They are sorted by listing session, listed session and time.
    """
    known = (listings.which >= 0) & (listings.version > 0)
    which = listings.which[known]
    from_ns = np.maximum(listings.from_ns[known], facts.incarnations.from_ns[which])
    to_ns = np.minimum(listings.to_ns[known], facts.incarnations.to_ns[which])
    spans = _spans(listings.life[known], which, from_ns, to_ns)
    order = np.lexsort((spans.from_ns, facts.incarnations.life[spans.what], spans.life))
    return Spans(spans.life[order], spans.what[order], spans.from_ns[order], spans.to_ns[order])


def wrong_versions(listings: Listings, facts: Facts) -> tuple[Spans, Spans]:
    """Return the spans in which a listed version was outdated, and those in which it was ahead.

    `what` is the index of the listing.
    """
    known = np.flatnonzero((listings.which >= 0) & (listings.version > 0))
    which, version = listings.which[known], listings.version[known]
    low = np.maximum(listings.from_ns[known], facts.incarnations.from_ns[which])
    high = np.minimum(listings.to_ns[known], facts.incarnations.to_ns[which])
    outdated = np.maximum(low, facts.versions.reached(which, version + 1))
    published = np.minimum(high, facts.versions.reached(which, version))
    return (
        _spans(listings.life[known], known, outdated, high),
        _spans(listings.life[known], known, low, published),
    )


def ghost_spans(listings: Listings, facts: Facts) -> Spans:
    """Return the spans in which a listed peer had ended or never existed; `what` is the listing."""
    every = np.arange(len(listings))
    ended = np.full(len(listings), TIME_MIN)
    known = listings.which >= 0
    ended[known] = facts.incarnations.over_ns[listings.which[known]]
    low = np.maximum(listings.from_ns, ended)
    return _spans(listings.life, every, low, listings.to_ns)


def judge_views(listings: Listings, right: Spans, facts: Facts, lives: I64) -> tuple[pa.Table, int]:
    """Check D1 for these sessions: while the run is stable, peer lists equal the ground truth.

    Returns the violations and the number of pairs checked. Kinds: `missing`, `outdated` (an old
    version), `ahead` (a version not yet announced), `ghost` (the peer has ended or never existed).
    """
    tables = [
        _listed_wrongly("ghost", ghost_spans(listings, facts), listings, facts),
        *(
            _listed_wrongly(kind, spans, listings, facts)
            for kind, spans in zip(
                ("outdated", "ahead"), wrong_versions(listings, facts), strict=True
            )
        ),
    ]
    missing, pairs = _missing(right, facts, lives)
    return merge([*tables, missing]), pairs


def judge_evidence(listings: Listings, facts: Facts, settings: RunSettings) -> pa.Table:
    """Check D3: peers are learnt only from recent and genuine evidence.

    - `stale`: the evidence is older than T_fail plus the margin.
    - `resurrected`: the peer was learnt more than T_fail plus the margin after its end.
    - `too-fresh`: the evidence is dated after the peer's end.
    - `after-left`: the session had already recorded the peer's departure.
    - `invented`: the peer had not yet announced that version.
    """
    promise = discovery_of(settings)
    margin = promise.margin_ns + 2 * settings.epsilon_ns
    known = listings.which >= 0
    ended = np.full(len(listings), TIME_MAX // 2)
    ended[known] = facts.incarnations.over_ns[listings.which[known]]
    ended[ended >= facts.end_ns] = TIME_MAX // 2
    published = np.full(len(listings), TIME_MAX)
    published[known] = facts.versions.reached(listings.which[known], listings.version[known])
    published[listings.version == 0] = TIME_MIN
    evidence = listings.from_ns - listings.evidence_ns
    found = {
        "stale": listings.evidence_ns > promise.fail_ns + promise.margin_ns,
        "resurrected": listings.from_ns > ended + promise.fail_ns + margin,
        "too-fresh": evidence > ended + margin,
        "after-left": listings.after_left,
        "invented": published > listings.from_ns + settings.epsilon_ns,
    }
    return merge(
        [_at("D3", kind, listings, np.flatnonzero(wrong), facts) for kind, wrong in found.items()]
    )


def judge_growth(listings: Listings, facts: Facts) -> pa.Table:
    """Check D4 in the peer lists: no older incarnation or version is learnt after a newer one."""
    return _at("D4", "backwards", listings, np.flatnonzero(listings.older), facts)


def _after_left(
    entry: I64, number: I64, learns: Bools, columns: DiscoveryColumns, rows: I64
) -> Bools:
    """Mark the rows that follow an EXPIRE with reason `LEFT` of the same entry and incarnation."""
    found = np.zeros(len(rows), np.bool_)
    if LEFT not in columns.reasons:
        return found
    final = ~learns & (columns.reason[rows] == columns.reasons.index(LEFT))
    group = entry * (int(number.max(initial=0)) + 1) + number
    order = np.argsort(group, kind="stable")
    opens = group_starts(group[order])
    before = np.cumsum(final[order]) - final[order]
    found[order] = before > before[np.flatnonzero(opens)][np.cumsum(opens) - 1]
    return found


def _listed_before(entry: I64, learns: Bools) -> I64:
    """Return for each row the last LEARN before it of the same entry, −1 without one."""
    at = np.where(learns, np.arange(len(entry)), -1)
    last = np.maximum.accumulate(at) if len(at) else at
    before = np.append(-1, last[:-1])[: len(at)]
    found: I64 = np.where((before >= 0) & (entry[before] == entry), before, -1)
    return found


def _superseded(entry: I64, number: I64, learns: Bools) -> Bools:
    """Mark the LEARNs that follow a LEARN of a higher incarnation for the same entry."""
    if not len(entry):
        return np.zeros(0, np.bool_)
    base = np.cumsum(group_starts(entry)) * (int(number.max()) + 2)
    value = base + np.where(learns, number + 1, 0)
    highest = np.maximum.accumulate(value)
    before = np.append(0, highest[:-1])
    return learns & (before > value)


def _spans(life: I64, what: I64, from_ns: I64, to_ns: I64) -> Spans:
    some = from_ns < to_ns
    return Spans(life[some], what[some], from_ns[some], to_ns[some])


def _listed_wrongly(kind: str, spans: Spans, listings: Listings, facts: Facts) -> pa.Table:
    instant = facts.stretches.first_in(spans.from_ns, spans.to_ns)
    seen = np.flatnonzero(instant < TIME_MAX)
    rows = spans.what[seen]
    return _at("D1", kind, listings, rows, facts, instant[seen])


def _at(
    check: str,
    kind: str,
    listings: Listings,
    rows: I64,
    facts: Facts,
    time_ns: I64 | None = None,
) -> pa.Table:
    """Return a violation for each of these listings, at `time_ns` or else when it was learnt."""
    when = listings.from_ns[rows] if time_ns is None else time_ns
    which = listings.which[rows]
    newest_versions = np.zeros(len(rows), np.int64)
    newest_versions[which >= 0] = facts.versions.at(which[which >= 0], when[which >= 0])
    details: Details = {
        "peer_id": listings.peer[rows],
        "incarnation": listings.incarnation[rows],
        "newest_version": newest_versions,
        "age_ns": listings.evidence_ns[rows],
    }
    return violation_rows(
        facts.run_id,
        check,
        kind,
        process=listings.process[rows],
        position=listings.position[rows],
        time_ns=when,
        source=_holder(which, facts),
        number=listings.version[rows],
        details=details,
    )


def _holder(which: I64, facts: Facts) -> I64:
    holder = np.full(len(which), -1, np.int64)
    known = which >= 0
    holder[known] = facts.lives.process[facts.incarnations.life[which[known]]]
    return holder


def _missing(right: Spans, facts: Facts, lives: I64) -> tuple[pa.Table, int]:
    """Find the members that do not list a live member while the run is stable."""
    every = facts.lives
    joined, ended = every.adopted_ns, every.end_ns
    listed = facts.incarnations.life[right.what]
    pair = right.life * max(1, len(every)) + listed
    bounds = np.searchsorted(right.life, lives), np.searchsorted(right.life, lives, side="right")
    nothing = np.zeros(0, np.int64)
    found: list[tuple[I64, I64, I64, I64]] = [(nothing, nothing, nothing, nothing)]
    pairs = 0
    for life, first, last in zip(lives.tolist(), *(b.tolist() for b in bounds), strict=True):
        low, high = np.maximum(joined, joined[life]), np.minimum(ended, ended[life])
        together = facts.stretches.first_in(low, high) < TIME_MAX
        together[life] = False
        pairs += int(np.count_nonzero(together))
        together[listed[first:last]] = False
        others = np.flatnonzero(together)
        found.append((np.full(len(others), life), others, low[others], high[others]))
    opens, closes = np.ones(len(pair), np.bool_), np.ones(len(pair), np.bool_)
    opens[1:] = closes[:-1] = pair[1:] != pair[:-1]
    if len(pair):
        low = np.maximum(joined[right.life], joined[listed])
        high = np.minimum(ended[right.life], ended[listed])
        covered = _covered_before(opens, right.to_ns, low)
        until = np.maximum(covered, right.to_ns)[closes]
        found.append((right.life, listed, covered, np.minimum(right.from_ns, high)))
        found.append((right.life[closes], listed[closes], until, high[closes]))
    gaps = _spans(*(np.concatenate(parts) for parts in zip(*found, strict=True)))
    instant = facts.stretches.first_in(gaps.from_ns, gaps.to_ns)
    seen = np.flatnonzero(instant < TIME_MAX)
    life, other = gaps.life[seen], gaps.what[seen]
    tenure = facts.tenures.held(other, instant[seen])
    table = violation_rows(
        facts.run_id,
        "D1",
        "missing",
        process=every.process[life],
        time_ns=instant[seen],
        source=every.process[other],
        details={
            "peer_id": facts.tenures.id[tenure],
            "incarnation": facts.tenures.incarnation[tenure],
            "since_ns": gaps.from_ns[seen],
        },
    )
    return table, pairs


def _covered_before(opens: Bools, to_ns: I64, low: I64) -> I64:
    """Return, for each span, the latest end of its pair's earlier spans, but at least `low`."""
    covered = low.copy()
    if len(opens) < 2:
        return covered
    # Ends ascend within a pair unless an incarnation was held twice, hence the running maximum.
    order = np.argsort(to_ns, kind="stable")
    rank = np.empty(len(to_ns), np.int64)
    rank[order] = np.arange(len(to_ns))
    highest = np.maximum.accumulate(np.cumsum(opens) * len(to_ns) + rank)
    reach = to_ns[order[highest % len(to_ns)]]
    later = ~opens[1:]
    covered[1:][later] = np.maximum(low[1:], reach[:-1])[later]
    return covered
