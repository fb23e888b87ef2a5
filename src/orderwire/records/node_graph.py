"""The part of a DDS domain's node graph that a bridge logs with a writer's samples, version 1.

It is a record header, so it reaches every log and table that the samples reach, lasts as long as
they do, and adds no record. The value is the version byte, and a `Graph` as MessagePack in a zlib
stream. Readers ignore further trailing items.
"""

import zlib
from typing import Annotated

import msgspec

from orderwire.base import NS_PER_S
from orderwire.base.parsing import UNREADABLE

GRAPH_HEADER = "dds-graph"
VERSION = b"\x01"
REVISION = 1
"""Counts the additions to this version, which its earlier readers ignore."""
REPEAT_NS = 10 * NS_PER_S
"""A sample without the header follows one of its writer that has it by less than this."""
ENCODED_BYTES_MAX = 8_192
DECODED_BYTES_MAX = 1 << 20
_PARTICIPANT_DIGITS = 24

_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class LatchedWriter(msgspec.Struct, frozen=True, array_like=True):
    """A transient-local writer whose last message a node may hold."""

    guid: str
    node: str
    created_ns: _Count
    """No bridge has logged a sample of it before this time."""


class NodeInput(msgspec.Struct, frozen=True, array_like=True):
    """A topic that a node reads. Writers are GUIDs in hex."""

    topic: str
    """With the bridge's prefix."""
    is_recorded: bool = True
    """Whether this bridge records it."""
    until_ns: _Count | None = None
    """When the node stopped reading it, if it has."""
    unmatched: tuple[str, ...] = ()
    """The writers that the node cannot read, because of their partition or QoS."""
    writers: dict[str, _Count] = {}
    """If the topic may have no rows to carry their own graphs: each writer's index in `nodes`."""
    is_heartbeat: bool = False
    is_from_listener: bool = False
    """Whether a tf listener reads it, which may belong to another node of the process."""
    latched: tuple[LatchedWriter, ...] = ()
    since_ns: _Count = 0
    """When a volatile reader of latched writers started. It has none of their earlier messages."""


class GraphNode(msgspec.Struct, frozen=True, array_like=True):
    """A ROS 2 node, or a whole DDS participant if `name` is empty."""

    name: str
    inputs: tuple[NodeInput, ...] = ()


class Graph(msgspec.Struct, frozen=True, array_like=True):
    """The node that wrote the sample, followed by those that `NodeInput.writers` refers to."""

    nodes: Annotated[tuple[GraphNode, ...], msgspec.Meta(min_length=1)]
    revision: _Count = 0
    """In revision 0, which release 0.6.0 writes, each input ends with `writers`."""


def participant_of(guid: str) -> str:
    """Return the part of a reader's or writer's GUID that identifies its participant."""
    return guid[:_PARTICIPANT_DIGITS]


def encode_graph(graph: Graph) -> bytes | None:
    """Return the header's value, or `None` if it would be too large."""
    packed = msgspec.msgpack.encode(graph)
    value = VERSION + zlib.compress(packed)
    fits = len(packed) <= DECODED_BYTES_MAX and len(value) <= ENCODED_BYTES_MAX
    return value if fits else None


def decode_graph(value: bytes) -> Graph | None:
    """Return the graph, or `None` if it is malformed or has an unknown version."""
    if not value.startswith(VERSION):
        return None
    try:
        packed = zlib.decompressobj().decompress(value[1:], DECODED_BYTES_MAX)
        graph = msgspec.msgpack.decode(packed, type=Graph)
    except (zlib.error, *UNREADABLE):
        return None
    indexes = [at for node in graph.nodes for each in node.inputs for at in each.writers.values()]
    return graph if max(indexes, default=0) < len(graph.nodes) else None
