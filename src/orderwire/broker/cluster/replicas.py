"""Map each replication mode to its replica class and message types."""

import logging
from collections.abc import Mapping
from typing import Any

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.cluster.frames import LinkFrameKind
from orderwire.broker.log import PartitionLog, Storage
from orderwire.broker.log.storage import LogOutdated
from orderwire.broker.repair.opening import COPY_WHOLE, open_or_repair
from orderwire.broker.replica_manager.replicas import ReplicaOf
from orderwire.broker.replication.active import messages as active_active_messages
from orderwire.broker.replication.active.replica import ActiveActiveReplica
from orderwire.broker.replication.lanes import messages as lane_messages
from orderwire.broker.replication.lanes.replica import ActiveActiveLanes
from orderwire.broker.replication.replica import BrokerReplica
from orderwire.broker.replication.settings import Mode
from orderwire.broker.replication.standby import messages as active_standby_messages
from orderwire.broker.replication.standby.replica import ActiveStandby
from orderwire.broker.replication.view import BrokerId

_LOG = logging.getLogger(__name__)

MESSAGES: Mapping[LinkFrameKind, Any] = {
    LinkFrameKind.ACTIVE_STANDBY: active_standby_messages.Message,
    LinkFrameKind.ACTIVE_ACTIVE: active_active_messages.Message,
    LinkFrameKind.LANES: lane_messages.LaneMessage,
}
"""The union of messages of each protocol."""


def open_replica(of: ReplicaOf, storage: Storage, me: BrokerId, now: Instant) -> BrokerReplica:
    """Open a partition's replica in its directory, and repair its log if that is corrupt.

    Raises StorageError.
    """
    replica, damage = open_or_repair(
        storage, lambda: _open(of, storage, me, now), of.log, now // NS_PER_MS, of.damage
    )
    if damage is not None and damage.startswith((LogOutdated.PREFIX, COPY_WHOLE)):
        _LOG.warning("copying %s-%d again from its leader: %s", of.topic.name, of.index, damage)
    elif damage is not None:
        _LOG.error(
            "%s-%d: quarantined the corrupt log; resynchronising from another replica: %s",
            of.topic.name,
            of.index,
            damage,
        )
    return replica


def _open(of: ReplicaOf, storage: Storage, me: BrokerId, now: Instant) -> BrokerReplica:
    match of.mode:
        case Mode.ACTIVE_STANDBY:
            return ActiveStandby(me, storage, of.log, of.settings, now)
        case Mode.ACTIVE_ACTIVE_LANES:
            log = PartitionLog.open(storage, of.log, now // NS_PER_MS, cuts_damage=False)
            return ActiveActiveLanes(me, storage, log, of.settings, now)
        case Mode.ACTIVE_ACTIVE:
            return ActiveActiveReplica(me, storage, of.log, of.settings, now)
