"""Ordered messaging from device to Spark table. Order is a per-topic quality of service."""

import importlib
import sys
from typing import TYPE_CHECKING, Any

from orderwire._compiled import CompiledModules

if TYPE_CHECKING:
    from orderwire.participant import Backbone as Backbone
    from orderwire.participant import BufferFullError as BufferFullError
    from orderwire.participant import ClosedError as ClosedError
    from orderwire.participant import Counters as Counters
    from orderwire.participant import Credentials as Credentials
    from orderwire.participant import DeadlineEvent as DeadlineEvent
    from orderwire.participant import Delivery as Delivery
    from orderwire.participant import DeltaCausal as DeltaCausal
    from orderwire.participant import Dropped as Dropped
    from orderwire.participant import Durability as Durability
    from orderwire.participant import EndpointSettings as EndpointSettings
    from orderwire.participant import Fifo as Fifo
    from orderwire.participant import ForeignPeer as ForeignPeer
    from orderwire.participant import ForeignRecordError as ForeignRecordError
    from orderwire.participant import GatewayState as GatewayState
    from orderwire.participant import HandlerError as HandlerError
    from orderwire.participant import Impairment as Impairment
    from orderwire.participant import Installed as Installed
    from orderwire.participant import LocalProtocolError as LocalProtocolError
    from orderwire.participant import MemberChange as MemberChange
    from orderwire.participant import MembershipLostError as MembershipLostError
    from orderwire.participant import MessagesDroppedError as MessagesDroppedError
    from orderwire.participant import MessageTooLargeError as MessageTooLargeError
    from orderwire.participant import MissingSamplesError as MissingSamplesError
    from orderwire.participant import NoRespondersError as NoRespondersError
    from orderwire.participant import Order as Order
    from orderwire.participant import OrderwireError as OrderwireError
    from orderwire.participant import Overflow as Overflow
    from orderwire.participant import Participant as Participant
    from orderwire.participant import PayloadTypeError as PayloadTypeError
    from orderwire.participant import Peer as Peer
    from orderwire.participant import PeerClock as PeerClock
    from orderwire.participant import PermissionDeniedError as PermissionDeniedError
    from orderwire.participant import PersistenceError as PersistenceError
    from orderwire.participant import Persistent as Persistent
    from orderwire.participant import Position as Position
    from orderwire.participant import Published as Published
    from orderwire.participant import Reader as Reader
    from orderwire.participant import ReaderCounters as ReaderCounters
    from orderwire.participant import ReaderStoppedError as ReaderStoppedError
    from orderwire.participant import Replica as Replica
    from orderwire.participant import RequestError as RequestError
    from orderwire.participant import Responder as Responder
    from orderwire.participant import Sample as Sample
    from orderwire.participant import Schema as Schema
    from orderwire.participant import SchemaError as SchemaError
    from orderwire.participant import SelectiveTotal as SelectiveTotal
    from orderwire.participant import Service as Service
    from orderwire.participant import SpoolFullError as SpoolFullError
    from orderwire.participant import SpoolStatus as SpoolStatus
    from orderwire.participant import Topic as Topic
    from orderwire.participant import TotalGroup as TotalGroup
    from orderwire.participant import TotalGroupSettings as TotalGroupSettings
    from orderwire.participant import TotalMessage as TotalMessage
    from orderwire.participant import Trace as Trace
    from orderwire.participant import TransientLocal as TransientLocal
    from orderwire.participant import UnknownOrderError as UnknownOrderError
    from orderwire.participant import Unordered as Unordered
    from orderwire.participant import Volatile as Volatile
    from orderwire.participant import Writer as Writer
    from orderwire.participant import WriterEvent as WriterEvent
    from orderwire.participant import Written as Written
    from orderwire.participant import ZookeeperAccess as ZookeeperAccess

sys.meta_path.insert(0, CompiledModules())


def __getattr__(name: str) -> Any:
    """Import the API when it is first used: programs that need only a part stay quick.

    The API consists of the classes of `orderwire.participant`.
    """
    if name[:1].isupper() or name == "__all__":  # importing a subpackage also looks up its name
        from orderwire.base.systems import require_posix

        require_posix(ImportError)
        from orderwire import participant

        classes = [each for each in participant.__all__ if not each.isupper()]
        if name == "__all__":
            return classes
        if name in classes:
            return getattr(participant, name)
    if name == "sync":
        return importlib.import_module("orderwire.sync")
    raise AttributeError(f"module 'orderwire' has no attribute {name!r}")
