"""The inputs of each node. A discovery event touches only the processes that it concerns."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from itertools import product
from typing import NamedTuple

from msgspec.structs import replace

from orderwire.recorder.dds import ros_nodes
from orderwire.recorder.dds.endpoints import DdsEndpoint, Profile
from orderwire.records.heartbeats import is_heartbeat
from orderwire.records.node_graph import LatchedWriter, NodeInput, participant_of

DEPARTED_READERS_MAX = 64
"""Per node."""
DEPARTED_WRITERS_MAX = 16
"""Per topic."""
DEPARTED_LATCHED_MAX = 4
"""Per reader. They never expire, because its node may still use their last messages."""
IGNORED = {"rt/clock", "rt/rosout", "rt/parameter_events", ros_nodes.TOPIC}
"""These would connect every node with every other."""
_TF_LISTENER = "/transform_listener_impl_"
"""tf2 reads /tf in a node of its own, on behalf of some other node in its process."""


class TopicRole(NamedTuple):
    """What the bridge does with a DDS topic."""

    name: str
    is_recorded: bool


class WriterOrigin(NamedTuple):
    """Identifies a group of writers that have the same inputs."""

    participant: str
    node_name: str
    is_latched: bool


@dataclass(slots=True, eq=False)
class GraphMember:
    """A reader or writer."""

    endpoint: DdsEndpoint
    writes: bool
    role: TopicRole
    node_name: str
    created_ns: int
    left_ns: int | None = None
    departed_latched: tuple["GraphMember", ...] = ()
    """Of a reader: the latched writers that have left while it was reading them."""

    @property
    def participant(self) -> str:
        """The id of the member's participant, which identifies its process."""
        return participant_of(self.endpoint.guid)

    @property
    def origin(self) -> WriterOrigin:
        """The origin of a member that is a writer."""
        return WriterOrigin(self.participant, self.node_name, self.endpoint.profile.durable)


class GraphEdge(NamedTuple):
    """An input, and those of its writers whose samples reach no table, by GUID."""

    input: NodeInput
    without_rows: dict[str, WriterOrigin]


class _Groups:
    """Members by a name, in the order of their last change."""

    def __init__(self) -> None:
        self.by_name: dict[str, dict[GraphMember, None]] = {}

    def of(self, name: str) -> Iterator[GraphMember]:
        return iter(self.by_name.get(name, ()))

    def add(self, name: str, member: GraphMember) -> None:
        self.by_name.setdefault(name, {})[member] = None

    def discard(self, name: str, member: GraphMember) -> None:
        group = self.by_name.get(name, {})
        group.pop(member, None)
        if not group:
            self.by_name.pop(name, None)

    def surplus(self, name: str, limit: int) -> list[GraphMember]:
        return list(self.of(name))[:-limit]


@dataclass(slots=True)
class _Process:
    """A participant with readers. They are grouped by node name."""

    readers: _Groups = field(default_factory=_Groups)
    departed: _Groups = field(default_factory=_Groups)
    edges: dict[tuple[str, str], GraphEdge] = field(default_factory=dict)
    """By node name and topic, until they change."""
    revision: int = 0


class GraphEdges:
    """Indexes the readers and writers. To change a member, discard it and add it again."""

    def __init__(self, has_rows: Callable[[Profile], bool]) -> None:
        self.revision = 0
        """Increases when the inputs of any node may have changed."""
        self._has_rows = has_rows
        self._processes: dict[str, _Process] = {}
        self._readers = _Groups()
        self._writers = _Groups()
        self._departed_writers = _Groups()

    def add(self, member: GraphMember) -> None:
        """Add a member. One that has left may displace the one that left first."""
        topic = member.role.name
        surplus = []
        if member.writes:
            self._writers.add(topic, member)
            if member.left_ns is not None:
                self._keep_if_latched(member)
                self._departed_writers.add(topic, member)
                surplus = self._departed_writers.surplus(topic, DEPARTED_WRITERS_MAX)
        else:
            self._readers.add(topic, member)
            process = self._processes.setdefault(member.participant, _Process())
            process.readers.add(member.node_name, member)
            if member.left_ns is not None:
                process.departed.add(member.node_name, member)
                surplus = process.departed.surplus(member.node_name, DEPARTED_READERS_MAX)
        self._touch(member)
        for each in surplus:
            self.discard(each)

    def discard(self, member: GraphMember) -> None:
        """Remove a member, if it is here."""
        self._touch(member)
        for by_topic in self._readers, self._writers, self._departed_writers:
            by_topic.discard(member.role.name, member)
        if process := self._processes.get(member.participant):
            process.readers.discard(member.node_name, member)
            process.departed.discard(member.node_name, member)
            if not process.readers.by_name:
                del self._processes[member.participant]

    def invalidate(self) -> None:
        """Compute all inputs again when they are needed."""
        self.revision += 1
        for process in self._processes.values():
            process.edges.clear()
            process.revision = self.revision

    def revision_of(self, participant: str) -> int:
        """Return a number that changes with the inputs of a participant's nodes."""
        process = self._processes.get(participant)
        return process.revision if process else 0

    def of(self, origin: WriterOrigin) -> list[GraphEdge]:
        """Return the inputs of the writers with this origin, sorted by topic."""
        process = self._processes.get(origin.participant)
        if process is None:
            return []
        edges = self._own_edges(process, origin.node_name)
        if origin.node_name:
            edges = edges + self._listener_edges(process, origin, edges)
        return sorted(edges, key=lambda edge: edge.input.topic)

    def _touch(self, member: GraphMember) -> None:
        for reader in self._readers.of(member.role.name) if member.writes else [member]:
            if process := self._processes.get(reader.participant):
                self.revision += 1
                process.revision = self.revision
                process.edges.pop((reader.node_name, reader.role.name), None)
                process.edges.pop(("", reader.role.name), None)

    def _keep_if_latched(self, writer: GraphMember) -> None:
        offered = writer.endpoint.profile
        if not offered.durable:
            return
        for reader in self._readers.of(writer.role.name):
            is_reading = reader.left_ns is None and _matches(offered, reader.endpoint.profile)
            if is_reading and writer not in reader.departed_latched:
                reader.departed_latched = (*reader.departed_latched, writer)[-DEPARTED_LATCHED_MAX:]

    def _own_edges(self, process: _Process, node_name: str) -> list[GraphEdge]:
        by_topic = defaultdict(list)
        for name in [node_name] if node_name else process.readers.by_name:
            for reader in process.readers.of(name):
                by_topic[reader.role.name].append(reader)
        for topic, readers in by_topic.items():
            if (node_name, topic) not in process.edges:
                process.edges[node_name, topic] = self._edge(readers)
        return [process.edges[node_name, topic] for topic in by_topic]

    def _listener_edges(
        self, process: _Process, origin: WriterOrigin, own: list[GraphEdge]
    ) -> list[GraphEdge]:
        """Return the inputs that the process's tf listeners add to a node's own.

        Discovery does not show which nodes own the listeners.
        """
        names = process.readers.by_name.keys()
        listeners = sorted(name for name in names if _TF_LISTENER in name)
        is_shared = bool(names - {"", origin.node_name, *listeners})
        is_static = origin.is_latched and all(edge.input.is_heartbeat for edge in own)
        if is_shared and is_static:  # such as a map server's map
            return []
        added = {}
        for listener in listeners:
            for each, without_rows in self._own_edges(process, listener):
                if each.topic not in added or each.until_ns is None:
                    marked = replace(each, is_from_listener=is_shared)
                    added[each.topic] = GraphEdge(marked, without_rows)
        for edge in own:
            added.pop(edge.input.topic, None)
        return list(added.values())

    def _edge(self, readers: list[GraphMember]) -> GraphEdge:
        """Describe one node's readers of a topic."""
        role = readers[0].role
        left_ns = [reader.left_ns for reader in readers if reader.left_ns is not None]
        until_ns = max(left_ns) if len(left_ns) == len(readers) else None
        writers = sorted(self._writers.of(role.name), key=lambda each: each.endpoint.guid)
        if _reads_heartbeats(readers[0], writers):
            return GraphEdge(
                NodeInput(role.name, role.is_recorded, until_ns, is_heartbeat=True), {}
            )

        requests = {reader.endpoint.profile for reader in readers}
        matched = []
        unmatched = []
        for writer in writers:
            if any(_matches(writer.endpoint.profile, each) for each in requests):
                matched.append(writer)
            else:
                unmatched.append(writer.endpoint.guid)
        latched = _latched_writers(readers, matched)
        described = NodeInput(
            role.name, role.is_recorded, until_ns, tuple(unmatched), latched=latched
        )
        if latched and not any(each.durable for each in requests):
            since_ns = min(reader.endpoint.created_ns for reader in readers)
            described = replace(described, since_ns=max(0, since_ns))
        without_rows = [each for each in matched if not self._has_rows(each.endpoint.profile)]
        return GraphEdge(described, {each.endpoint.guid: each.origin for each in without_rows})


def _reads_heartbeats(reader: GraphMember, writers: list[GraphMember]) -> bool:
    also_writes = any(
        each.node_name == reader.node_name and each.participant == reader.participant
        for each in writers
    )
    type_name = reader.endpoint.profile.type_name
    return is_heartbeat(reader.role.name, type_name, also_writes=also_writes)


def _latched_writers(
    readers: list[GraphMember], matched: list[GraphMember]
) -> tuple[LatchedWriter, ...]:
    writers = {each for each in matched if each.endpoint.profile.durable and each.left_ns is None}
    for reader in readers:
        writers.update(reader.departed_latched)
    described = [LatchedWriter(it.endpoint.guid, it.node_name, it.created_ns) for it in writers]
    return tuple(sorted(described, key=lambda each: each.guid))


def _matches(writer: Profile, reader: Profile) -> bool:
    """Return whether DDS may match a writer and a reader.

    The result is False only if DDS cannot match them. With XTypes, types of different names may
    match.
    """
    partitions = product(writer.partitions or [""], reader.partitions or [""])
    return (
        writer.reliable >= reader.reliable
        and writer.durable >= reader.durable
        and writer.exclusive == reader.exclusive
        and any(a == b or fnmatchcase(a, b) or fnmatchcase(b, a) for a, b in partitions)
    )
