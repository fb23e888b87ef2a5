"""What the bridge knows about a DDS writer that it reads."""

import time
from typing import TypeAlias

from orderwire.base import NS_PER_S
from orderwire.recorder.dds.cyclone import MATCH_S
from orderwire.recorder.dds.endpoints import DdsEndpoint, writer_id
from orderwire.recorder.dds.graph import HeaderSchedule
from orderwire.recorder.dds.naming import WriterType
from orderwire.recorder.dds.readers import DdsReader
from orderwire.recorder.dds.receiver import Taken
from orderwire.recorder.inbound import InboundChannel, Shortcut

_WAIT_NS = 10 * NS_PER_S


class DdsSource:
    """The state of one remote DDS writer that the bridge reads.

    `Incoming` leads it through these states:

    1. *Discovered.* Its own reader has not delivered yet. Samples from other readers are forwarded,
       or wait in `early` if it is durable. A rejoin returns it to this state.
    2. *Started*, with the first new sample from its own reader. Other readers' copies are skipped.
    3. *Left* (`left_at`), when discovery reports that. Its last samples may still arrive.
    4. *Accounted* (`is_accounted`), `MATCH_S` later. It is forgotten after `FORGET_S`.

    A writer that is discovered again before it is forgotten continues where it was.
    """

    __slots__ = (
        "arrived",
        "channel",
        "check_at",
        "definition",
        "early",
        "endpoint",
        "found_at",
        "graph_schedule",
        "instances",
        "is_accounted",
        "is_of_starting_node",
        "key",
        "left_at",
        "live_copy",
        "missing",
        "name",
        "number_format",
        "plain",
        "reader",
        "reader_id",
        "released",
        "sequence",
        "shortcut",
        "start_ends_at",
        "started",
        "timestamp",
        "via",
        "waits",
        "was_found_late",
        "was_unmatched",
        "writer",
    )

    def __init__(
        self,
        name: str,
        endpoint: DdsEndpoint,
        reader: DdsReader,
        definition: WriterType,
        channel: InboundChannel,
        via: bytes,
    ) -> None:
        self.name = name
        """Its topic in Orderwire, without the prefix."""
        self.definition = definition
        self.endpoint = endpoint
        self.reader = reader
        self.channel = channel
        self.via = via
        """The value of the `VIA` header of its samples."""
        self.waits = endpoint.profile.reliable and endpoint.depth < 1 and not endpoint.has_lifespan
        """Whether it blocks for a full reader, instead of overwriting or dropping samples."""
        self.shortcut: Shortcut | None = None
        """For `Inbound.write_directly` to its channel, if that is possible."""
        self.reader_id = reader.id
        self.key = endpoint.guid.encode() if endpoint.profile.durable else None
        """Gives each writer of a topic such as /tf_static its own last value."""
        self.number_format = endpoint.guid.encode() + b":%d"
        """Makes the value of `DDS.number_header` from a sequence number."""
        self.graph_schedule = HeaderSchedule()
        self.instances = False
        """Whether each of its DDS keys also has its own last value."""
        self.sequence = 0
        """Of the last sample that was forwarded."""
        self.released = 0
        """The same, once the merge has released it."""
        self.writer = writer_id(endpoint.guid)
        """Its id for the `DdsReceiver`."""
        self.missing = 0
        """From the label of its last sample."""
        self.arrived = 0
        """Its samples that had reached Cyclone at the previous check."""
        self.early: list[Taken] = []
        """A durable writer's samples from a volatile reader, in case it never matches its own."""
        self.timestamp = -1
        """The highest so far. The merge uses it, so that a clock step cannot reorder a writer."""
        self.plain = False
        """Whether its samples need none of the checks of `Incoming._admit`."""
        self.started = False
        self.found_at = time.monotonic()
        self.was_found_late = False
        """Whether the bridge had finished starting by then."""
        self.is_of_starting_node = False
        """Whether it was created together with a ROS 2 node; see `node_starts`."""
        self.start_ends_at: float | None = None
        """When such a writer must have matched. `None` once that has been checked."""
        self.live_copy: InboundChannel | None = None
        """Has its logged last values with their late definition, until it sends another."""
        self.check_at = self.found_at + MATCH_S
        """When to check that its reader matches it; infinite once that is decided."""
        self.was_unmatched = False
        """Whether a check has found that its reader does not match it."""
        self.is_accounted = False
        """Whether it has left, and its last samples have been forwarded or reported."""
        self.left_at: float | None = None

    def created_s(self, timestamp_ns: int) -> float:
        """Return when the writer was created, given the timestamp of a sample that is new.

        Both times are from the writer's clock, unless its application sets the timestamps. If this
        host's clock is a little later, the sample may have waited, so the greater age counts.
        """
        created_ns = self.endpoint.created_ns
        now_ns = time.time_ns()
        if timestamp_ns >= created_ns and not 0 <= now_ns - timestamp_ns <= _WAIT_NS:
            now_ns = timestamp_ns
        return min(self.found_at, time.monotonic() - (now_ns - created_ns) / NS_PER_S)


Merged: TypeAlias = tuple[DdsSource, bytes, bytes | None, int, int]
"""A sample's writer, data, key, source timestamp and sequence number."""
