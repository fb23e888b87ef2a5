"""Which node reads and writes which topics, as the header that `lake causes` reads.

DDS discovery supplies the readers and writers, and `ros_discovery_info` assigns them to nodes.
Without it, a participant counts as one node. If the upstream part of the graph does not fit into a
header, only the writer's own node is logged. If that does not fit either, the bridge warns, and the
search for causes stops at that node.
"""

import time
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import product
from typing import NamedTuple

from msgspec.structs import replace

from orderwire.bridges.dds import ros_nodes
from orderwire.bridges.dds.cyclone import Endpoint, Profile
from orderwire.bridges.report import Report
from orderwire.persistence.node_graph import (
    REPEAT_NS,
    Graph,
    GraphNode,
    Input,
    encode_graph,
    participant_of,
)

LINGER_S = 600.0
"""How long an endpoint stays after it has left, because a node may still use what it has read."""
DEPARTED_MAX = 1_024
NAMES_MAX = 16_384
"""Assignments to nodes that are remembered for endpoints which discovery has not reported yet."""
REPEAT_RATIO = 200
"""The header is also repeated after this many times its size in payloads, as on each image."""
_IGNORED = {"rt/clock", "rt/rosout", "rt/parameter_events", ros_nodes.TOPIC}
"""These would connect every node with every other."""
_TF_LISTENER = "/transform_listener_impl_"
"""tf2 reads /tf in a node of its own, on behalf of some other node in its process."""


class TopicRole(NamedTuple):
    """What the bridge does with a DDS topic."""

    name: str
    is_recorded: bool


class _NodeId(NamedTuple):
    participant: str
    name: str


@dataclass(slots=True)
class _Member:
    """A reader or writer."""

    endpoint: Endpoint
    writes: bool
    role: TopicRole
    node_name: str
    left_ns: int | None = None

    @property
    def node(self) -> _NodeId:
        return _NodeId(participant_of(self.endpoint.guid), self.node_name)


class NodeGraph:
    """Follows discovery. A writer that ROS 2 assigns to no node has its participant as node."""

    def __init__(
        self,
        role_of: Callable[[Profile], TopicRole | None],
        has_rows: Callable[[Profile], bool],
        report: Report,
    ) -> None:
        """`role_of` is `None` for a hidden topic. `has_rows`: a writer's samples reach a table."""
        self._role_of, self._has_rows, self._report = role_of, has_rows, report
        self._members: dict[str, _Member] = {}
        self._present: dict[int, _Member] = {}
        self._departed_s: OrderedDict[str, float] = OrderedDict()
        self._names: OrderedDict[str, str] = OrderedDict()
        self._edges: _Edges | None = None
        self._headers: dict[str, bytes] = {}

    def update(self, handle: int, endpoint: Endpoint | None, writes: bool) -> None:
        """Apply a result of `Node.discovered`."""
        if endpoint is None:
            if member := self._present.pop(handle, None):
                member.left_ns = time.time_ns()
                self._departed_s[member.endpoint.guid] = time.monotonic()
                self.invalidate()
        elif (writes or not endpoint.bridge) and (role := self._role_of(endpoint.profile)):
            guid = endpoint.guid
            known = self._members.get(guid)
            name = known.node_name if known else self._names.pop(guid, "")
            self._members[guid] = self._present[handle] = _Member(endpoint, writes, role, name)
            self._departed_s.pop(guid, None)
            self.invalidate()

    def assign(self, names: Mapping[str, str]) -> None:
        """Apply a result of `node_names`."""
        for guid, name in names.items():
            member = self._members.get(guid)
            if member is None:
                self._names[guid] = name
            elif member.node_name != name:
                member.node_name = name
                self.invalidate()
        while len(self._names) > NAMES_MAX:
            self._names.popitem(last=False)

    def expire(self, now_s: float) -> None:
        """Forget the endpoints that left long ago."""
        while self._departed_s:
            guid, left_s = next(iter(self._departed_s.items()))
            if now_s < left_s + LINGER_S and len(self._departed_s) <= DEPARTED_MAX:
                return
            del self._departed_s[guid], self._members[guid]
            self.invalidate()

    def header(self, writer: str) -> bytes:
        """Return the header for the writer with this GUID. It is empty if there is none."""
        value = self._headers.get(writer)
        if value is None:
            value = self._headers[writer] = self._encode(writer)
        return value

    def invalidate(self) -> None:
        """Build the headers again. Call it when the result of `has_rows` changes."""
        self._edges = None
        self._headers.clear()

    def _encode(self, writer: str) -> bytes:
        member = self._members.get(writer)
        if member is None or member.endpoint.bridge:
            return b""
        edges = self._edges = self._edges or _Edges(self._members, self._has_rows)
        node = member.node
        value = encode_graph(edges.upstream(node)) or encode_graph(edges.alone(node))
        if value is None:
            self._report.warn(
                f"the node that writes {member.role.name!r} reads too many topics to log them, so "
                "`orderwire lake causes` stops there"
            )
        return value or b""


class _Edges:
    """The inputs of the nodes, until the graph changes."""

    def __init__(self, members: Mapping[str, _Member], has_rows: Callable[[Profile], bool]) -> None:
        self._has_rows = has_rows
        self._writers: dict[str, list[_Member]] = defaultdict(list)
        self._readers: dict[str, list[_Member]] = defaultdict(list)
        self._known: dict[_NodeId, list[tuple[Input, list[_Member]]]] = {}
        for member in members.values():
            if member.writes:
                self._writers[member.role.name].append(member)
            elif member.endpoint.profile.topic not in _IGNORED:
                self._readers[member.node.participant].append(member)

    def alone(self, node: _NodeId) -> Graph:
        """Return a graph of only this node."""
        inputs = tuple(each for each, _ in self._inputs(node))
        return Graph((GraphNode(node.name, inputs),))

    def upstream(self, first: _NodeId) -> Graph:
        """Return a node, and the nodes that reach it through topics without rows."""
        order, nodes = [first], []
        indexes = {first: 0}
        for node in order:
            inputs = []
            for each, writers in self._inputs(node):
                for writer in writers:
                    if writer.node not in indexes:
                        indexes[writer.node] = len(order)
                        order.append(writer.node)
                described = {writer.endpoint.guid: indexes[writer.node] for writer in writers}
                inputs.append(replace(each, writers=described))
            nodes.append(GraphNode(node.name, tuple(inputs)))
        return Graph(tuple(nodes))

    def _inputs(self, node: _NodeId) -> list[tuple[Input, list[_Member]]]:
        if node not in self._known:
            by_topic = defaultdict(list)
            for reader in self._readers[node.participant]:
                if node.name in ("", reader.node_name) or _TF_LISTENER in reader.node_name:
                    by_topic[reader.role.name].append(reader)
            self._known[node] = [self._input(by_topic[topic]) for topic in sorted(by_topic)]
        return self._known[node]

    def _input(self, readers: list[_Member]) -> tuple[Input, list[_Member]]:
        """Describe one node's readers of a topic. Also return the writers without rows."""
        role, unmatched, without_rows = readers[0].role, [], []
        for writer in self._writers[role.name]:
            offered = writer.endpoint.profile
            if not any(_matches(offered, reader.endpoint.profile) for reader in readers):
                unmatched.append(writer.endpoint.guid)
            elif not self._has_rows(offered):
                without_rows.append(writer)
        left_ns = [reader.left_ns for reader in readers if reader.left_ns is not None]
        until_ns = max(left_ns) if len(left_ns) == len(readers) else None
        return Input(role.name, role.is_recorded, until_ns, tuple(unmatched)), without_rows


def _matches(writer: Profile, reader: Profile) -> bool:
    """False only if DDS cannot match them. With XTypes, types of different names may match."""
    partitions = product(writer.partitions or [""], reader.partitions or [""])
    return (
        writer.reliable >= reader.reliable
        and writer.durable >= reader.durable
        and writer.exclusive == reader.exclusive
        and any(a == b or fnmatchcase(a, b) or fnmatchcase(b, a) for a, b in partitions)
    )


class HeaderSchedule:
    """Chooses the samples of one writer that carry its header."""

    __slots__ = ("_bytes_left", "_header", "_timestamp")

    def __init__(self) -> None:
        self._header = b""
        self._timestamp = self._bytes_left = 0

    def is_due(self, header: bytes, timestamp: int, size: int) -> bool:
        """Return whether the next sample does, given its source timestamp and size."""
        self._bytes_left -= size
        is_recent = self._bytes_left > 0 and 0 <= timestamp - self._timestamp < REPEAT_NS
        if is_recent and header == self._header:
            return False
        self._header, self._timestamp = header, timestamp
        self._bytes_left = REPEAT_RATIO * len(header)
        return bool(header)
