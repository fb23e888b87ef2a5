"""The DDS-style publish/subscribe API: participants, topics, writers and readers."""

from orderwire.base import (
    BufferFullError,
    ClosedError,
    LocalProtocolError,
    MembershipLostError,
    MessagesDroppedError,
    MessageTooLargeError,
    MissingSamplesError,
    OrderwireError,
    PayloadTypeError,
    PermissionDeniedError,
    PersistenceError,
    ReaderStoppedError,
    SpoolFullError,
)
from orderwire.base.errors import ForeignRecordError, UnknownOrderError
from orderwire.messaging.bursts.writing import DATA_BYTES_MAX
from orderwire.messaging.causal.core.clock_sync import PeerClock
from orderwire.messaging.discovery.backbone import Backbone, GatewayState
from orderwire.messaging.discovery.peers import ForeignPeer, Peer
from orderwire.messaging.drops import Dropped
from orderwire.messaging.participant import Participant
from orderwire.messaging.qos import (
    DeltaCausal,
    Fifo,
    Order,
    Published,
    SelectiveTotal,
    Unordered,
)
from orderwire.messaging.reader import Overflow, Reader
from orderwire.messaging.replica.replica import Replica
from orderwire.messaging.samples import Counters, MemberChange, ReaderCounters, Sample, Written
from orderwire.messaging.services.responder import Responder
from orderwire.messaging.services.service import (
    HandlerError,
    NoRespondersError,
    RequestError,
    Service,
)
from orderwire.messaging.subscriber.status import DeadlineEvent, WriterEvent
from orderwire.messaging.topics import Topic
from orderwire.messaging.total.core.pdu import Installed
from orderwire.messaging.total.core.settings import Delivery
from orderwire.messaging.total.group import TotalGroup
from orderwire.messaging.total.settings import TotalGroupSettings
from orderwire.messaging.total.sockets.pack import TotalMessage
from orderwire.messaging.tracing import Trace
from orderwire.messaging.transport.binding import EndpointSettings
from orderwire.messaging.writer import Writer
from orderwire.net.impairment import Impairment
from orderwire.net.tls import Credentials
from orderwire.net.zookeeper.access import ZookeeperAccess
from orderwire.records.durability import (
    Durability,
    Persistent,
    Position,
    SpoolStatus,
    TransientLocal,
    Volatile,
)
from orderwire.records.schemas import Schema, SchemaError

__all__ = [
    "DATA_BYTES_MAX",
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
