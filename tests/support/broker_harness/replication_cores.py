"""Factories that make each protocol's replica in a simulated world."""

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.log import LogConfig, PartitionLog
from orderwire.broker.replication.active.replica import ActiveActiveReplica
from orderwire.broker.replication.lanes.replica import ActiveActiveLanes
from orderwire.broker.replication.settings import Mode, ReplicationSettings
from orderwire.broker.replication.standby.replica import ActiveStandby
from orderwire.broker.replication.view import BrokerId
from orderwire_lab.sim.faulty_storage import FaultyStorage
from orderwire_lab.sim.replication.cluster import MakeReplica

LOG = LogConfig(segment_bytes=1_000)
"""Small segments, so that every run has several."""


def active_standby(
    me: BrokerId, storage: FaultyStorage, settings: ReplicationSettings, now: Instant
) -> ActiveStandby:
    return ActiveStandby(me, storage, LOG, settings, now)


def active_active(
    me: BrokerId, storage: FaultyStorage, settings: ReplicationSettings, now: Instant
) -> ActiveActiveReplica:
    return ActiveActiveReplica(me, storage, LOG, settings, now)


def lanes(
    me: BrokerId, storage: FaultyStorage, settings: ReplicationSettings, now: Instant
) -> ActiveActiveLanes:
    log = PartitionLog.open(storage, LOG, now // NS_PER_MS, cuts_damage=False)
    return ActiveActiveLanes(me, storage, log, settings, now)


CORES: dict[Mode, MakeReplica] = {
    Mode.ACTIVE_STANDBY: active_standby,
    Mode.ACTIVE_ACTIVE: active_active,
    Mode.ACTIVE_ACTIVE_LANES: lanes,
}
