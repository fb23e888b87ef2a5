"""Conversions between UTC and local time, in SQL."""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import NamedTuple

from orderwire.base.timestamps import zone_named
from orderwire.pipeline.storage.reader.spelling import literal
from orderwire.server.sql.mysql.templates import failure, fill


def timestamp(moment: datetime) -> str:
    """Return the literal of a time, without its zone."""
    return f"TIMESTAMP '{moment.replace(tzinfo=None)}'"


class Zone:
    """A result of `checked_time_zone`. `evaluate` returns the value of constant SQL."""

    def __init__(self, name: str, evaluate: Callable[[str], object]) -> None:
        self.name = name
        self.rules = zone_named(name)
        self.evaluate = evaluate
        offset = self.rules.utcoffset(None)
        self._offset_s = None if offset is None else int(offset.total_seconds())
        """The offset from UTC; None if it has ever changed."""

    @property
    def is_fixed(self) -> bool:
        """Whether the clocks never change."""
        return self._offset_s is not None

    def local(self, utc: str) -> str:
        """Return the local time of an instant."""
        if self._offset_s is None:
            return f"timezone({literal(self.name)}, make_timestamptz(epoch_us({utc})))"
        return f"({utc} + to_seconds({self._offset_s}))" if self._offset_s else utc

    def utc(self, local: str) -> str:
        """Return the instant of a local time.

        MySQL takes the first of a repeated time, and the moment of the change for a skipped one.
        """
        if self._offset_s is not None:
            return f"({local} - to_seconds({self._offset_s}))" if self._offset_s else local
        before, after = (
            f"($0 - ({self.local(near)} - {near}))"
            for near in ("($0 - to_days(1))", "($0 + to_days(1))")
        )
        change = f"(date_trunc('hour', $0) + ({before} - $0))"
        return fill(
            f"CASE WHEN {self.local(before)} = $0 THEN {before} "
            f"WHEN {self.local(after)} = $0 THEN {after} "
            f"WHEN {self.local(change)} > $0 AND {self.local(f'({change} - to_seconds(1))')} < $0 "
            f"THEN {change} + to_microseconds(microsecond($0) % 1000000) "
            f"WHEN $0 IS NOT NULL THEN {failure('the clocks skip a local time of this query')} END",
            local,
        )

    def instants(self, local: datetime) -> tuple[datetime, datetime]:
        """Return a local time by the offsets before and after it, which are usually the same."""
        first, second = sorted(
            local.replace(tzinfo=self.rules, fold=fold).astimezone(UTC) for fold in (0, 1)
        )
        return first, second


class StatementClock(NamedTuple):
    """A statement's time zone and its start."""

    zone: Zone
    now: datetime
