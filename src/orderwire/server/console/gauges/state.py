"""The latest values and their times, and the file that keeps them across restarts.

Ages are measured on a timeline of this process that never steps. A record's timestamp comes from
its writer's clock, which may be wrong. It is therefore used only relative to the previous one of
its series: that dates a value which arrives late, from a spool or after a restart.
"""

import logging
import time
from pathlib import Path
from typing import Literal

import msgspec

from orderwire.base import NS_PER_MS
from orderwire.base.files import write_atomically
from orderwire.base.parsing import UNREADABLE

_LOG = logging.getLogger(__name__)

AHEAD_MS_MAX = 300_000
"""A time that is further ahead of its reference does not count as later than a correct one."""
SENSOR_MARK = "\0"
_PACE_TOLERANCE = 0.25


class NodePlace(msgspec.Struct, array_like=True, gc=False):
    """A Sparkplug message's place among those of its node. See `births.NodeEvent`."""

    at: tuple[int, int, int]
    session: int | None = None
    seq: int | None = None
    order: str | None = None
    partition: str = ""
    """As TOPIC/NUMBER."""
    offset: int = 0
    read_ms: int = 0


class GaugeReading(msgspec.Struct, array_like=True, gc=False):
    """The latest number in one field of one topic."""

    topic: str
    field: str
    """For a sensor that names itself, `SENSOR_MARK` and the labels of its tags follow."""
    value: float
    partition: int
    timestamp_ms: int
    """Of the Kafka record."""
    read_ms: int
    """When the record was read."""
    time_ms: int
    """When the value was written, as far as that can be known."""
    place: NodePlace | None = None


class GaugePosition(msgspec.Struct, array_like=True):
    """The next record to read."""

    kafka_topic: str
    partition: int
    offset: int


class GaugeState(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The content of the file."""

    version: Literal[1]
    gauges: list[str]
    saved_ms: int
    wall_ms: int
    """The host's clock at `saved_ms`."""
    positions: list[GaugePosition]
    readings: list[GaugeReading]
    lists: list[str] = []
    events: dict[str, list[NodePlace]] = {}
    """Sparkplug's latest births and deaths, by topic."""


class GaugeTimeline:
    """Milliseconds that continue from a saved state, whatever the host's clock does."""

    def __init__(self, state: GaugeState | None) -> None:
        now_ms = wall_ms()
        if state is not None:
            now_ms = state.saved_ms + max(0, now_ms - state.wall_ms)
        self._origin_ms = now_ms - time.monotonic_ns() // NS_PER_MS

    def now_ms(self) -> int:
        """Return the current time on this timeline."""
        return self._origin_ms + time.monotonic_ns() // NS_PER_MS


class GaugePass(msgspec.Struct, frozen=True):
    """One read of the records that have arrived since the previous one."""

    now_ms: int
    wall_ms: int
    previous_ms: int | None
    """When the previous complete pass began, if there was one."""
    is_live: bool
    """Whether that was so recent that the records count as having arrived now."""

    def rank(self, timestamp_ms: int) -> tuple[bool, int]:
        """Return a key that sorts the timestamps of different partitions, the newest last."""
        return timestamp_ms <= self.wall_ms + AHEAD_MS_MAX, timestamp_ms

    def time_of(self, timestamp_ms: int, previous: GaugeReading | None) -> int:
        """Return when a value with this record timestamp was written."""
        if previous is not None:
            advanced_ms = timestamp_ms - previous.timestamp_ms
            elapsed_ms = self.now_ms - previous.read_ms
            # A spool uploads faster than it has recorded, so this writer is up to date.
            keeps_pace = abs(advanced_ms - elapsed_ms) < _PACE_TOLERANCE * elapsed_ms
            is_possible = 0 < advanced_ms <= self.now_ms - previous.time_ms
            if is_possible and not (keeps_pace and self.is_live):
                return previous.time_ms + advanced_ms
        if self.is_live:
            return self.now_ms
        stated_ms = self.now_ms - (self.wall_ms - timestamp_ms)
        if self.previous_ms is None:
            return stated_ms if timestamp_ms > 0 and stated_ms < self.now_ms else self.now_ms
        return stated_ms if self.previous_ms < stated_ms <= self.now_ms else self.previous_ms


def wall_ms() -> int:
    """Return the host's time."""
    return time.time_ns() // NS_PER_MS


def load(path: Path) -> GaugeState | None:
    """Return None if there is no usable file. The values are then read from the log again."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=GaugeState)
    except FileNotFoundError:
        return None
    except (OSError, *UNREADABLE) as error:
        _LOG.warning("cannot read %s (%s); taking the gauges from the log instead", path, error)
        return None


def save(path: Path, state: GaugeState) -> None:
    """Replace the file. A failure is logged, because the metrics do not depend on it."""
    try:
        write_atomically(path, msgspec.json.encode(state), sync=True, mode=0o600)
    except OSError as error:
        _LOG.warning("cannot save the gauges in %s: %s", path, error)
