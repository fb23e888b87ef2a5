"""Finds the latched inputs from before the window, such as a map.

It reads backwards in growing steps, and stops at a writer's last message or at its creation.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from pyspark.sql import functions as F

from orderwire.base import NS_PER_S
from orderwire.pipeline.queries.causality.findings import small_frame
from orderwire.pipeline.queries.causality.messages import DELAY_NS, GRAPHED, CausalRow, TimeWindows
from orderwire.records.node_graph import LatchedWriter, decode_graph, participant_of

FIRST_STEP_NS = 3_600 * NS_PER_S
STEP_FACTOR = 8
UNNAMED_ROWS_MAX = 5_000_000
"""In the files of one step, if the graph does not name the writers."""


class Latched(NamedTuple):
    """A writer's last message."""

    message: CausalRow
    node: str

    def is_replaced_by(self, later: "Latched") -> bool:
        """Return whether `later` is from the same ROS 2 node after a restart."""
        old = self.message
        new = later.message
        is_restart = participant_of(old.writer) != participant_of(new.writer) and old < new
        return is_restart and bool(self.node) and self.node == later.node


@dataclass
class LatchedRequest:
    """The last latched messages of a topic up to a source time."""

    topic: str
    reader: CausalRow
    end_ns: int
    writer: LatchedWriter | None
    """`None` for a graph of revision 0. The writers of the bridge's last run then count: each run
    logs the present latched messages again, in a new stream."""
    found: list[Latched] = field(default_factory=list)
    is_cut_short: bool = False

    @property
    def is_answered(self) -> bool:
        """Whether earlier rows cannot change the result."""
        if self.writer is not None or not self.found:
            return bool(self.found)
        messages = [each.message for each in self.found]
        has_earlier_run = len({each.stream for each in messages}) > 1
        return has_earlier_run or not any(each.is_latched for each in messages)

    @property
    def oldest_ns(self) -> int:
        """The earliest record time to read. The robot's clock may be ahead of the log's."""
        if self.writer is None:
            return 0
        ahead_ns = max(0, self.reader.time_ns - self.reader.record_ns)
        return max(0, self.writer.created_ns - ahead_ns - DELAY_NS)

    def interval(self, near_ns: int, far_ns: int) -> tuple[int, int]:
        """Return the record times between two distances from the reader's message."""
        newest_ns = self.reader.record_ns + DELAY_NS
        return max(self.oldest_ns, newest_ns - far_ns), newest_ns - near_ns

    def result(self) -> list[Latched]:
        """Return one message per writer."""
        if not self.found:
            return []
        if self.writer is not None:
            message, node = max(self.found)
            return [Latched(message, self.writer.node or node)]
        last_run = max(self.found, key=lambda each: each.message.record_ns).message.stream
        by_writer = {
            each.message.writer: each
            for each in sorted(self.found)
            if each.message.is_latched and each.message.stream == last_run
        }
        return list(by_writer.values())


def search_latched(windows: TimeWindows, requests: list[LatchedRequest]) -> None:
    """Answer the requests, with one Spark job per step that has files."""
    near_ns = 0
    far_ns = FIRST_STEP_NS
    while requests:
        unfinished = []
        step = []
        for request in requests:
            start_ns, end_ns = request.interval(near_ns, far_ns)
            if request.is_answered or start_ns > end_ns:
                continue
            rows = windows.row_count(request.topic, start_ns, end_ns)
            if request.writer is None and rows > UNNAMED_ROWS_MAX:
                request.is_cut_short = True
                continue
            unfinished.append(request)
            if rows:
                step.append(request)
        if step:
            _read(windows, step, near_ns, far_ns)
        requests = unfinished
        near_ns = far_ns
        far_ns = far_ns * STEP_FACTOR


def _read(windows: TimeWindows, requests: list[LatchedRequest], near_ns: int, far_ns: int) -> None:
    bounds = [
        (
            at,
            each.topic,
            each.reader.domain,
            each.writer and each.writer.guid,
            each.end_ns,
            each.interval(near_ns, far_ns)[0],
            each.reader.record_ns + DELAY_NS,
        )
        for at, each in enumerate(requests)
    ]
    texts = dict.fromkeys(("topic", "domain", "named"), "string")
    times = dict.fromkeys(("end_ns", "first_record_ns", "last_record_ns"), "int64")
    wanted = small_frame(windows.spark, bounds, request="int32", **texts, **times)
    writers = [each.writer.guid for each in requests if each.writer]
    rows = windows.during(
        [(each.topic, each.interval(near_ns, far_ns)) for each in requests],
        writers if len(writers) == len(requests) else (),
    )
    latest = (
        rows.join(wanted, ["topic", "domain"])
        .where(f"kind = '{GRAPHED}' and time_ns <= end_ns and record_ns >= first_record_ns")
        .where("writer = named or (named is null and record_ns <= last_record_ns)")
        .groupBy("request", "writer", "stream")
        .agg(
            F.max(F.struct(*CausalRow._fields)),
            F.expr("max_by(graph, time_ns) filter (where graph is not null)"),
        )
    )
    for at, _, _, message, header in latest.collect():
        graph = decode_graph(bytes(header or b""))
        node = graph.nodes[0].name if graph else ""
        requests[at].found.append(Latched(CausalRow(*message), node))
