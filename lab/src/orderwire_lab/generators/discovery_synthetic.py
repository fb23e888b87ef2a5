"""Large synthetic discovery traces, for testing and benchmarking the audit.

Participants boot within a time window. After a random latency, they learn each other's
announcements and updates, and remove the peers that leave or crash. The trace is correct except for
the omissions and delays that `DomainFaults` injects.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import msgspec
import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import (
    ADOPT,
    BOOT,
    END,
    EXPIRE,
    GONE,
    HEAR,
    KINDS,
    LEARN,
    LEAVE,
    POST,
    START,
    UPDATE,
)
from orderwire.base.tabular.arrays import I64
from orderwire.trace.discovery_events import LEFT, SILENT
from orderwire.trace.events import NO_ORDER, DiscoveryRun, RunSettings
from orderwire.trace.schema import arrow_schema
from orderwire_lab.generators.columns import chunks, positions, trace_batch

_REASONS = ("", SILENT, LEFT, "JOIN", "JOIN_ACK", "UPDATE", "HEARTBEAT")
_SILENT, _LEFT, _JOIN, _JOIN_ACK, _UPDATE, _HEARTBEAT = range(1, len(_REASONS))
_NS_PER_MS = 1_000_000
_HEARTBEAT_NS = 1_250 * _NS_PER_MS
_HEARTBEAT_BYTES = 60


class DomainFaults(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The probability of each injected fault."""

    unheard: float = 0.0
    """A participant never discovers a peer."""
    outdated: float = 0.0
    """A participant misses a peer's updated announcement."""
    immortal: float = 0.0
    """A participant never removes a peer that has ended."""
    risen: float = 0.0
    """A participant learns a removed peer again, long after its end."""
    stale: float = 0.0
    """A participant learns a peer from evidence much older than T_fail."""


class SyntheticDomain(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of a synthetic discovery trace."""

    participants: int
    """The number of initial participants. One that restarts keeps its process number."""
    window_ns: int = 500 * _NS_PER_MS
    """The period within which they boot."""
    latency_ns: int = 20 * _NS_PER_MS
    """The mean discovery latency, from the time when both participants have an id."""
    updates: int = 1
    """Announcement updates per participant."""
    crash_ratio: float = 0.1
    leave_ratio: float = 0.1
    """The fraction of participants that leave. Half of those that leave or crash restart."""
    heartbeats: int = 0
    """Heartbeat broadcasts per participant."""
    map_bytes: int = 368
    seed: int = 1
    run_id: str = "domain"
    protocol: str = "fdp"
    faults: DomainFaults = DomainFaults()

    def run_settings(self) -> RunSettings:
        """Return the settings that each START event records."""
        return RunSettings(
            algorithm=NO_ORDER,
            members=self.participants,
            discovery=DiscoveryRun(protocol=self.protocol),
        )


@dataclass(frozen=True, slots=True)
class _Sessions:
    process: I64
    boot: I64
    adopt: I64
    end: I64
    """When the session ends; the end of the run if it neither leaves nor crashes."""
    crash: I64
    id: I64
    incarnation: I64


_COLUMNS = ("process", "kind", "time", "source", "number", "age", "reason", "bytes", "id", "inc")
_Rows = dict[str, I64]


def synthetic_domain(settings: SyntheticDomain) -> pa.Table:
    """Return the whole trace, sorted by time."""
    return pa.Table.from_batches(list(synthetic_domain_batches(settings)), arrow_schema())


def synthetic_domain_batches(settings: SyntheticDomain) -> Iterator[pa.RecordBatch]:
    """Yield the trace in time order, in batches of `CHUNK_EVENTS`."""
    reasons = pa.array(_REASONS, pa.string())
    for part in chunks(_ordered(list(_all_rows(settings)))):
        count = len(part["time"])
        has_peer = ~np.isin(part["kind"], [START, END, BOOT, UPDATE, LEAVE, GONE])
        has_incarnation = np.isin(part["kind"], [ADOPT, LEARN, EXPIRE])
        evidence = np.where(np.isin(part["kind"], [LEARN, EXPIRE]), part["time"] - part["age"], -1)
        columns: Mapping[str, object] = {
            "stamp_ns": np.full(count, -1),
            "arrived_ns": evidence,
            "destinations": pa.repeat(b"", count),
            "reason": reasons.take(pa.array(part["reason"])),
            "control_bytes": np.zeros(count, np.int32),
            "payload_bytes": part["bytes"].astype(np.int32),
            "peer_id": pa.array(part["id"], mask=~has_peer),
            "incarnation": pa.array(part["inc"], mask=~has_incarnation),
        }
        yield trace_batch(settings.run_id, settings.run_settings(), part, columns)


def _all_rows(settings: SyntheticDomain) -> Iterator[_Rows]:
    rng = np.random.default_rng(settings.seed)
    promise = DiscoveryRun()
    last_begin = settings.window_ns + 3 * promise.settle_ns
    run_end = last_begin + 3 * promise.settle_ns
    lives = _random_sessions(settings, rng, last_begin, run_end)
    everyone = np.arange(settings.participants)
    yield _rows(everyone, START, everyone * 0)
    yield _rows(everyone, END, everyone * 0 + run_end)
    yield _rows(lives.process, BOOT, lives.boot)
    yield _rows(
        *(lives.process, ADOPT, lives.adopt),
        id=lives.id,
        inc=lives.incarnation,
        number=lives.id * 0 + 1,
    )
    ended = lives.end < run_end
    crashed = ended & (lives.crash == 1)
    yield _rows(lives.process[ended & ~crashed], LEAVE, lives.end[ended & ~crashed])
    yield _rows(*(lives.process[crashed], GONE, lives.end[crashed]), source=lives.process[crashed])
    count = len(lives.process)
    observer, owner = np.divmod(np.arange(count * count), count)
    joined = np.maximum(lives.adopt[observer], lives.adopt[owner])
    latency = 1_000 + rng.exponential(settings.latency_ns, len(owner)).astype(np.int64)
    latency = np.minimum(latency, promise.margin_ns // 2)
    learnt = joined + latency
    both = np.minimum(lives.end[observer], lives.end[owner])
    met = (lives.process[observer] != lives.process[owner]) & (learnt < both)
    faults = settings.faults
    met &= rng.random(len(met)) >= faults.unheard
    observer, owner, learnt, latency = observer[met], owner[met], learnt[met], latency[met]
    stale = rng.random(len(owner)) < faults.stale
    peer = {"id": lives.id[owner], "inc": lives.incarnation[owner]}
    watcher = lives.process[observer]
    one = np.ones(len(owner), np.int64)
    age = np.where(stale, promise.fail_ns + promise.margin_ns + 1_000, 0)
    yield _rows(watcher, LEARN, learnt, **peer, number=one, age=age)
    by_join = lives.adopt[owner] > lives.adopt[observer]
    hop = 1 + (rng.random(len(owner)) * np.log2(max(2, count))).astype(np.int64)
    message = np.where(by_join, _JOIN, _JOIN_ACK)
    hop = np.where(by_join, hop, 0)
    sent = np.maximum(joined[met], learnt - latency)
    yield from _message_events(
        lives, owner, observer, sent, learnt, message, hop, settings.map_bytes
    )
    for version in range(2, settings.updates + 2):
        changes = settings.window_ns + promise.settle_ns * (version - 1) // settings.updates
        at = changes + rng.integers(0, 100 * _NS_PER_MS, count)
        yield from _changes(settings, rng, lives, (observer, owner, learnt, latency), at, version)
    for beat in range(settings.heartbeats):
        at = lives.adopt + beat * _HEARTBEAT_NS
        alive = (at[owner] > learnt) & (
            at[owner] + latency < np.minimum(lives.end[observer], lives.end[owner])
        )
        o, w = owner[alive], observer[alive]
        yield from _message_events(
            *(lives, o, w, at[o], at[o] + latency[alive]),
            np.full(len(o), _HEARTBEAT),
            hop[alive] + (hop[alive] == 0),
            _HEARTBEAT_BYTES,
        )
    notices = lives.end[owner] + np.where(lives.crash[owner] == 1, promise.fail_ns, 0) + latency
    noticed = (notices < lives.end[observer]) & (lives.end[owner] < run_end)
    noticed &= rng.random(len(noticed)) >= faults.immortal
    risen = noticed & (rng.random(len(noticed)) < faults.risen)
    o, w, when = owner[noticed], observer[noticed], notices[noticed]
    crash = lives.crash[o] == 1
    yield _rows(
        *(lives.process[w], EXPIRE, when),
        id=lives.id[o],
        inc=lives.incarnation[o],
        reason=np.where(crash, _SILENT, _LEFT),
        age=np.where(crash, promise.fail_ns, 0),
    )
    again = lives.end[owner] + promise.fail_ns + 2 * promise.margin_ns
    risen &= again < lives.end[observer]
    o, w = owner[risen], observer[risen]
    yield _rows(
        *(lives.process[w], LEARN, again[risen]),
        id=lives.id[o],
        inc=lives.incarnation[o],
        number=np.ones(len(o), np.int64),
        age=again[risen] - lives.end[o],
    )


def _random_sessions(
    settings: SyntheticDomain, rng: np.random.Generator, last_begin: int, run_end: int
) -> _Sessions:
    """Generate random sessions. Half of the participants that end restart with a new id."""
    count = settings.participants
    process = np.arange(count)
    boot = 1 + rng.integers(0, settings.window_ns, count)
    fate = rng.random(count)
    goes = fate < settings.crash_ratio + settings.leave_ratio
    crash = (fate < settings.crash_ratio).astype(np.int64)
    settled = settings.window_ns + 2 * DiscoveryRun().settle_ns
    ends = settled + rng.integers(0, settings.window_ns, count)
    end = np.where(goes, ends, run_end)
    back = np.flatnonzero(goes & (rng.random(count) < 0.5))
    process = np.concatenate([process, process[back]])
    boot = np.concatenate([boot, end[back] + 200 * _NS_PER_MS])
    end = np.concatenate([end, np.full(len(back), run_end)])
    crash = np.concatenate([crash, np.zeros(len(back), np.int64)])
    adopt = boot + 2 * _NS_PER_MS + rng.integers(0, 5 * _NS_PER_MS, len(boot))
    assert int(adopt.max(initial=0)) < last_begin
    # Ids use all of 64 bits; incarnations are issued in the order of adoption.
    ids = rng.integers(-(2**63), 2**63 - 1, len(boot))
    incarnation = np.empty(len(boot), np.int64)
    incarnation[np.argsort(adopt, kind="stable")] = 1 + np.arange(len(boot))
    return _Sessions(process, boot, adopt, end, crash, ids, incarnation)


def _changes(
    settings: SyntheticDomain,
    rng: np.random.Generator,
    lives: _Sessions,
    pairs: tuple[I64, I64, I64, I64],
    at: I64,
    version: int,
) -> Iterator[_Rows]:
    """Yield one announcement update per live session, and the events of the peers that learn it."""
    observer, owner, learnt, latency = pairs
    changes = (lives.adopt < at) & (at < lives.end)
    which = np.flatnonzero(changes)
    yield _rows(lives.process[which], UPDATE, at[which], number=np.full(len(which), version))
    arrival = at[owner] + latency
    received = changes[owner] & (learnt < arrival)
    received &= arrival < np.minimum(lives.end[observer], lives.end[owner])
    # A peer discovered after the update is first learnt at version 1, and updated immediately.
    late = changes[owner] & (learnt >= at[owner])
    arrival = np.where(late, learnt + 1, arrival)
    received |= late & (arrival < np.minimum(lives.end[observer], lives.end[owner]))
    kept = received & (rng.random(len(received)) >= settings.faults.outdated)
    o, w = owner[kept], observer[kept]
    yield _rows(
        *(lives.process[w], LEARN, arrival[kept]),
        id=lives.id[o],
        inc=lives.incarnation[o],
        number=np.full(len(o), version),
    )
    update = np.full(len(o), _UPDATE)
    hop = 1 + (rng.random(len(o)) * np.log2(max(2, len(lives.process)))).astype(np.int64)
    sent = np.minimum(at[o], arrival[kept])
    yield from _message_events(
        lives, o, w, sent, arrival[kept], update, hop, settings.map_bytes // 4
    )


def _message_events(
    lives: _Sessions,
    owner: I64,
    observer: I64,
    sent: I64,
    received: I64,
    message: I64,
    hop: I64,
    size_bytes: int,
) -> Iterator[_Rows]:
    """Yield the send and receive events of the messages from `owner` to `observer`."""
    size = np.full(len(owner), size_bytes)
    to, sender = lives.id[observer], lives.id[owner]
    fields = {"reason": message, "number": hop, "bytes": size}
    yield _rows(lives.process[owner], POST, sent, id=to, **fields)
    yield _rows(lives.process[observer], HEAR, received, id=sender, **fields)


def _rows(process: I64, kind: int, time: I64, **more: I64) -> _Rows:
    count = len(process)
    usual = {"source": -1, "number": -1}
    rows = {name: np.full(count, usual.get(name, 0), np.int64) for name in _COLUMNS}
    rows |= {"process": process, "kind": np.full(count, kind, np.int64), "time": time}
    return rows | more


def _ordered(parts: list[_Rows]) -> _Rows:
    """Return all rows by time, each with its position in its process's timeline."""
    rows = {name: np.concatenate([part[name] for part in parts]) for name in _COLUMNS}
    # At equal times, START comes first, HEAR precedes LEARN, and END comes last.
    rank = np.zeros(len(KINDS), np.int64)
    for at, kind in enumerate((START, BOOT, ADOPT, UPDATE, HEAR, LEARN, EXPIRE, POST)):
        rank[kind] = at
    rank[[LEAVE, GONE]], rank[END] = len(KINDS), len(KINDS) + 1
    order = np.lexsort((rank[rows["kind"]], rows["time"]))
    rows = {name: values[order] for name, values in rows.items()}
    return rows | {"position": positions(rows["process"])}
