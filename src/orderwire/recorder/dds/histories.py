"""Finds out what a late subscriber gets from each transient-local writer, by briefly being one.

Discovery leaves two questions open, and a further reader of the topic answers both:

- Fast DDS advertises no history depth. Once such a writer has sent a second sample, the reader
  counts its history. If that has every sample so far, it may not be full, and is counted again.
- A killed writer stays until its lease expires, long after a respawned node has replaced it. When a
  topic gets a new writer, the earlier ones therefore have to send their history again.
"""

import logging
import math
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

from orderwire.recorder.dds.cyclone import DdsNode, Local
from orderwire.recorder.dds.endpoints import FAST_DDS, Profile
from orderwire.recorder.dds.source import DdsSource
from orderwire.records.bridged import LATCHED_DEPTH_MAX
from orderwire.records.node_graph import participant_of

_LOG = logging.getLogger(__name__)

READERS_MAX = 32
"""Topics that are examined at once."""
RESPONSE_S = 2.0
"""A writer with a successor that has sent nothing for this long counts as gone, until it does."""
PATIENCE_S = 30.0
"""How long a reader waits for the last response."""
EXACT_DEPTH_MAX = 10
"""Beyond this, a history is counted again only once the writer's samples have doubled."""
_RENEWAL_S = 1.0
"""The least time between two readers of one topic."""
_READER_SAMPLES_MAX = 4 * LATCHED_DEPTH_MAX
_TRANSFORMS = "tf2_msgs::msg::dds_::TFMessage_"


@dataclass
class _Writer:
    """What is known about a durable writer. Times are values of `time.monotonic()`.

    - *Idle.* It becomes Due when a successor appears, or its samples reach `count_at`.
    - *Due.* It is Probed as soon as its topic can get a further reader.
    - *Probed* (`probed_at` is finite). A sample on that reader makes it Idle. If it has a successor
      and sends none within `RESPONSE_S`, it is Unresponsive.
    - *Unresponsive.* It counts as replaced, until it sends a sample or is discovered again.
    """

    depth: int
    count_at: float = math.inf
    """The sequence number from which its history is to be counted."""
    successor_at: float | None = None
    """When another writer of its topic appeared, if it has not responded since."""
    is_due: bool = False
    """Whether a new successor requires a probe."""
    probed_at: float = math.inf
    """Since when it has owed a response."""
    last: int = 0
    """Its sequence number when it was last probed."""
    is_unresponsive: bool = False
    has_left: bool = False


@dataclass
class _Probe:
    """A temporary reader of one topic, and the writers whose histories it still awaits."""

    reader: Local
    opened_at: float
    awaited: set[DdsSource]
    numbers: dict[bytes, set[int]] = field(default_factory=dict)
    """By the id of each awaited writer, the sequence numbers that have arrived."""


class Histories:
    """The depths of a bridge's durable writers, and which of them are gone despite their lease."""

    def __init__(self, node: DdsNode) -> None:
        self._node = node
        self._writers: dict[DdsSource, _Writer] = {}
        self._probes: dict[Profile, _Probe] = {}

    def depth(self, source: DdsSource) -> int:
        """Return how many of a writer's last samples a window may need."""
        return min(self._writers[source].depth, LATCHED_DEPTH_MAX)

    def replaced_at(self, source: DdsSource) -> float | None:
        """Return when a writer's successor appeared, if the writer has not responded since."""
        writer = self._writers[source]
        return writer.successor_at if writer.is_unresponsive else None

    def update(self, sources: Sequence[DdsSource]) -> None:
        """Examine these writers, and forget all others."""
        now_s = time.monotonic()
        new: dict[str, list[DdsSource]] = defaultdict(list)
        for source in sources:
            if source not in self._writers:
                new[source.name].append(source)
        self._writers = {each: self._writers.get(each) or _advertised(each) for each in sources}
        for profile, probe in list(self._probes.items()):
            self._take_responses(probe, now_s)
            if not probe.awaited or now_s > probe.opened_at + PATIENCE_S:
                self._node.delete(self._probes.pop(profile).reader)
        due: dict[Profile, set[DdsSource]] = defaultdict(set)
        for source, writer in self._writers.items():
            is_back = writer.has_left and source.left_at is None
            writer.has_left = source.left_at is not None
            if is_back or (writer.is_unresponsive and source.sequence > writer.last):
                _mark_as_responsive(writer)
            if source.left_at is None and _must_respond(source):
                _notice_successors(source, writer, new.get(source.name, ()))
                if writer.is_due or source.sequence >= writer.count_at:
                    due[source.endpoint.profile].add(source)
        for profile, awaited in due.items():
            self._probe(profile, awaited, now_s)

    def _probe(self, profile: Profile, sources: set[DdsSource], now_s: float) -> None:
        if (earlier := self._probes.get(profile)) is not None:
            if now_s < earlier.opened_at + _RENEWAL_S:
                return
            sources |= earlier.awaited
            self._node.delete(self._probes.pop(profile).reader)
        elif len(self._probes) >= READERS_MAX:
            return
        for source in sources:
            writer = self._writers[source]
            received = self._node.receiver.writer(source.writer)
            writer.last = source.sequence if received is None else received.sequence
            writer.probed_at = min(writer.probed_at, now_s)
            writer.is_due = False
            writer.count_at = math.inf
        try:
            reader = self._node.late_reader(profile, _READER_SAMPLES_MAX)
        except OSError as error:
            _LOG.warning("a window's latched messages may be incomplete or outdated: %s", error)
            return
        numbers: dict[bytes, set[int]] = {each.writer: set() for each in sources}
        self._probes[profile] = _Probe(reader, now_s, sources, numbers)

    def _take_responses(self, probe: _Probe, now_s: float) -> None:
        for *_, (writer_id, _, number, _, _) in self._node.take_labelled(probe.reader.id):
            if writer_id in probe.numbers:
                probe.numbers[writer_id].add(number)
        for source in list(probe.awaited):
            writer = self._writers.get(source)
            numbers = probe.numbers[source.writer]
            if writer is None or source.left_at is not None:
                is_settled = True
            elif numbers:
                _mark_as_responsive(writer)
                if (is_settled := max(numbers) >= writer.last) and _hides_depth(source):
                    _count(writer, sum(number <= writer.last for number in numbers))
            else:
                is_settled = False
                is_late = now_s >= writer.probed_at + RESPONSE_S
                writer.is_unresponsive = is_late and writer.successor_at is not None
            if is_settled:
                probe.awaited.remove(source)
                del probe.numbers[source.writer]


def _advertised(source: DdsSource) -> _Writer:
    """Any earlier message of transforms may have a further child frame, whatever the depth is."""
    endpoint = source.endpoint
    if endpoint.depth < 1 or endpoint.profile.type_name == _TRANSFORMS:
        return _Writer(LATCHED_DEPTH_MAX)
    return _Writer(endpoint.depth, count_at=2 if _hides_depth(source) else math.inf)


def _hides_depth(source: DdsSource) -> bool:
    endpoint = source.endpoint
    is_fast_dds = endpoint.depth == 1 and endpoint.guid.startswith(FAST_DDS)
    return is_fast_dds and endpoint.profile.type_name != _TRANSFORMS


def _must_respond(source: DdsSource) -> bool:
    """Return whether a writer is certain to send a new reader something while it lives."""
    profile = source.endpoint.profile
    may_lack_samples = profile.keyed or profile.exclusive or source.endpoint.has_lifespan
    return source.sequence > 0 and profile.reliable and not may_lack_samples


def _notice_successors(source: DdsSource, writer: _Writer, new: Sequence[DdsSource]) -> None:
    participant = participant_of(source.endpoint.guid)
    times_s = [
        each.found_at
        for each in new
        if each.found_at > source.found_at and participant_of(each.endpoint.guid) != participant
    ]
    if times_s and not writer.is_unresponsive:
        writer.successor_at = writer.successor_at or min(times_s)
        writer.is_due = True


def _mark_as_responsive(writer: _Writer) -> None:
    if not writer.is_due:  # otherwise it may have responded before its latest successor appeared
        writer.successor_at = None
    writer.probed_at = math.inf
    writer.is_unresponsive = False


def _count(writer: _Writer, held: int) -> None:
    if held < writer.last or held >= LATCHED_DEPTH_MAX:
        writer.depth = max(1, held)
    else:
        writer.depth = held if held <= EXACT_DEPTH_MAX else 2 * held - 1
        writer.count_at = writer.depth + 1
