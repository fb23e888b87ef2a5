"""Finds in the status records whether an alarm, a possible cause or a window has reached the log.

A bridge's trigger appears as a new or longer window, or as a `trigger_storm` if it was refused.
That status overtakes the bridge's backlog, so the alarm itself may arrive much later. So may its
causes, which can be any earlier samples of any source. After an alarm, all samples that a run
has written by its next heartbeats are therefore *awaited*, however long their upload takes. So are
the first samples of a run, which may come from the spool of an earlier one.

Only sequence numbers and durations are compared, so a robot's clock may be wrong.
"""

from collections.abc import Container, Iterable
from dataclasses import dataclass, field

from orderwire.records.status.records import TRIGGER_STORM
from orderwire.records.status.runs import Run

HEARTBEATS_AFTER_ALARM = 2
"""The first of them may have been sent before the alarm."""


def _triggers(run: Run) -> set[tuple[int, int]]:
    """Identify a run's windows, also requested ones, and its refused triggers.

    They have lengths instead of times, because a clock step shifts all times.
    """
    triggers = {(each.id, each.end_ns - each.start_ns) for each in run.windows()}
    if refused := [each for each in run.drops() if each.reason == TRIGGER_STORM]:
        triggers.add((0, sum(each.end_ns - each.start_ns for each in refused)))
    return triggers


@dataclass
class _Followed:
    """One run, as of the last update.

    Each new status takes it through these states, and an alarm returns it to the first:

    - *Counting*: `heartbeats_left` is above zero. Each status lowers it, and renews both
      `awaited_until_ns` and `awaited`.
    - *Extending*: only `awaited` is renewed, until a status covers `awaited_until_ns`.
    - *Fixed*: `awaited_until_ns` is None, and no further sample becomes awaited.
    """

    version: tuple[int, int] = (0, 0)
    """The serial number of its heartbeat, and the sum of those of its pages."""
    heartbeats_left: int = HEARTBEATS_AFTER_ALARM
    awaited_until_ns: int | None = None
    """The run's age at the last of those heartbeats, until it has announced all earlier samples."""
    triggers: set[tuple[int, int]] = field(default_factory=set)
    """The last result of `_triggers`."""
    acknowledged: dict[int, int] = field(default_factory=dict)
    """By stream, the number of the last sample that the log has acknowledged."""
    awaited: dict[int, int] = field(default_factory=dict)
    """By stream, the number of the last sample that is awaited."""

    def has_new_trigger(self, run: Run) -> bool:
        """Return whether the run has a new or longer window, or a refused trigger."""
        earlier = self.triggers
        self.triggers = _triggers(run)
        return not self.triggers <= earlier

    def has_urgent_upload(self, run: Run, kafka_topics: Container[str]) -> bool:
        """Return whether the log has acknowledged awaited samples, or those of a window."""
        streams = [each for each in run.streams() if each.kafka_topic in kafka_topics]
        started_ns = run.heartbeat.started_ns
        if self.heartbeats_left:
            self.awaited_until_ns = run.heartbeat.time_ns - started_ns
            self.heartbeats_left -= 1
        if self.awaited_until_ns is not None:
            self.awaited = {each.id: each.last for each in streams}
            if run.covered_ns - started_ns >= self.awaited_until_ns:
                self.awaited_until_ns = None
        earlier = self.acknowledged
        self.acknowledged = {each.id: each.acknowledged for each in streams}
        for each in streams:
            awaited = each.last if each.is_window else self.awaited.get(each.id, 0)
            if earlier.get(each.id, 0) < min(each.acknowledged, awaited):
                return True
        return False


class Incidents:
    """Detects urgent records from the runs' status. It remembers only the last update's runs."""

    def __init__(self) -> None:
        self._runs: dict[int, _Followed] = {}
        """By the run's id."""

    def update(self, runs: Iterable[Run], kafka_topics: Container[str], *, has_alarm: bool) -> bool:
        """Return whether these Kafka topics have received urgent records since the last update.

        `has_alarm` reports an alarm that the caller has found among the records.
        """
        changed = self._changed(runs)
        for run, followed in changed:
            if any(each.kafka_topic in kafka_topics for each in run.streams()):
                has_alarm |= followed.has_new_trigger(run)
        if has_alarm:
            for followed in self._runs.values():
                followed.heartbeats_left = HEARTBEATS_AFTER_ALARM
        uploads = [followed.has_urgent_upload(run, kafka_topics) for run, followed in changed]
        return has_alarm or any(uploads)

    def has_new_trigger(self, runs: Iterable[Run]) -> bool:
        """Return whether one of the last update's runs has had a trigger since."""
        followed = (run for run in runs if run.id in self._runs)
        return any(not _triggers(run) <= self._runs[run.id].triggers for run in followed)

    def _changed(self, runs: Iterable[Run]) -> list[tuple[Run, _Followed]]:
        earlier = self._runs
        self._runs = {}
        changed = []
        for run in runs:
            followed = earlier.get(run.id) or _Followed()
            self._runs[run.id] = followed
            version = run.heartbeat.serial, sum(page.serial for page in run.pages.values())
            if version != followed.version:
                followed.version = version
                changed.append((run, followed))
        return changed
