"""Decides after each survey whether the waiting records are committed now.

A commit costs files and CPU time in every table, however few rows it has. Records therefore wait
until there are enough of them, or until `WAIT_MAX_S` after the last commit. They do not wait that
long if the log might delete them, or if one of them is *urgent*: an alarm, a possible cause of one,
a part of a window, or among the first records of a topic. When in doubt, they count as urgent.

An urgent record waits for `URGENT_INTERVAL_S` or the batch in progress, and then for its own batch.
"Enough" keeps a batch so short that the sum stays below 30 s. Maintenance does not come in between
if a bridge has reported its trigger by then.

This trigger is not the default, because existing programs may rely on a commit every second.
"""

import logging
import math
from collections.abc import Sequence
from time import monotonic

from orderwire.pipeline.ingestion.auto.incidents import Incidents
from orderwire.pipeline.ingestion.auto.log_retention import LogRetention
from orderwire.pipeline.ingestion.auto.lookahead import Lookahead, SurveyedContent
from orderwire.pipeline.ingestion.brokers import NativeBrokers
from orderwire.pipeline.ingestion.planner import Planner
from orderwire.pipeline.ingestion.selection import TopicSelection
from orderwire.pipeline.ingestion.status_watch import StatusWatch

_LOG = logging.getLogger(__name__)
POLL_S = 5.0
WAIT_MAX_S = 300.0
URGENT_INTERVAL_S = 15.0
"""The least time from a commit to one for urgent records. It bounds the cost of a stuck alarm."""
NEW_TOPIC_S = 30.0
"""For this long after a topic's first record, all records are urgent."""
ENOUGH_RECORDS = 125_000
ENOUGH_BYTES = 128 << 20
BUSY_S = 20.0
"""If enough records arrive in this time, committing them as urgent costs less than reading them."""
BATCH_S = 8.0
SCALE_MAX = 8.0
"""If enough records take less than `BATCH_S` to commit, up to this many times as many may wait."""


class AutoTrigger:
    """Decides when to commit, for one attempt of an ingest. The first commit is due at once.

    The waiting records are in one of three states, and `mark_committed` returns to the first:

    - *Ordinary*: a commit is due if there are enough records, the log will soon delete some, a
      position must be recorded, or `WAIT_MAX_S` has passed.
    - *Urgent*: `is_due` has found an incident, a new topic or an unreadable status. A commit is
      also due `URGENT_INTERVAL_S` after the last one, even if later surveys find nothing urgent.
    - *Behind*: the lookahead has not read all of them. A commit is due at once.
    """

    def __init__(
        self,
        selection: TopicSelection,
        planner: Planner,
        status: StatusWatch,
        alarm_topics: Sequence[str],
    ) -> None:
        assert isinstance(planner.brokers, NativeBrokers)
        self._planner = planner
        self._status = status
        self._lookahead = Lookahead(planner.brokers.client, selection, alarm_topics)
        self._retention = LogRetention(planner.brokers.client)
        self._incidents = Incidents()
        self._surveyed_at = -math.inf
        """The monotonic time of the latest survey."""
        self._committed_at = -math.inf
        """The time of the survey that led to the last commit."""
        self._new_topic_at = -math.inf
        """The time of the last survey that found a topic's first record."""
        self._is_urgent = False
        self._is_behind = False
        """Whether some waiting records were not read, so that any of them may be an alarm."""
        self._scale = 1.0
        """The multiple of `ENOUGH_RECORDS` or `ENOUGH_BYTES` that may wait, up to `SCALE_MAX`."""

    def is_due(self) -> bool:
        """Return whether a commit is due after the latest survey. Raises PipelineError.

        Call this before the survey's status is saved.
        """
        found = self._look_ahead()
        if found.has_new_topic:
            self._new_topic_at = self._surveyed_at
        has_incident = self._incidents.update(
            self._status.runs(),
            self._planner.surveyed.bounds,
            has_alarm=found.has_alarm or self._is_behind,
        )
        starts, _ = self._planner.backlog()
        if not starts:
            return False
        is_new = self._surveyed_at < self._new_topic_at + NEW_TOPIC_S
        self._is_urgent |= has_incident or is_new or bool(self._status.problem)
        reason = self._reason()
        if reason:
            _LOG.debug("committing, because %s", reason)
            self._status.mark_committing()
        return bool(reason)

    def has_new_alarm(self) -> bool:
        """Read the status, and return whether a bridge has had a trigger since the last survey.

        A survey must follow before the status is saved. Raises PipelineError.
        """
        self._status.read()
        return self._incidents.has_new_trigger(self._status.runs())

    def is_due_at_stop(self) -> bool:
        """Return whether to commit after the last survey: yes, unless that would delay the stop."""
        self._look_ahead()
        if not self._is_behind:
            self._status.mark_committing()
        return not self._is_behind

    def mark_committed(self) -> None:
        """Start a new wait. Call this once the surveyed records are all in the tables."""
        if (elapsed_s := monotonic() - self._surveyed_at) > 0:
            fitting = self._fullness() * BATCH_S / elapsed_s
            self._scale = min(max(1.0, fitting), SCALE_MAX)
        self._committed_at = self._surveyed_at
        self._is_urgent = False
        self._is_behind = False
        self._lookahead.clear()

    def _look_ahead(self) -> SurveyedContent:
        elapsed_s = max(POLL_S, monotonic() - self._surveyed_at)
        self._surveyed_at = monotonic()
        ranges = self._lookahead.advance(*self._planner.backlog())
        records = sum(each.end - each.start for each in ranges)
        enough = self._scale * ENOUGH_RECORDS
        if records > enough:
            found = SurveyedContent()
        elif records / elapsed_s >= enough / BUSY_S:
            found = self._lookahead.skip(ranges)
        else:
            found = self._lookahead.read(ranges, ENOUGH_BYTES)
        self._is_behind |= not found.is_complete
        return found

    def _reason(self) -> str:
        """Return why the records cannot wait for another poll, or an empty string."""
        # Half a poll is added, so that jitter does not postpone a commit to the next one.
        waited_s = self._surveyed_at - self._committed_at + POLL_S / 2
        waiting = self._lookahead.waiting
        if self._is_behind:
            return "the ingest is behind"
        if self._planner.must_commit:
            return "a position must be recorded"
        if waited_s >= WAIT_MAX_S:
            return "the longest wait is over"
        if self._fullness() >= self._scale:
            return "there are enough records"
        self._retention.refresh(waiting)
        if self._retention.is_near(waiting, waited_s):
            return "the log will soon delete records"
        is_urgent = self._is_urgent or self._retention.is_unpredictable(waiting)
        if is_urgent and waited_s >= URGENT_INTERVAL_S:
            return "there are urgent records"
        return ""

    def _fullness(self) -> float:
        """Return the waiting records as a multiple of `ENOUGH_RECORDS` or of `ENOUGH_BYTES`."""
        waiting = self._lookahead.waiting.values()
        records = sum(each.records for each in waiting)
        size_bytes = sum(each.size_bytes for each in waiting)
        return max(records / ENOUGH_RECORDS, size_bytes / ENOUGH_BYTES)
