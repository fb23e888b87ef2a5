"""Which node reads and writes which topics, as the header that `lake causes` reads.

DDS discovery supplies the readers and writers, and `ros_discovery_info` assigns them to nodes.
Without it, a participant counts as one node. If the upstream part of the graph does not fit into a
header, only the writer's own node is logged. If that does not fit either, the bridge warns, and the
search for causes stops at that node.
"""

import time
from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from msgspec.structs import replace

from orderwire.base.caches import trim
from orderwire.recorder.dds.endpoints import DdsEndpoint, Profile
from orderwire.recorder.dds.graph_edges import (
    IGNORED,
    GraphEdges,
    GraphMember,
    TopicRole,
    WriterOrigin,
)
from orderwire.recorder.report import Report
from orderwire.records.node_graph import REPEAT_NS, REVISION, Graph, GraphNode, encode_graph

LINGER_S = 600.0
"""How long an endpoint stays after it has left, because a node may still use what it has read."""
DEPARTED_MAX = 1_024
NAMES_MAX = 16_384
"""Assignments to nodes that are remembered for endpoints which discovery has not reported yet."""
REPEAT_RATIO = 200
"""The header is also repeated after this many times its size in payloads, as on each image."""
ITEMS_MAX = 1_024
"""The inputs and writers of several nodes in one header."""
SMALL_ITEMS_MAX = 64
"""A header with up to this many follows each change at once."""
HOLD_PER_ITEM_S = 0.01
"""A larger one stays for this long per item, which limits the time and bytes that changes cost."""
HOLD_MAX_S = 5.0


@dataclass
class _Header:
    """The header of the writers with one origin."""

    value: bytes = b""
    checked_revision: int = -1
    revisions: dict[str, int] = field(default_factory=dict)
    """Of the participants that it describes."""
    held_until_s: float = 0.0


class NodeGraph:
    """Builds each writer's graph header from the endpoints that discovery reports.

    A writer that ROS 2 assigns to no node has its participant as node.
    """

    def __init__(
        self,
        role_of: Callable[[Profile], TopicRole | None],
        has_rows: Callable[[Profile], bool],
        report: Report,
    ) -> None:
        """Start with an empty graph.

        `role_of` returns `None` for a hidden topic. `has_rows` returns whether a writer's samples
        reach a table.
        """
        self._role_of = role_of
        self._report = report
        self._members: dict[str, GraphMember] = {}
        self._present: dict[int, GraphMember] = {}
        self._departed_s: OrderedDict[str, float] = OrderedDict()
        self._names: OrderedDict[str, str] = OrderedDict()
        self._edges = GraphEdges(has_rows)
        self._by_writer: dict[str, _Header] = {}
        self._by_origin: WeakValueDictionary[WriterOrigin, _Header] = WeakValueDictionary()

    def update(self, handle: int, endpoint: DdsEndpoint | None, writes: bool) -> None:
        """Apply a result of `DdsNode.discovered`."""
        if endpoint is None:
            if member := self._present.pop(handle, None):
                self._edges.discard(member)
                member.left_ns = time.time_ns()
                self._edges.add(member)
                self._departed_s[member.endpoint.guid] = time.monotonic()
            return
        is_relevant = writes or not (endpoint.bridge or endpoint.profile.topic in IGNORED)
        if is_relevant and (role := self._role_of(endpoint.profile)):
            self._present[handle] = self._add(endpoint, writes, role)

    def _add(self, endpoint: DdsEndpoint, writes: bool, role: TopicRole) -> GraphMember:
        guid = endpoint.guid
        if member := self._members.get(guid):  # it is back, or has changed its QoS
            self._detach(member)
            self._present.pop(member.endpoint.handle, None)
            self._departed_s.pop(guid, None)
            member.endpoint = replace(endpoint, created_ns=member.endpoint.created_ns)
            member.left_ns = None
        else:
            now_ns = time.time_ns()
            created_ns = endpoint.created_ns if 0 < endpoint.created_ns < now_ns else now_ns
            member = GraphMember(endpoint, writes, role, self._names.pop(guid, ""), created_ns)
            self._members[guid] = member
        self._edges.add(member)
        return member

    def _detach(self, member: GraphMember) -> None:
        self._edges.discard(member)
        self._by_writer.pop(member.endpoint.guid, None)

    def assign(self, names: Mapping[str, str]) -> None:
        """Assign endpoints to nodes, given a result of `node_names`."""
        for guid, name in names.items():
            member = self._members.get(guid)
            if member is None:
                self._names[guid] = name
            elif member.node_name != name:
                self._detach(member)
                member.node_name = name
                self._edges.add(member)
        trim(self._names, NAMES_MAX)

    def expire(self, now_s: float) -> None:
        """Forget the endpoints that left long ago."""
        while self._departed_s:
            guid, left_s = next(iter(self._departed_s.items()))
            if now_s < left_s + LINGER_S and len(self._departed_s) <= DEPARTED_MAX:
                return
            del self._departed_s[guid]
            self._detach(self._members.pop(guid))

    def invalidate(self) -> None:
        """Build the headers again. Call it when the result of `has_rows` changes."""
        self._edges.invalidate()

    def header(self, writer: str) -> bytes:
        """Return the header for the writer with this GUID. It is empty if there is none."""
        header = self._by_writer.get(writer)
        if header is None:
            member = self._members.get(writer)
            if member is None or member.endpoint.bridge:
                return b""
            header = self._by_origin.setdefault(member.origin, _Header())
            self._by_writer[writer] = header
        revision = self._edges.revision
        if header.checked_revision != revision and time.monotonic() >= header.held_until_s:
            header.checked_revision = revision
            current = {each: self._edges.revision_of(each) for each in header.revisions}
            if not current or current != header.revisions:
                self._build(header, self._members[writer].origin)
        return header.value

    def _build(self, header: _Header, origin: WriterOrigin) -> None:
        nodes, items = self._upstream(origin)
        value = None
        if items <= ITEMS_MAX:
            value = encode_graph(Graph(tuple(nodes.values()), REVISION))
        header.value = value or self._encode_alone(origin)
        header.revisions = {it.participant: self._edges.revision_of(it.participant) for it in nodes}
        if items > SMALL_ITEMS_MAX:
            header.held_until_s = time.monotonic() + min(items * HOLD_PER_ITEM_S, HOLD_MAX_S)

    def _upstream(self, first: WriterOrigin) -> tuple[dict[WriterOrigin, GraphNode], int]:
        """Return a node and the nodes that reach it through topics without rows, and a count.

        The count is that of the header's items, which are inputs and writers. The result is
        incomplete if they exceed `ITEMS_MAX`.
        """
        order = [first]
        indexes = {first: 0}
        nodes = {}
        items = 0
        for origin in order:
            inputs = []
            for each, without_rows in self._edges.of(origin):
                for upstream in without_rows.values():
                    if upstream not in indexes:
                        indexes[upstream] = len(order)
                        order.append(upstream)
                writers = {guid: indexes[upstream] for guid, upstream in without_rows.items()}
                inputs.append(replace(each, writers=writers))
                items += 1 + len(writers) + len(each.unmatched) + len(each.latched)
                if items > ITEMS_MAX:
                    break
            nodes[origin] = GraphNode(origin.node_name, tuple(inputs))
            if items > ITEMS_MAX:
                break
        return nodes, items

    def _encode_alone(self, origin: WriterOrigin) -> bytes:
        node = GraphNode(origin.node_name, tuple(edge.input for edge in self._edges.of(origin)))
        value = encode_graph(Graph((node,), REVISION))
        if value is None:
            self._report.warn(
                f"the node {origin.node_name or origin.participant!r} reads too many topics to log "
                "them, so `orderwire lake causes` stops there"
            )
        return value or b""


class HeaderSchedule:
    """Chooses the samples of one writer that carry its header."""

    __slots__ = ("_bytes_left", "_header", "_timestamp")

    def __init__(self) -> None:
        self._header = b""
        self._timestamp = self._bytes_left = 0

    def is_due(self, header: bytes, timestamp: int, size: int) -> bool:
        """Return whether the next sample carries the header, given its timestamp and size.

        `timestamp` is the source timestamp.
        """
        self._bytes_left -= size
        is_recent = self._bytes_left > 0 and 0 <= timestamp - self._timestamp < REPEAT_NS
        if is_recent and header == self._header:
            return False
        self._header = header
        self._timestamp = timestamp
        self._bytes_left = REPEAT_RATIO * len(header)
        return bool(header)
