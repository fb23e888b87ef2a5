"""Which robot publishes which message, and when."""

from collections import Counter

import msgspec
import numpy as np
from msgspec.structs import replace
from robot_harness import layout

from fleet_harness import recording
from fleet_harness.messages import HEADER_BYTES, Template, noise

ROBOTS = [f"fleet/r{number}" for number in range(1, 21)]
BRIDGED = range(4)
"""The indexes of the robots with a real bridge."""
MODEL = 3
MIRRORED = range(4, len(ROBOTS))
"""These robots follow the schedule and the records of `MODEL`."""
ALARMED = range(3)
"""The robots whose e-stop can be pressed."""
UPDATED = (1, 2)
"""The robots whose arm has the second version of its message type."""
SCANNING, REMOTE, STOLEN = ALARMED
"""In a disrupted run, these publish the large clouds, lose their uplink and are revoked."""
RECORD_MIB = 64
"""The highest `record-mib` that a bridge takes."""
CLOUDS = "/points"
CLOUD_BYTES = (RECORD_MIB << 20) - (16 << 10), RECORD_MIB << 20
"""With their other fields and their headers, only the first of these fits in a record."""
SHARE = 0.2
"""A robot's full rate, as a share of the reference robot's."""
JOURNAL = "journal.json"
HOST_DIGITS = 8
_FRAMES_SHARE = 0.2
"""The cameras are slower still, because their frames mostly cost the robots' CPU time."""
_PROCESS_DIGITS = 24
_JITTER_NS = 10**6
_FIRST_NS = 10**9
"""Every writer publishes within this time, so that a short run has the full width."""
_ONCE_NS = 10**18
_NEVER_NS = 2**62


class Alarm(msgspec.Struct):
    """A message of the e-stop that is true."""

    robot: int
    time_ns: int


class Journal(msgspec.Struct):
    """What the robots have published."""

    start_ns: int
    rate: float
    has_clouds: bool = False
    """Whether `SCANNING` has a writer for each of `CLOUD_BYTES`."""
    clouds_ns: int = _NEVER_NS
    """When they publish their only messages."""
    revoked_ns: dict[int, int] = {}
    """A time after each revocation, by robot."""
    end_ns: int = 0
    counts: dict[str, int] = {}
    """The messages of each DDS writer, by GUID."""
    alarms: list[Alarm] = []
    late_s: float = 0
    """The longest time by which the robots fell behind their schedule."""


def read_journal(folder):
    return msgspec.json.decode((folder / JOURNAL).read_bytes(), type=Journal)


def host_id(robot):
    """Return how the GUIDs of a robot's writers begin."""
    return f"010fab{robot:02x}"


class Feed:
    """A recorded writer, on all robots that have it. Its methods take arrays."""

    def __init__(self, writer, robots, hertz, journal):
        self.writer = writer
        self.robots = np.array(robots)
        self.hertz = hertz
        self.is_kept = writer.topic.startswith("/camera/")
        self.is_refused = len(writer.first) > RECORD_MIB << 20
        self.template = Template(writer.schema, writer.first)
        self._journal = journal
        self._period_ns = round(10**9 / hertz) if hertz else _ONCE_NS
        random = np.random.default_rng(int(writer.guid, 16))
        self._phases_ns = random.integers(min(self._period_ns, _FIRST_NS), size=len(ROBOTS))
        self._phases_ns[MIRRORED] = self._phases_ns[MODEL]

    def guid(self, robot):
        return host_id(robot) + self.writer.guid[HOST_DIGITS:]

    def counts(self, now_ns):
        """Return how many messages each of `robots` has published by then."""
        elapsed_ns = now_ns - self._journal.start_ns - self._phases_ns[self.robots]
        return np.maximum(0, elapsed_ns // self._period_ns + 1)

    def between(self, before, after):
        """Return the robots and numbers of the messages between two results of `counts`."""
        added = after - before
        numbers = np.arange(1, added.sum() + 1) + np.repeat(after - added.cumsum(), added)
        return np.repeat(self.robots, added), numbers

    def times_ns(self, robots, numbers):
        due_ns = self._journal.start_ns + self._phases_ns[robots] + (numbers - 1) * self._period_ns
        return due_ns - (noise(due_ns + robots, 1)[:, 0] % _JITTER_NS).astype(np.int64)

    def bodies(self, times_ns):
        bodies = self.template.bodies(times_ns)
        if self.writer.topic == layout.E_STOP:
            bodies[:, 0] = np.isin(times_ns, [each.time_ns for each in self._journal.alarms])
        return bodies


class LargeCloud(Feed):
    """One message of a further writer, whose points do not compress."""

    def __init__(self, writers, size, journal):
        [model] = [each for each in writers if each.topic == CLOUDS]
        start, _, count = Template(model.schema, model.first).fields["data"]
        start += HEADER_BYTES
        points = size.to_bytes(4, "little") + bytes(size)
        first = model.first[: start - 4] + points + model.first[start + count :]
        guid = f"{_process(model)}{size:08x}"
        super().__init__(replace(model, guid=guid, first=first), [SCANNING], 0, journal)

    def counts(self, now_ns):
        return np.array([int(now_ns >= self._journal.clouds_ns)])

    def times_ns(self, robots, numbers):
        return np.full(len(robots), self._journal.clouds_ns)


def feeds(journal):
    writers = recording.load()
    robots = _robots_by_process(writers)
    copies = Counter(each.topic for each in writers if 0 in robots[_process(each)])
    hertz = _hertz_by_topic(journal.rate)
    return [
        Feed(each, robots[_process(each)], hertz[each.topic] / copies[each.topic], journal)
        for each in writers
    ] + [LargeCloud(writers, size, journal) for size in CLOUD_BYTES if journal.has_clouds]


def _process(writer):
    return writer.guid[:_PROCESS_DIGITS]


def _robots_by_process(writers):
    """The recording has the arm's process twice: before and after its update."""
    everywhere = range(len(ROBOTS))
    old, new = dict.fromkeys(_process(each) for each in writers if each.schema.name == layout.MOTOR)
    robots = dict.fromkeys(map(_process, writers), everywhere)
    robots[old] = [robot for robot in everywhere if robot not in UPDATED]
    robots[new] = UPDATED
    return robots


def _hertz_by_topic(rate):
    """The e-stop always has its full rate, so that an alarm need not wait."""
    hertz = Counter({f"{layout.ACTION}/_action/feedback": layout.FEEDBACK_HERTZ * SHARE * rate})
    for nodes in layout.PROCESSES.values():
        for name, node in nodes.items():
            for output in node.outputs:
                share = SHARE if output.topic == layout.E_STOP else SHARE * rate
                hertz[output.topic.replace("~", f"/{name}")] += output.hertz * share
    hertz[layout.FRAMES] *= _FRAMES_SHARE
    return hertz
