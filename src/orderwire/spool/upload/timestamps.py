"""Chooses Kafka timestamps: a record's own time, unless the brokers would refuse or delete it.

After a refusal, timestamps follow the brokers' clock until the local clock is stepped. If the
brokers' clock is unknown or the refusals continue, records get no timestamp. Where retention counts
from timestamps, a local clock that is behind is corrected too, and a record from an unset clock
gets the time of its upload. A record that really is older than the retention keeps its time, with a
warning. The time in the record's header is never changed here.
"""

import logging
from collections.abc import Sequence
from typing import Any, NamedTuple

from orderwire.base import NS_PER_MS
from orderwire.base.time import UNSET_BEFORE_NS
from orderwire.spool.upload.kafka_topics import TopicPolicy
from orderwire.spool.upload.log_clock import LogClock

_LOG = logging.getLogger(__name__)

REFUSALS_MAX = 4
"""A stream fails once the timestamp of one record has been refused this often."""
NO_TIMESTAMP = -1


class Adjustment(NamedTuple):
    """A record's time is moved by the offset, and then limited to the range."""

    offset_ms: int = 0
    earliest_ms: int = 1  # librdkafka replaces 0 with the present time
    latest_ms: int = 2**63 - 1


UNADJUSTED = Adjustment()


def may_concern_timestamps(errors: Sequence[Any]) -> bool:
    """Return whether a refused timestamp can explain a stream's delivery errors.

    If a broker refuses several records of a batch, librdkafka reports INVALID_RECORD whatever
    the reason. A retry begins with one record, which gets the true error.
    """
    names = [error.name() for error in errors]
    if "INVALID_TIMESTAMP" in names or "_INVALID_DIFFERENT_RECORD" in names:
        return True
    return len(names) > 1 and "INVALID_RECORD" in names


class Timestamps:
    """The timestamp policy of one stream."""

    def __init__(
        self, kafka_topic: str, settings: TopicPolicy, log_clock: LogClock, *, this_boot: bool
    ) -> None:
        """`this_boot`: the present wall clock has given the records their times."""
        self._name, self._settings, self._this_boot = kafka_topic, settings, this_boot
        self._log_clock, self._wall = log_clock, log_clock.wall
        self._refused_origin_ns: int | None = None
        """The wall clock at the last refusal. Once it is stepped, its times are tried again."""
        self._refused_record = self._refusals = 0
        """The record that was last refused, and how often in a row."""
        self._awaits_reading = self._expires = False
        self._warned: set[str] = set()

    def retries(self, record: int) -> bool:
        """Handle the refusal of a record's timestamp; return whether to send it again."""
        self._refusals = self._refusals + 1 if record == self._refused_record else 1
        self._refused_record, self._refused_origin_ns = record, self._wall.origin_ns()
        self._log_clock.refused_origin_ns = self._refused_origin_ns
        self._awaits_reading = True
        self._log_clock.refresh(0)
        return self._refusals < REFUSALS_MAX

    def adjustment(self, first_ns: int) -> Adjustment | None:
        """Return how to treat the next records, given the first one's time. `None`: wait."""
        shared_ns = self._log_clock.refused_origin_ns
        if self._refused_origin_ns is None and shared_ns is not None and self._lead_ms():
            self._refused_origin_ns = shared_ns  # its own refusal could cost a long upload
        if self._refused_origin_ns is not None:
            if self._awaits_reading and self._log_clock.is_awaited:
                return None
            self._awaits_reading = False
            if self._refused_origin_ns == self._wall.origin_ns():
                return self._after_refusal(first_ns)
            self._refused_origin_ns = None
        if self._settings.expiry_ms is None:
            return UNADJUSTED
        return self._against_expiry(first_ns, Adjustment(max(0, self._lead_ms())))

    def _after_refusal(self, first_ns: int) -> Adjustment:
        self._log_clock.refresh()
        # A repeated refusal means that the topic's limits or its leader's clock are not known.
        if self._log_clock.origin_ns is None or self._refusals >= REFUSALS_MAX - 1:
            self._warn("refuses the records' times, so they get no Kafka timestamp")
            return Adjustment(0, NO_TIMESTAMP, NO_TIMESTAMP)
        now_ms = self._now_ms()
        earliest_ms = max(1, now_ms - self._settings.age_max_ms // 2)
        if not earliest_ms <= first_ns // NS_PER_MS <= now_ms:
            self._warn("refuses the records' times, so Kafka timestamps follow the brokers' clock")
        return self._against_expiry(first_ns, Adjustment(self._lead_ms(), earliest_ms, now_ms))

    def _against_expiry(self, first_ns: int, adjustment: Adjustment) -> Adjustment:
        if (expiry_ms := self._settings.expiry_ms) is None:
            return adjustment
        now_ms = self._now_ms()
        first_ms = max(first_ns // NS_PER_MS + adjustment.offset_ms, adjustment.earliest_ms)
        if first_ms * NS_PER_MS < UNSET_BEFORE_NS:
            self._warn("would let records from an unset clock expire, so their age counts from now")
            time_ms = now_ms if now_ms * NS_PER_MS >= UNSET_BEFORE_NS else NO_TIMESTAMP
            return Adjustment(0, time_ms, time_ms)
        expired, self._expires = self._expires, now_ms - first_ms > expiry_ms
        if self._expires and not expired:
            _LOG.warning(
                "records for Kafka topic %r are %.0f s old and will expire on arrival, because its "
                "retention.ms=%d counts from their timestamps; raise that, or set "
                "message.timestamp.type=LogAppendTime",
                *(self._name, (now_ms - first_ms) / 1_000, expiry_ms),
            )
        return adjustment

    def _lead_ms(self) -> int:
        return self._log_clock.lead_ns() // NS_PER_MS if self._this_boot else 0

    def _now_ms(self) -> int:
        """Return the brokers' time, or the local time if that is unknown."""
        if (origin_ns := self._log_clock.origin_ns) is None:
            origin_ns = self._wall.origin_ns()
        return (origin_ns + self._wall.clock.monotonic_ns()) // NS_PER_MS

    def _warn(self, problem: str) -> None:
        if problem not in self._warned:
            self._warned.add(problem)
            _LOG.warning("Kafka topic %r %s; check this host's clock", self._name, problem)
