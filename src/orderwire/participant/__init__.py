"""The DDS-style publish/subscribe API: participants, topics, writers and readers."""

from orderwire.aio.net.impairment import Impairment
from orderwire.aio.net.tls import Credentials
from orderwire.aio.pubsub.endpoint import EndpointSettings
from orderwire.aio.total.pack import TotalMessage
from orderwire.aio.zookeeper.access import ZookeeperAccess
from orderwire.kernel import (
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
from orderwire.kernel.errors import ForeignRecordError, UnknownOrderError
from orderwire.ordering.clock_sync import PeerClock
from orderwire.ordering.total.pdu import Installed
from orderwire.ordering.total.settings import Delivery
from orderwire.participant.bursts.writing import DATA_BYTES_MAX
from orderwire.participant.discovery.backbone import Backbone, GatewayState
from orderwire.participant.discovery.peers import ForeignPeer, Peer
from orderwire.participant.drops import Dropped
from orderwire.participant.participant import Participant
from orderwire.participant.qos import (
    DeltaCausal,
    Fifo,
    Order,
    Published,
    SelectiveTotal,
    Unordered,
)
from orderwire.participant.reader import Overflow, Reader
from orderwire.participant.replica.replica import Replica
from orderwire.participant.samples import Counters, MemberChange, ReaderCounters, Sample, Written
from orderwire.participant.services.responder import Responder
from orderwire.participant.services.service import (
    HandlerError,
    NoRespondersError,
    RequestError,
    Service,
)
from orderwire.participant.subscriber.status import DeadlineEvent, WriterEvent
from orderwire.participant.topics import Topic
from orderwire.participant.total.group import TotalGroup
from orderwire.participant.total.settings import TotalGroupSettings
from orderwire.participant.tracing import Trace
from orderwire.participant.writer import Writer
from orderwire.persistence.durability import (
    Durability,
    Persistent,
    Position,
    SpoolStatus,
    TransientLocal,
    Volatile,
)
from orderwire.schemas import Schema, SchemaError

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
