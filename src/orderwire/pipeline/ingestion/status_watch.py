"""Copies the status records into the lake while an ingest runs.

The order matters: first the status records are read, and then the topics' end offsets. A sample
that a status shows as acknowledged is therefore before those ends, or lost.

An ingest that may not read the status of its sources stops, because it could not show their losses.
"""

import logging
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property
from typing import Self

from confluent_kafka import KafkaException
from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.pipeline.account.changes import ChangeFold, Changes
from orderwire.pipeline.account.evidence import shown_topic
from orderwire.pipeline.account.readings import (
    STOPPED,
    ReadingFiles,
    StatusReading,
    Surveyed,
    name_digest,
    status_folder,
)
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.ingestion.auto.settlement import Settlement
from orderwire.pipeline.ingestion.brokers import NativeBrokers
from orderwire.pipeline.ingestion.planner import Planner
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.log import names
from orderwire.pipeline.log.exclusion import Exclusion
from orderwire.pipeline.log.kafka_client import REQUEST_SECONDS_MAX, KafkaClient, access_error
from orderwire.pipeline.log.offsets import TopicPartition
from orderwire.pipeline.sequences.spans import Series
from orderwire.pipeline.spark.failures import FAILURES, cause_of
from orderwire.records.enrolled import owner_of, samples_topic
from orderwire.records.names import kafka_name
from orderwire.records.status.clock import BrokerClock
from orderwire.records.status.follower import StatusFollower
from orderwire.records.status.records import StreamStatus
from orderwire.records.status.retired import RETIRED_TOPIC
from orderwire.records.status.runs import Run
from orderwire.records.status.topics import (
    COMMON_TOPIC,
    is_status_topic,
    source_of,
    status_topic,
)

_LOG = logging.getLogger(__name__)
INTERVAL_S = 3.0
TIME_SHARE = 0.01
"""A large fleet's status is read less often, so that it takes at most this share of a core."""
INTERVAL_MAX_S = 60.0
_LATEST = -1


class StatusWatch:
    """Reads the status records for one selection, and stores them in its table's account.

    Call `read` before a survey of the planner, and `check_rights` and `save` after it. They raise
    PipelineError.

    It alternates between two states:

    - *Saved*: the lake has all that was read. `read` leaves this state once `_due_at` has passed,
      or at any time if the ingest defers commits.
    - *Unsaved*: `_read_ms` is set, and a further `read` adds to the changes. `save` stores them and
      leaves this state once `_due_at` has passed, or at any time after `mark_committing`.
    """

    def __init__(
        self,
        source: TopicSource,
        planner: Planner,
        selection_id: str,
        patterns: Sequence[str],
        excluded: Sequence[str] = (),
        *,
        defers_commits: bool = False,
    ) -> None:
        """If the ingest `defers_commits`, it needs the status at every survey."""
        self._defers_commits = defers_commits
        self._is_committing = False
        self._settlement = Settlement()
        self._excluded = tuple(excluded)
        self._source = source
        self._planner = planner
        self._patterns = tuple(patterns)
        table = planner.journal.lake.path(planner.journal.table)
        self._files = ReadingFiles(status_folder(table) / selection_id)
        stored = self._files.resume()
        if self._files.corruption:
            _LOG.warning("%s; reading the status records again", self._files.corruption)
        self._fold = ChangeFold(stored.topics)
        self._logs = stored.logs
        """This and the next three are as last stored; see `StatusReading`. Serial 0 means never."""
        self._serial = stored.serial
        self._saved_read_ms = stored.read_ms
        self._retired = stored.retired
        complete_ms = 0 if stored.problem else stored.read_ms
        self._clock = BrokerClock(self._fold, stored.clock_offset_ms, complete_ms)
        self._clients = ExitStack()
        self._existing: set[str] = set()
        """The Kafka topics that the brokers listed at the last `read`."""
        self._read_ms: int | None = None
        """When the last `read` began, in milliseconds since 1970; None once it has been saved."""
        self._problem = ""
        self._due_at = 0.0
        """The monotonic time of the next reading and saving; zero before the first save."""
        self._spent_s = 0.0
        """The CPU time of the last `read` and its `save`."""
        self._denied: set[str] = set()
        """See `StatusFollower.denied`."""
        self.announced: set[str] = set()
        """The Kafka topics that the status records name."""
        planner.ledger.checks.append(self._check_writers)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        """Close, and let the account show if a missing ACL has stopped the ingest."""
        with closing(self), suppress(*FAILURES):
            kind, cause = cause_of(error) if isinstance(error, FAILURES) else ("", "")
            if kind == "TopicAccessError" and self._serial:
                self._problem = f"{STOPPED}: {cause}"
                self._store({}, dict(self._logs), self._saved_read_ms, is_first=False)

    def close(self) -> None:
        """Close the connections."""
        self._clients.close()
        self._fold.close()

    @property
    def problem(self) -> str:
        """Why the last `read` has missed status records; empty if it has not."""
        return self._problem

    def runs(self) -> list[Run]:
        """Return the open runs, and those that have ended since the last `save`."""
        return [run for topic in self._fold.topics.values() for run in topic.runs.values()]

    def mark_committing(self) -> None:
        """Announce a deferred commit of all surveyed records. Its status is always saved."""
        self._is_committing = True

    def read(self) -> None:
        """Read the new status records, if that is due."""
        if time.monotonic() < self._due_at and not self._defers_commits:
            return
        self._spent_s = 0.0
        read_ms = time.time_ns() // NS_PER_MS
        with self._timed():
            self._clock.before_read(read_ms)
            problem = self._read_records()
            self._clock.after_read(time.time_ns() // NS_PER_MS, is_complete=not problem)
        if problem and not self._problem:
            _LOG.warning("cannot read status records, so some losses go unnoticed: %s", problem)
        self._read_ms = read_ms
        self._problem = problem

    def check_rights(self) -> None:
        """Raise TopicAccessError if the status of a selected source is denied."""
        for topic in filter(self._concerns, sorted(self._denied)):
            raise access_error(topic, self._source.bootstrap)

    def _concerns(self, topic: str) -> bool:
        """Return whether a status topic is known to report on selected topics."""
        selected = self._planner.surveyed.bounds
        runs = self._fold.topics[topic].runs.values() if topic in self._fold.topics else ()
        if any(stream.kafka_topic in selected for run in runs for stream in run.streams()):
            return True
        if (source := source_of(topic)) is None or Exclusion(self._excluded).covers(f"{source}/**"):
            return False
        name = f"{source}/any"
        is_matched = any(names.matcher(each)(kafka_name(name), name) for each in self._patterns)
        return is_matched or samples_topic(source) in selected

    def _check_writers(self, streams: Sequence[Series]) -> None:
        """Raise TopicAccessError if the status of a batch's source may be in a denied topic."""
        if (client := self._client) is None:
            return
        sources = {owner_of(each.kafka_topic) or each.source for each in streams}
        if common := self._fold.topics.get(COMMON_TOPIC):
            sources -= {run.heartbeat.source for run in common.runs.values()}
        topics = set(map(status_topic, sources))
        if not topics <= self._existing:
            topics.add(COMMON_TOPIC)
        if denied := (topics & self._denied).union(client.denials(topics - self._existing)):
            raise access_error(max(denied), self._source.bootstrap)

    def save(self) -> None:
        """Store the status from `read` with the planner's last survey, if that is due."""
        is_due = self._is_committing or time.monotonic() >= self._due_at
        if self._read_ms is None or not is_due:
            return
        with self._timed():
            is_first = not self._serial
            latest = self._fold.latest_changes()
            logs = self._surveyed()
            if self._defers_commits:
                logs = self._with_settlement(logs)
            for changes in self._fold.earlier_changes():
                # With the present time, these sources would appear offline meanwhile.
                self._store(changes, logs, self._saved_read_ms, is_first=is_first)
            self._store(latest, logs, self._read_ms, is_first=is_first)
            self._fold.mark_saved()
        self._saved_read_ms = self._read_ms
        self._read_ms = None
        if not self._due_at:
            self._spent_s = 0.0  # the first reading also connects, and reads the history
        pause_s = min(INTERVAL_MAX_S, max(INTERVAL_S, self._spent_s / TIME_SHARE))
        self._due_at = time.monotonic() + pause_s
        self._is_committing = False

    def _with_settlement(self, logs: dict[str, Surveyed]) -> dict[str, Surveyed]:
        starts, _ = self._planner.backlog()
        is_waiting = bool(starts) and not self._is_committing
        if self._fold.spilled is not None:  # those runs are not among the sources
            self._settlement = Settlement()
        return self._settlement.annotate(logs, self._fold.sources(), is_waiting=is_waiting)

    def _store(
        self, changes: Changes, logs: dict[str, Surveyed], read_ms: int, *, is_first: bool
    ) -> None:
        """Add a reading. `logs` gains the topics that these runs are about to create."""
        runs = [run for topic in changes.values() for run in topic.runs.values()]
        for name in self._expected([each for run in runs for each in run.streams()], is_first):
            logs.setdefault(name, Surveyed({}))
        self._serial = max(self._serial + 1, self._read_ms or 0)
        retired = {name_digest(name): at for name, at in self._fold.retired.items()}
        reading = StatusReading(
            serial=self._serial,
            read_ms=read_ms,
            clock_offset_ms=self._clock.offset_ms,
            patterns=self._patterns,
            excluded=self._excluded,
            problem=self._problem,
            logs={name: log for name, log in logs.items() if log != self._logs.get(name)},
            topics=changes,
            retired=dict(retired.items() - self._retired.items()),
        )
        self._files.add(reading)
        self._logs = dict(logs)
        self._retired = retired

    @contextmanager
    def _timed(self) -> Iterator[None]:
        began = time.thread_time()
        yield
        self._spent_s += time.thread_time() - began

    def _read_records(self) -> str:
        """Read the new status records. Return a description of any failure, or an empty string."""
        if (client := self._client) is None:
            return "only the Java client takes these settings"
        self._existing = set(client.topics())
        has_sources = any(is_status_topic(each) or owner_of(each) for each in self._existing)
        if not (has_sources or self._fold.topics):
            return ""
        follower = self._follower
        try:
            if follower.read(REQUEST_SECONDS_MAX) or not self.announced:
                self.announced = follower.announced_topics()
        except KafkaException as error:
            return str(error.args[0])
        if RETIRED_TOPIC in follower.denied - self._denied:
            denial = access_error(RETIRED_TOPIC, self._source.bootstrap)
            _LOG.warning("retired sources count as offline: %s", denial)
        self._denied = follower.denied
        unreadable = [each for each in follower.unreadable.items() if each[0] not in self._denied]
        return ": ".join(min(unreadable, default=()))

    @cached_property
    def _client(self) -> KafkaClient | None:
        if isinstance(brokers := self._planner.brokers, NativeBrokers):
            return brokers.client
        try:
            return self._connect({})
        except OptionError:
            return None

    @cached_property
    def _uncommitted(self) -> KafkaClient:
        return self._connect({"isolation.level": "read_uncommitted"})

    def _connect(self, settings: Mapping[str, str]) -> KafkaClient:
        client = KafkaClient({**self._source.native_settings(), **settings}.items())
        return self._clients.enter_context(closing(client))

    @cached_property
    def _follower(self) -> StatusFollower:
        follower = StatusFollower(self._source.native_settings(), self._fold)
        return self._clients.enter_context(closing(follower))

    def _surveyed(self) -> dict[str, Surveyed]:
        """Describe every topic that this selection has or had."""
        bounds = self._planner.surveyed.bounds
        logs = {
            name: log if name in self._existing else replace(log, is_deleted=True)
            for name, log in self._logs.items()
        }
        for name, partitions in bounds.items():
            ends = {number: marks.high for number, marks in partitions.items()}
            logs[name] = Surveyed(ends)
        for where, end in self._after_open_transactions(bounds).items():
            logs[where.topic].ends[where.partition] = end
        return logs

    def _expected(self, streams: Sequence[StreamStatus], is_first: bool) -> Iterator[str]:
        """Yield the selected Kafka topics that do not exist, unless they ended before the start."""
        matchers = [names.matcher(pattern) for pattern in self._patterns]
        for stream in streams:
            is_owed = not is_first or stream.acknowledged < stream.last
            is_absent = stream.kafka_topic not in self._existing
            name = shown_topic(stream.topic)
            if is_owed and is_absent and any(each(stream.kafka_topic, name) for each in matchers):
                yield stream.kafka_topic

    def _after_open_transactions(
        self, bounds: Mapping[str, Collection[int]]
    ) -> dict[TopicPartition, int]:
        """Return the real ends where another producer's transaction hides acknowledged samples."""
        wanted = {TopicPartition(t, number): _LATEST for t in bounds for number in bounds[t]}
        if not (self._client and self._fold.topics and wanted):
            return {}
        ends = self._uncommitted.offsets_for_times(wanted)
        stable = self._client.offsets_for_times(wanted)
        return {where: end for where, end in ends.items() if stable.get(where, end) < end}
