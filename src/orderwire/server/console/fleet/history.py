"""Replaces each source's past runs with their totals, so that restarts take no memory.

Totals cannot be corrected. If a run that is in them reports again, as from a spool that was put
aside, its status topic is read again, and summed only once it has been read to its end.
"""

from array import array
from collections.abc import Mapping

from msgspec import field

from orderwire.records.status.fold import StatusFold
from orderwire.records.status.records import RunHeartbeat, StatusRecord
from orderwire.records.status.runs import StatusSource
from orderwire.server.console.fleet.sources import RunTotals

IDS_MAX = 2_048
"""Per status topic. A run that reports again after this many later ids is counted twice."""
RUNS_MIN = 8
"""A topic is summed while it is being read, whenever it has gained this many runs and doubled."""


class RunHistory:
    """The past runs of one status topic."""

    def __init__(self) -> None:
        self.totals: dict[str, RunTotals] = {}
        """By source."""
        self.ids = array("q")
        """Of the latest runs in the totals, and of their streams that a spool may still hold."""
        self.due_at_runs = RUNS_MIN


class FleetFold(StatusFold):
    """A fold that holds only the recent runs of each source."""

    histories: dict[str, RunHistory] = field(default_factory=dict)
    """By status topic."""
    invalid: set[str] = field(default_factory=set)
    """The topics whose totals are wrong. `forget` them between two reads."""
    held: set[str] = field(default_factory=set)
    """The topics that are not summed while they are being read."""

    def add_record(self, kafka_topic: str, record: StatusRecord) -> None:
        """Notice whether it concerns a run in the totals."""
        runs = self.topics[kafka_topic].runs
        if (history := self.histories.get(kafka_topic)) is None:
            history = self.histories[kafka_topic] = RunHistory()
        if isinstance(record, RunHeartbeat):
            ids = [] if record.run in runs else [record.run]
        else:
            ids = [stream.id for stream in record.streams if stream.inherited]
        if any(each in history.ids for each in ids):
            self.invalid.add(kafka_topic)
        super().add_record(kafka_topic, record)
        if len(runs) >= history.due_at_runs and kafka_topic not in self.held:
            self.sum_past_runs(kafka_topic)

    def sum_past_runs(self, kafka_topic: str) -> None:
        """Move a topic's past runs into the totals."""
        history, topic = (
            self.histories.setdefault(kafka_topic, RunHistory()),
            self.topics[kafka_topic],
        )
        sources = topic.sources(kafka_topic)
        totals = {s.name: history.totals[s.name] for s in sources if s.name in history.totals}
        for source in sources:
            if not (past := {run.id for run in source.past}):
                continue
            if (shown := self.unretired(source)) is not None:
                totals[source.name] = totals.get(source.name, RunTotals()).including(shown, past)
            history.ids.extend([*past, *_abandoned_streams(source, past)])
            for run_id in past:
                del topic.runs[run_id]
        del history.ids[:-IDS_MAX]
        history.totals, history.due_at_runs = totals, 2 * len(topic.runs) + RUNS_MIN

    def past(self, kafka_topic: str, source: StatusSource) -> RunTotals:
        """Return the totals of the runs that a source no longer holds."""
        return self.histories[kafka_topic].totals.get(source.name) or RunTotals()

    def retire(self, retired: Mapping[str, int]) -> None:
        """Hide the runs of each of these sources up to a time."""
        for kafka_topic, history in self.histories.items():
            if any(retired.get(name) != self.retired.get(name) for name in history.totals):
                self.invalid.add(kafka_topic)
        super().retire(retired)

    def unretired(self, source: StatusSource) -> StatusSource | None:
        """Return a source without its hidden runs, if any others remain."""
        if (retired_ms := self.retired.get(source.name)) is None:
            return source
        runs = [run for run in source.runs if run.logged_ms > retired_ms]
        return StatusSource(source.name, source.is_stable, runs) if runs else None

    def forget(self, kafka_topic: str) -> None:
        """Discard all that was read from a topic. A follower then reads it from its start."""
        self.topics.pop(kafka_topic, None)
        self.histories.pop(kafka_topic, None)
        self.invalid.discard(kafka_topic)
        self.held.discard(kafka_topic)


def _abandoned_streams(source: StatusSource, past: set[int]) -> set[int]:
    """Return the streams that only past runs list, unless the log is known to have all of them."""
    streams = set()
    for run in sorted(source.runs, key=lambda run: run.id not in past):
        for stream in run.streams():
            is_complete = run.heartbeat.state != "running" and stream.acknowledged >= stream.held
            if run.id in past and not is_complete:
                streams.add(stream.id)
            else:
                streams.discard(stream.id)
    return streams
