"""Ordered messaging from device to Spark table. Order is a per-topic quality of service."""

import importlib
import sys
from typing import TYPE_CHECKING, Any

from orderwire._compiled import CompiledModules
from orderwire._moved import MovedModules

if TYPE_CHECKING:
    from orderwire.participant import (
        Backbone,
        BufferFullError,
        ClosedError,
        Counters,
        Credentials,
        DeadlineEvent,
        Delivery,
        DeltaCausal,
        Dropped,
        Durability,
        EndpointSettings,
        Fifo,
        ForeignPeer,
        ForeignRecordError,
        GatewayState,
        HandlerError,
        Impairment,
        Installed,
        LocalProtocolError,
        MemberChange,
        MembershipLostError,
        MessagesDroppedError,
        MessageTooLargeError,
        MissingSamplesError,
        NoRespondersError,
        Order,
        OrderwireError,
        Overflow,
        Participant,
        PayloadTypeError,
        Peer,
        PeerClock,
        PermissionDeniedError,
        PersistenceError,
        Persistent,
        Position,
        Published,
        Reader,
        ReaderCounters,
        ReaderStoppedError,
        Replica,
        RequestError,
        Responder,
        Sample,
        Schema,
        SchemaError,
        SelectiveTotal,
        Service,
        SpoolFullError,
        SpoolStatus,
        Topic,
        TotalGroup,
        TotalGroupSettings,
        TotalMessage,
        Trace,
        TransientLocal,
        UnknownOrderError,
        Unordered,
        Volatile,
        Writer,
        WriterEvent,
        Written,
        ZookeeperAccess,
    )

sys.meta_path.insert(0, CompiledModules())
sys.meta_path.insert(0, MovedModules())

__all__ = [
    "Backbone",
    "BufferFullError",
    "ClosedError",
    "Counters",
    "Credentials",
    "DeadlineEvent",
    "Delivery",
    "DeltaCausal",
    "Dropped",
    "Durability",
    "EndpointSettings",
    "Fifo",
    "ForeignPeer",
    "ForeignRecordError",
    "GatewayState",
    "HandlerError",
    "Impairment",
    "Installed",
    "LocalProtocolError",
    "MemberChange",
    "MembershipLostError",
    "MessageTooLargeError",
    "MessagesDroppedError",
    "MissingSamplesError",
    "NoRespondersError",
    "Order",
    "OrderwireError",
    "Overflow",
    "Participant",
    "PayloadTypeError",
    "Peer",
    "PeerClock",
    "PermissionDeniedError",
    "PersistenceError",
    "Persistent",
    "Position",
    "Published",
    "Reader",
    "ReaderCounters",
    "ReaderStoppedError",
    "Replica",
    "RequestError",
    "Responder",
    "Sample",
    "Schema",
    "SchemaError",
    "SelectiveTotal",
    "Service",
    "SpoolFullError",
    "SpoolStatus",
    "Topic",
    "TotalGroup",
    "TotalGroupSettings",
    "TotalMessage",
    "Trace",
    "TransientLocal",
    "UnknownOrderError",
    "Unordered",
    "Volatile",
    "Writer",
    "WriterEvent",
    "Written",
    "ZookeeperAccess",
]


def __getattr__(name: str) -> Any:
    """Import the API when it is first used: programs that need only a part stay quick."""
    if name in __all__:
        from orderwire.kernel.systems import require_posix

        require_posix(ImportError)
        from orderwire import participant

        return getattr(participant, name)
    if name == "sync":
        return importlib.import_module("orderwire.sync")
    raise AttributeError(f"module 'orderwire' has no attribute {name!r}")
