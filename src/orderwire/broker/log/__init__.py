"""Partition logs: segments of record batches in their wire format, indexes and producer state."""

from orderwire.broker.log.admission import Admitted, Batch, Sequenced
from orderwire.broker.log.file import DiskStorage
from orderwire.broker.log.memory import MemoryStorage
from orderwire.broker.log.model import LogAppended, LogConfig, LogRecovery, Refused, TimedOffset
from orderwire.broker.log.partition import PartitionLog
from orderwire.broker.log.producers import ProducerBatch
from orderwire.broker.log.storage import (
    BesideDamaged,
    LogDamaged,
    Storage,
    StorageError,
    StorageFull,
)
from orderwire.broker.log.syncing import SyncJob

__all__ = [
    "Admitted",
    "Batch",
    "BesideDamaged",
    "DiskStorage",
    "LogAppended",
    "LogConfig",
    "LogDamaged",
    "LogRecovery",
    "MemoryStorage",
    "PartitionLog",
    "ProducerBatch",
    "Refused",
    "Sequenced",
    "Storage",
    "StorageError",
    "StorageFull",
    "SyncJob",
    "TimedOffset",
]
