"""The loop of every ingest of topics: survey the log, plan a batch, decode it, commit it.

Ingests differ only in their `Destination`. After a failure the loop forgets everything and
continues from what the tables hold, because the outcome of the last commit may be unknown.
"""

import logging
import math
import re
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from pyspark.sql import SparkSession

from orderwire.pipeline.errors import DataLossError, InterferenceError
from orderwire.pipeline.ingestion.auto.trigger import POLL_S, AutoTrigger
from orderwire.pipeline.ingestion.brokers import BrokerProbes, NativeBrokers
from orderwire.pipeline.ingestion.failures import is_stuck_read, outage_of, restarting
from orderwire.pipeline.ingestion.lag import LagReporter
from orderwire.pipeline.ingestion.options import IngestOptions
from orderwire.pipeline.ingestion.planner import IngestBatch, Planner
from orderwire.pipeline.ingestion.progress import IngestTotals, Progress
from orderwire.pipeline.ingestion.resume import Resume
from orderwire.pipeline.ingestion.selection import TopicSelection, WantedTopics
from orderwire.pipeline.ingestion.status_watch import StatusWatch
from orderwire.pipeline.journal.journal import EVENTS
from orderwire.pipeline.log import names, offsets
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.offsets import Offsets, TopicPartition, describe_offsets
from orderwire.pipeline.log.outages import OUTAGE_RETRY_SECONDS
from orderwire.pipeline.maintenance.expiry import Expiry
from orderwire.pipeline.maintenance.upkeep import Upkeep, UpkeepPace
from orderwire.pipeline.spark.failures import FAILURES
from orderwire.pipeline.spark.jobs import described
from orderwire.pipeline.spark.pools import check_usable
from orderwire.pipeline.spark.shipping import prepare_executors
from orderwire.pipeline.storage.lake import Lake

_LOG = logging.getLogger(__name__)
BATCH_ROWS_PER_CORE = 2_000_000
"""Default size of a batch: the work that a crash can undo."""
CATCH_UP_S = 5.0
"""After this time on the records that some tables lack, a following ingest takes new ones."""


class Destination(ABC):
    """How records become rows, and which tables get them."""

    delay_s = 0.0
    """How long to wait between finding new records and reading them."""

    @property
    @abstractmethod
    def title(self) -> str:
        """The name of the tables that get the rows, for the descriptions of jobs."""

    @abstractmethod
    def lock(self, selection: TopicSelection, held: ExitStack) -> tuple[Lake, str]:
        """Keep a second ingest from wasting work, and return the table that holds the position."""

    @abstractmethod
    def open(self, planner: Planner) -> None:
        """Begin an attempt, and finish a commit that was interrupted."""

    @abstractmethod
    def add_topics(self, plans: Mapping[str, Resume]) -> None:
        """Prepare for topics that are new to this attempt."""

    @abstractmethod
    def admit(self, starts: Offsets, ends: Offsets) -> Offsets:
        """Return where the next batch ends, given the backlog."""

    @abstractmethod
    def land(self, batch: IngestBatch) -> None:
        """Turn a batch into rows, and commit it through the planner. It may have no ranges."""

    def retry_defined(self) -> None:  # noqa: B027 (a raw table has no dead letters)
        """Decode the dead letters whose definitions have reached the log since."""

    def catch_up(self) -> bool:
        """Store some records that a table lacks before its position; return whether any did."""
        return False

    def troubles(self) -> Mapping[str, Exception]:
        """Return why some tables get no rows, while the others continue."""
        return {}

    @abstractmethod
    def tables(self) -> list[tuple[Lake, str]]:
        """Return the tables to maintain."""


def admit_per_topic(
    starts: Offsets,
    ends: Offsets,
    topic_rows_max: int | None,
    batch_rows_max: int,
    admit: Callable[[Offsets, Offsets, int], Offsets] = offsets.admit,
) -> Offsets:
    """Limit each topic's records if there is such a limit, and otherwise those of the batch."""
    if topic_rows_max is None:
        return admit(starts, ends, batch_rows_max)
    topics: dict[str, dict[TopicPartition, int]] = defaultdict(dict)
    for where, start in starts.items():
        topics[where.topic][where] = start
    admitted: dict[TopicPartition, int] = {}
    for own in topics.values():
        admitted |= admit(own, {where: ends[where] for where in own}, topic_rows_max)
    return admit(starts, admitted, max(topic_rows_max, batch_rows_max))


class _Feed(NamedTuple):
    selection: TopicSelection
    planner: Planner
    destination: Destination
    status: StatusWatch | None
    expiry: Expiry | None
    trigger: AutoTrigger | None
    """Without one, every poll commits what it has found."""


@dataclass
class IngestLoop:
    """One run of an ingest. With `interval_s` it polls until `stop`, also through outages.

    A run is a series of attempts, and is in one of these states:

    - *Opening*: an attempt locks its destinations and reads their positions. It then polls.
    - *Polling*: each poll surveys the log, commits the batches that are due, and maintains the
      tables. Without `interval_s`, the run ends after the first poll.
    - *Outage*: the brokers or the object store have failed an attempt of a run with `interval_s`.
      After a pause the run is opening again, unless `stop` is set.
    - *Stopping*: `stop` is set after a poll. The run commits the deferred records, and ends.

    Interference by another writer leads back to opening, within the limits of `restarting`. Any
    other failure ends the run.
    """

    spark: SparkSession
    options: IngestOptions
    totals: IngestTotals = field(default_factory=IngestTotals)

    def __post_init__(self) -> None:
        self._upkeep = Upkeep(self.options.maintenance, self.spark)
        self._pace = UpkeepPace()
        self._maintained_batches = 0
        """The value of `totals.batches` at the last maintenance."""
        self._skipped_maintenance = False
        """Whether the last step has left out maintenance, so that an alarm is committed first."""
        interval_s = self.options.interval_s
        self._defers_commits = interval_s == "auto"
        self._poll_s = POLL_S if isinstance(interval_s, str) else interval_s
        """None for a run of a single poll."""
        self._expiries: dict[str, Expiry] = {}
        """By `WantedTopics.id`."""
        self._lag = 0
        """This and the next three are reported in `Progress`, which documents them."""
        self._caught_up_at = time.time()
        self._outage = ""
        self._troubles: dict[str, str] = {}
        self._is_catching_up = False
        """Whether a table may still lack earlier records. The next poll then starts at once."""
        self._has_connected = False
        """Whether a step has succeeded in this run. `outage_of` depends on that."""
        self._lag_reporter = LagReporter(
            self.options.source, self._poll_s, follows=self.options.follows
        )

    def run(self, *work: tuple[WantedTopics, Destination]) -> None:
        """Ingest each selection of topics into its destination. Raises PipelineError."""
        prepare_executors(self.spark)
        titles = " and ".join(destination.title for _, destination in work)
        with self._lag_reporter, described(self.spark, f"ingest into {titles}"):
            self._run_through_outages(work)

    @contextmanager
    def polled_by_caller(
        self, *work: tuple[WantedTopics, Destination]
    ) -> Iterator[Callable[[], None]]:
        """Open one attempt, and yield the function that polls. Raises PipelineError.

        The caller decides when to poll, from any one thread at a time. Nothing is restarted.
        """
        prepare_executors(self.spark)
        with self._lag_reporter, self._opened(work) as feeds:
            for feed in feeds:
                self._survey(feed)
            yield partial(self._poll, feeds)

    def _run_through_outages(self, work: Sequence[tuple[WantedTopics, Destination]]) -> None:
        while True:
            try:
                return restarting(lambda: self._attempt(work), self.totals)
            except FAILURES as error:
                has_connected = self._has_connected or self.totals.batches > 0
                outage = outage_of(error, has_connected=has_connected)
                if self._poll_s is None or not outage:
                    raise
            if not self._outage:
                _LOG.warning("%s; retrying", outage)
            self._outage = outage
            self._report()
            if self.options.stop.wait(min(self._poll_s, OUTAGE_RETRY_SECONDS)):
                return None

    @contextmanager
    def _opened(self, work: Sequence[tuple[WantedTopics, Destination]]) -> Iterator[list[_Feed]]:
        with ExitStack() as held:
            brokers = held.enter_context(closing(self.options.source.brokers(self.spark)))
            yield [self._open(*each, brokers, held) for each in work]

    def _attempt(self, work: Sequence[tuple[WantedTopics, Destination]]) -> None:
        with self._opened(work) as feeds:
            try:
                self._poll_until_stopped(feeds)
            except FAILURES as error:
                if not outage_of(error, has_connected=True):
                    for feed in feeds:  # a takeover explains files that have disappeared
                        feed.planner.refresh()
                        feed.planner.journal.check_takeover()
                raise
            for feed in feeds:
                for trouble in feed.destination.troubles().values():
                    raise trouble

    def _poll_until_stopped(self, feeds: Sequence[_Feed]) -> None:
        while True:
            began = time.monotonic()
            self._poll(feeds)
            if self._poll_s is None:
                return
            left_s = 0 if self._is_catching_up else began + self._poll_s - time.monotonic()
            if self.options.stop.wait(max(0, left_s)):
                break
            check_usable(self.spark)  # a poll that finds no records would not notice
        if self._defers_commits:
            self._commit_waiting(feeds)

    def _open(
        self, wanted: WantedTopics, destination: Destination, brokers: BrokerProbes, held: ExitStack
    ) -> _Feed:
        catalog = None
        if isinstance(brokers, NativeBrokers):
            catalog = names.TopicCatalog(brokers.client)
        elif wanted.pattern is not None:
            client = KafkaClient(self.options.source.native_settings().items())
            catalog = names.TopicCatalog(held.enter_context(closing(client)))
        selection = TopicSelection(
            self.options.source, wanted, catalog, follows=self.options.follows
        )
        lake, table = destination.lock(selection, held)
        planner = Planner(lake, table, brokers, self.options.recovery, self.totals)
        planner.shared = frozenset(catalog.shared if catalog else ())
        destination.open(planner)
        for home, name in [(lake, table), *destination.tables()]:
            home.declare(name)
            with home.pinned(known=[name]):
                home.repair_log(name)
        self._lag_reporter.watch(wanted, planner)
        status = None
        if table != EVENTS:
            patterns = [*selection.patterns, *map(re.escape, sorted(selection.named))]
            status = StatusWatch(
                self.options.source,
                planner,
                wanted.id,
                patterns,
                wanted.excluded.patterns,
                defers_commits=self._defers_commits,
            )
            held.enter_context(status)
        expiry = None if table == EVENTS else self._expiry(wanted)
        trigger = None
        if status and self._defers_commits:
            trigger = AutoTrigger(selection, planner, status, self.options.alarm_topics)
        return _Feed(selection, planner, destination, status, expiry, trigger)

    def _expiry(self, wanted: WantedTopics) -> Expiry | None:
        """Return a selection's `Expiry`; None without `keep_days`.

        It outlasts an attempt, because it only remembers the clock and immutable files.
        """
        maintenance = self.options.maintenance
        if maintenance is None or (days := maintenance.keep_days) is None:
            return None
        new = Expiry(self.spark, days, wanted.id, self.options.follows, self.totals.expired)
        return self._expiries.setdefault(wanted.id, new)

    def _poll(self, feeds: Sequence[_Feed]) -> None:
        """Commit everything that the topics hold now, unless a trigger lets it wait."""
        self._pace.start_poll(self._poll_s or 0)
        polled_at = time.time()
        for feed in feeds:
            self._survey(feed)
        self._count_lag(feeds)
        self._lag_reporter.update(self._caught_up_at, "; ".join(self._troubles.values()))
        self._catch_up(feeds)
        due = [feed for feed in feeds if feed.trigger is None or feed.trigger.is_due()]
        for feed in due:
            self._land_backlog(feed, feeds)
        for feed in feeds:
            if not self.options.stop.is_set():
                feed.destination.retry_defined()
        self._update_completeness(feeds, polled_at)
        is_behind = self._is_catching_up or (bool(due) and self._lag > 0)
        triggers = [feed.trigger for feed in due if feed.trigger]
        self._after_step(feeds, is_behind=is_behind, committed=triggers)

    def _catch_up(self, feeds: Sequence[_Feed]) -> None:
        until = time.monotonic() + (CATCH_UP_S if self.options.follows else math.inf)
        try:
            self._is_catching_up = any(feed.destination.catch_up() for feed in feeds)
            while self._is_catching_up and time.monotonic() < until:
                if self.options.stop.is_set():
                    return
                self._is_catching_up = any(feed.destination.catch_up() for feed in feeds)
        except DataLossError as error:  # since the survey; the next one decides what to do
            raise InterferenceError(str(error)) from None

    def _update_completeness(self, feeds: Sequence[_Feed], polled_at: float) -> None:
        troubles = (each for feed in feeds for each in feed.destination.troubles().items())
        self._troubles = {name: str(error) for name, error in troubles}
        if not (self._lag or self._troubles or self._is_catching_up):
            self._caught_up_at = polled_at

    def _land_backlog(self, feed: _Feed, feeds: Sequence[_Feed]) -> None:
        while not self.options.stop.is_set() and self._land_next(feed):
            self._count_lag(feeds)
            if self._lag:
                self._after_step(feeds, is_behind=True)
        if feed.trigger and not self._lag:
            feed.trigger.mark_committed()

    def _commit_waiting(self, feeds: Sequence[_Feed]) -> None:
        """Commit the deferred records at a stop. A long backlog is left to the next start."""
        polled_at = time.time()
        for feed in feeds:
            self._survey(feed)
            if feed.trigger and feed.trigger.is_due_at_stop():
                while self._land_next(feed):
                    pass
            if feed.status:
                feed.status.save()
        self._count_lag(feeds)
        self._update_completeness(feeds, polled_at)
        self._report()

    def _survey(self, feed: _Feed) -> None:
        selection, planner, destination, status, *_ = feed
        if status:
            status.read()
        plans = selection.survey(planner, status.announced if status else ())
        if status:
            status.check_rights()
        if plans:
            destination.add_topics(plans)
        is_behind = bool(planner.backlog()[0])
        # A start such as "latest" would move if the first batch failed.
        if planner.must_commit and not (is_behind and self.options.source.starts_at_earliest):
            destination.land(planner.plan({}))
        selection.mark_started(planner)
        if is_behind and destination.delay_s:
            self.options.stop.wait(destination.delay_s)

    def _land_next(self, feed: _Feed) -> bool:
        """Commit the next batch of the backlog, and return whether there was one."""
        selection, planner, destination, status, *_ = feed
        starts, ends = planner.backlog()
        if not starts:
            return False
        try:
            batch = planner.plan(destination.admit(starts, ends))
            with described(self.spark, describe_offsets(batch.ranges)):
                destination.land(batch)
        except DataLossError as error:  # since the survey; the next one decides what to do
            raise InterferenceError(str(error)) from None
        except FAILURES as error:
            if status and (is_stuck_read(error) or not outage_of(error, has_connected=True)):
                with suppress(*FAILURES):
                    status.save()  # so that the lake shows the backlog
            raise
        selection.mark_started(planner)
        return True

    def _count_lag(self, feeds: Sequence[_Feed]) -> None:
        backlogs = [feed.planner.backlog() for feed in feeds]
        self._lag = sum(sum(ends.values()) - sum(starts.values()) for starts, ends in backlogs)

    def _after_step(
        self, feeds: Sequence[_Feed], *, is_behind: bool, committed: Sequence[AutoTrigger] = ()
    ) -> None:
        """Save, maintain and report. `committed` has the triggers of a poll that ends here."""
        if self._outage:
            _LOG.warning("the ingest continues after the outage")
        self._outage = ""
        self._has_connected = True
        for feed in feeds:
            if feed.status:
                feed.status.save()
        # An alarm that arrived during the batch goes first, but not twice in a row.
        may_skip = not self._skipped_maintenance
        self._skipped_maintenance = may_skip and any(t.has_new_alarm() for t in committed)
        if not self._skipped_maintenance:
            self._maintain(feeds, is_behind=is_behind)
        self._report()

    def _maintain(self, feeds: Sequence[_Feed], *, is_behind: bool) -> None:
        """Advance the expiries, and do the maintenance that is due.

        An ingest that does not follow maintains its tables only with `keep_days`, at its end.
        """
        tables = []
        for feed in feeds:
            own = feed.destination.tables()
            tables += own
            if feed.expiry:
                ledger = feed.planner.ledger
                feed.expiry.advance(ledger, own, feed.selection.has, is_behind=is_behind)
        expiries = list(self._expiries.values())
        stop = self.options.stop
        if self.options.follows:
            has_commits = self.totals.batches != self._maintained_batches
            self._maintained_batches = self.totals.batches
            with self._pace.pause(stop, is_behind=is_behind) as has_time:
                self._upkeep.run(tables, expiries, has_commits=has_commits, has_time=has_time)
        elif expiries and not is_behind:
            self._upkeep.finish(tables, expiries, has_time=lambda: not stop.is_set())

    def _report(self) -> None:
        waiting = self._outage or "; ".join(self._troubles.values())
        self._lag_reporter.update(self._caught_up_at, waiting)
        if self.options.on_progress:
            progress = Progress(
                rows=dict(self.totals.rows),
                skipped=tuple(self.totals.skipped),
                batches=self.totals.batches,
                lag_records=self._lag,
                caught_up_at=self._caught_up_at,
                outage=self._outage,
                strays=dict(+self.totals.strays),
                untimed=dict(+self.totals.untimed),
                expired=dict(self.totals.expired),
                suspended=self._troubles,
            )
            self.options.on_progress(progress)
