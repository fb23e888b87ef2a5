"""Base types and utilities: ids, time, effects and errors. Imports no other Orderwire package."""

from orderwire.kernel.chance import stream
from orderwire.kernel.core import Core
from orderwire.kernel.effects import Broadcast, Effect, Effects, Indicate, Send, Via
from orderwire.kernel.errors import (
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
    RemoteProtocolError,
    SpoolFullError,
)
from orderwire.kernel.ids import (
    GROUP_SIZE_MAX,
    Destinations,
    ProcessId,
    destinations,
    members_of,
)
from orderwire.kernel.inputs import (
    Input,
    InputsHeader,
    Received,
    Submitted,
    Woken,
    read_inputs,
    submitted,
    write_input,
)
from orderwire.kernel.parsing import UNREADABLE, parsed
from orderwire.kernel.probes import probe
from orderwire.kernel.time import NS_PER_MS, NS_PER_S, NS_PER_US, Instant, exact_ns, ms, us
from orderwire.kernel.wire import read_varint, varint_bytes, write_varint

__all__ = [
    "GROUP_SIZE_MAX",
    "NS_PER_MS",
    "NS_PER_S",
    "NS_PER_US",
    "UNREADABLE",
    "Broadcast",
    "BufferFullError",
    "ClosedError",
    "Core",
    "Destinations",
    "Effect",
    "Effects",
    "Indicate",
    "Input",
    "InputsHeader",
    "Instant",
    "LocalProtocolError",
    "MembershipLostError",
    "MessageTooLargeError",
    "MessagesDroppedError",
    "MissingSamplesError",
    "OrderwireError",
    "PayloadTypeError",
    "PermissionDeniedError",
    "PersistenceError",
    "ProcessId",
    "ReaderStoppedError",
    "Received",
    "RemoteProtocolError",
    "Send",
    "SpoolFullError",
    "Submitted",
    "Via",
    "Woken",
    "destinations",
    "exact_ns",
    "members_of",
    "ms",
    "parsed",
    "probe",
    "read_inputs",
    "read_varint",
    "stream",
    "submitted",
    "us",
    "varint_bytes",
    "write_input",
    "write_varint",
]
