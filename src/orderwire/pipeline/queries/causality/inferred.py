"""Infers the causes of DDS samples from the node graph and the source timestamps.

A message may depend on each earlier message of a writer that its node reads. The chain takes the
latest of each writer, and visits each input of a node once, so it ends also in a control loop.
It also ends at a latched message from before the window.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from orderwire.pipeline.queries.causality.findings import (
    HOPS_MAX,
    CauseFindings,
    CauseLink,
    LeftOut,
    small_frame,
)
from orderwire.pipeline.queries.causality.latched import Latched, LatchedRequest, search_latched
from orderwire.pipeline.queries.causality.messages import GRAPHED, CausalRow, TimeWindows
from orderwire.records.heartbeats import is_heartbeat
from orderwire.records.node_graph import Graph, NodeInput, decode_graph, participant_of


class _Visit(NamedTuple):
    """A node whose inputs up to a time are wanted."""

    reader: CauseLink
    """Its message, or the next one downstream if its topic has no rows."""
    writer: str
    graph: Graph
    position: int
    """Of the node in the graph."""
    hops: int
    end_ns: int

    @property
    def name(self) -> str:
        return _node_label(self.graph.nodes[self.position].name, self.writer)


def _node_label(name: str, writer: str) -> str:
    return name or f"participant {participant_of(writer)}"


class _Edge(NamedTuple):
    visit: _Visit
    input: NodeInput

    @property
    def end_ns(self) -> int:
        return min(self.visit.end_ns, self.input.until_ns or self.visit.end_ns)

    def latched_requests(self, recent: list[CausalRow]) -> list[LatchedRequest]:
        """Return the requests for latched messages before the window, given those within it."""
        common = self.input.topic, self.visit.reader.message, self.end_ns
        if not self.input.is_recorded:
            return []
        if not self.visit.graph.revision:
            may_be_latched = not recent or any(each.is_latched for each in recent)
            return [LatchedRequest(*common, None)] if may_be_latched else []
        found = {each.writer for each in recent}
        return [
            LatchedRequest(*common, each) for each in self.input.latched if each.guid not in found
        ]


def _node_names(writer: str, graph: Graph) -> dict[str, str]:
    """Return the node names of a graph's own writer and of its upstream writers, by GUID."""
    positions = {writer: 0}
    for node in graph.nodes:
        for each in node.inputs:
            positions.update(each.writers)
    return {guid: graph.nodes[position].name for guid, position in positions.items()}


def _with_late_names(writer: str, changes: list[tuple[int, Graph]]) -> list[tuple[int, Graph]]:
    """Replace each graph that lacks a known node name by the next complete one, or drop it.

    When a node or the bridge starts, samples can arrive before ROS 2 has named their node or a node
    upstream of it. Until then, the graph gives that node the inputs of its whole process.
    """
    named = {
        guid for _, graph in changes for guid, name in _node_names(writer, graph).items() if name
    }
    newest_first = []
    complete = None
    for time_ns, graph in reversed(changes):
        unnamed = {guid for guid, name in _node_names(writer, graph).items() if not name}
        if unnamed.isdisjoint(named):
            complete = graph
        if complete is not None:
            newest_first.append((time_ns, complete))
    return newest_first[::-1] or changes


class _Graphs:
    """The graphs that each writer's samples carry."""

    def __init__(self, windows: TimeWindows) -> None:
        self._windows = windows
        self._topics: set[str] = set()
        self._changes: dict[tuple[str, str], list[tuple[int, Graph]]] = defaultdict(list)

    def load(self, messages: Iterable[CausalRow]) -> None:
        """Read the graphs on the topics of these messages, unless they have been read before."""
        topics = {each.topic for each in messages if each.kind == GRAPHED} - self._topics
        if not topics:
            return
        self._topics |= topics
        previous = "lag(graph) over (partition by topic, writer order by time_ns)"
        changes = (
            self._windows.of_topics(topics)
            .where("graph is not null")
            .selectExpr("time_ns", "topic", "writer", "graph", f"{previous} as previous")
            .where("graph is distinct from previous")
            .drop("previous")
        )
        logged = defaultdict(list)
        for time_ns, topic, writer, value in sorted(changes.collect()):
            if graph := decode_graph(bytes(value)):
                logged[topic, writer].append((time_ns, graph))
        for (topic, writer), graphs in logged.items():
            self._changes[topic, writer] = _with_late_names(writer, graphs)

    def since(self, message: CausalRow, start_ns: int) -> list[Graph]:
        """Return the writer's graphs from a time up to this message, or else the next one."""
        changes = self._changes[message.topic, message.writer]
        times = [time_ns for time_ns, _ in changes]
        last = max(0, bisect_right(times, message.time_ns) - 1)
        first = min(last, max(0, bisect_right(times, start_ns) - 1))
        return [graph for _, graph in changes[first : last + 1]]

    def node_name(self, message: CausalRow) -> str:
        """Return the name of a message's ROS 2 node, or an empty one."""
        graphs = self.since(message, message.time_ns)
        return graphs[0].nodes[0].name if graphs else ""

    def is_replaced(self, message: CausalRow, later: CausalRow) -> bool:
        """Return whether a later message is from the same ROS 2 node after a restart."""
        old = self.since(message, message.time_ns)
        new = self.since(later, later.time_ns)
        if not (old and new) or participant_of(message.writer) == participant_of(later.writer):
            return False
        started_ns, _ = self._changes[later.topic, later.writer][0]
        name = old[0].nodes[0].name
        return bool(name) and name == new[0].nodes[0].name and message.time_ns < started_ns


class InferredSearch:
    """Follows the node graph upstream from messages to their inferred causes.

    It takes two Spark jobs per hop. The driver receives one message per edge and writer.
    """

    def __init__(
        self, windows: TimeWindows, findings: CauseFindings, *, is_exhaustive: bool
    ) -> None:
        self._windows = windows
        self._findings = findings
        self._is_exhaustive = is_exhaustive
        self._graphs = _Graphs(windows)
        self._visited: dict[tuple[object, ...], int] = {}
        """The time up to which each edge has been read."""
        self._reached: list[tuple[CauseLink, int]] = []
        """The latest message of each edge and writer, with its hops."""

    def follow(self, links: list[CauseLink]) -> None:
        """Add the chains of these messages to the findings."""
        self._graphs.load(link.message for link in links)
        visits = []
        for link in links:
            own = self._visits(link, link.message.time_ns)
            if not own:
                self._findings.warn(link.message.topic, "no_graph")
            elif not link.hops:
                link.basis = "inferred"
            visits += own
        while edges := self._unvisited(visits):
            latest = self._latest_messages(edges)
            self._graphs.load(message for messages in latest for message in messages)
            recent = []
            for edge, messages in zip(edges, latest, strict=True):
                if not edge.visit.graph.revision and self._shows_heartbeats(edge, messages):
                    self._findings.left_out.add(LeftOut(edge.input.topic, "heartbeat"))
                else:
                    recent.append((edge, messages, edge.latched_requests(messages)))
            search_latched(self._windows, [each for *_, requests in recent for each in requests])
            visits = []
            for edge, messages, requests in recent:
                visits += self._cross(edge, messages, self._older(edge, messages, requests))

    def all_rows(self) -> Iterator[DataFrame]:
        """Yield the messages of the upstream writers within each effect's window."""
        if not self._reached:
            return
        spans = [
            (
                link.effect.id,
                link.message.topic,
                link.message.writer,
                link.node,
                hops,
                min(self._windows.start_ns(link.effect), link.message.time_ns),
                link.message.time_ns,
            )
            for link, hops in self._reached
        ]
        texts = dict.fromkeys(("effect", "topic", "writer", "node"), "string")
        wanted = small_frame(
            self._windows.spark, spans, **texts, hops="int32", start_ns="int64", end_ns="int64"
        )
        yield (
            self._windows.of_topics({link.message.topic for link, _ in self._reached})
            .join(wanted, ["topic", "writer"])
            .where("time_ns between start_ns and end_ns and id != effect")
            .withColumn("basis", F.lit("inferred"))
        )

    def _visits(self, link: CauseLink, end_ns: int, edge: _Edge | None = None) -> list[_Visit]:
        """Return the visits to a message's node, and give the link that node's name."""
        message = link.message
        start_ns = self._windows.start_ns(link.effect)
        if not self._is_exhaustive:
            start_ns = end_ns = message.time_ns
        nodes = [(graph, 0) for graph in self._graphs.since(message, start_ns)]
        if not nodes and edge is not None and message.writer in edge.input.writers:
            nodes = [(edge.visit.graph, edge.input.writers[message.writer])]
        visits = [_Visit(link, message.writer, *node, link.hops, end_ns) for node in nodes]
        if visits:
            link.node = visits[-1].name
        return visits

    def _unvisited(self, visits: list[_Visit]) -> list[_Edge]:
        edges = []
        for visit in sorted(visits, key=lambda each: -each.end_ns):
            effect = visit.reader.effect
            for each in visit.graph.nodes[visit.position].inputs:
                if self._findings.excludes(each.topic, visit.reader.message.domain):
                    continue
                if each.is_heartbeat:
                    self._findings.left_out.add(LeftOut(each.topic, "heartbeat"))
                    continue
                edge = _Edge(visit, each)
                node = participant_of(visit.writer), visit.name
                key = effect, node, each.topic, each.unmatched, each.latched, *each.writers
                if not self._is_exhaustive:
                    key = effect, node, each.topic
                read_ns = self._visited.get(key)
                is_new = read_ns is None or (self._is_exhaustive and read_ns < edge.end_ns)
                if visit.hops >= HOPS_MAX:
                    self._findings.warn(each.topic, "too_deep")
                elif is_new:
                    self._visited[key] = edge.end_ns
                    edges.append(edge)
        return edges

    def _latest_messages(self, edges: list[_Edge]) -> list[list[CausalRow]]:
        """Return for each edge the latest message of each matched writer."""
        windows = self._windows
        bounds = [
            (
                at,
                edge.input.topic,
                edge.visit.reader.message.domain,
                edge.visit.reader.message.id,
                edge.visit.reader.effect.id,
                windows.start_ns(edge.visit.reader.effect),
                edge.end_ns,
            )
            for at, edge in enumerate(edges)
        ]
        texts = dict.fromkeys(("topic", "reader_domain", "reader", "effect"), "string")
        wanted = small_frame(
            windows.spark, bounds, edge="int32", **texts, start_ns="int64", end_ns="int64"
        )
        latest = (
            windows.of_topics({edge.input.topic for edge in edges})
            .join(wanted, "topic")
            .where("time_ns between start_ns and end_ns and id not in (reader, effect)")
            # The others are commands that a bridge sends into the domain, and rows from bags.
            .where(f"domain = reader_domain or kind != '{GRAPHED}'")
            .groupBy("edge", "writer")
            .agg(F.max(F.struct(*CausalRow._fields)))
        )
        found: list[list[CausalRow]] = [[] for _ in edges]
        for at, writer, message in sorted(latest.collect()):
            if writer not in edges[at].input.unmatched:
                found[at].append(CausalRow(*message))
        return found

    def _shows_heartbeats(self, edge: _Edge, messages: list[CausalRow]) -> bool:
        """Return whether an edge's messages are heartbeats.

        The bridge would have marked them in a graph of a later revision.
        """
        visit = edge.visit
        nodes = {_node_label(self._graphs.node_name(each), each.writer) for each in messages}
        also_writes = visit.name in nodes or visit.position in edge.input.writers.values()
        type_name = max((each.type_name for each in messages), default="")
        return is_heartbeat(edge.input.topic, type_name, also_writes=also_writes)

    def _older(
        self, edge: _Edge, recent: list[CausalRow], requests: list[LatchedRequest]
    ) -> list[Latched]:
        """Return the latched messages from before the window that the node may still hold."""
        found = [each for request in requests for each in request.result()]
        if (found or recent) and any(request.is_cut_short for request in requests):
            self._findings.warn(edge.input.topic, "latched_limit")
        others = found + [Latched(each, self._graphs.node_name(each)) for each in recent]
        skipped = {*edge.input.unmatched, *(each.writer for each in recent)}
        reader = edge.visit.reader
        return [
            each
            for each in found
            if each.message.writer not in skipped and each.message.time_ns >= edge.input.since_ns
            if each.message.id not in (reader.message.id, reader.effect.id)
            if not any(map(each.is_replaced_by, others))
        ]

    def _cross(
        self, edge: _Edge, messages: list[CausalRow], older: list[Latched]
    ) -> Iterator[_Visit]:
        """Add an edge's messages to the findings, and yield the visits to their nodes."""
        visit = edge.visit
        topic = edge.input.topic
        hops = edge.visit.hops + 1
        if messages or edge.input.is_recorded:
            self._findings.topics.add((visit.reader.effect, topic))
        if edge.input.is_from_listener and (messages or older):
            self._findings.warn(topic, "listener")
        for message, node in older:
            self._windows.include(message)
            self._findings.latched.add(message.id)
            link = self._findings.add(visit.reader, message, hops, "inferred")
            link.node = _node_label(node, message.writer)
            self._reached.append((link, hops))
        if not (messages or older):
            missing = "no_latched" if edge.input.latched else "no_rows"
            self._findings.warn(topic, missing if edge.input.is_recorded else "unrecorded")
            for writer, position in edge.input.writers.items():
                yield _Visit(visit.reader, writer, visit.graph, position, hops, edge.end_ns)
        for message in messages:
            is_replaced = any(self._graphs.is_replaced(message, other) for other in messages)
            if is_replaced and not self._is_exhaustive:
                continue
            link = self._findings.add(visit.reader, message, hops, "inferred")
            self._reached.append((link, hops))
            further = self._visits(link, edge.end_ns, edge)
            if not further:
                self._findings.warn(topic, "no_graph" if message.kind == GRAPHED else "not_dds")
            yield from further
