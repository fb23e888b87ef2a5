"""Compares the plant's table with the devices' own logs, and its panels with MySQL's.

Each reading is one row, with its time and its device. Only these departures are allowed:

- A reading is missing, and a `lost` or `unknown` gap covers its publication.
- A row without a time of its own is over `DELAY_MAX` late. It is then `queued` or bad, and a `late`
  gap covers its publication.
- A retained value is `replayed` or `superseded`, and a `lost`, `unknown` or `late` gap covers its
  publication. Its record cannot confirm a local time, which then stays a row `Time`.
- A row is `maybe_repeated`, and a `duplicate` gap covers its arrival.
- A row is `ambiguous_time`, and at most an hour off.
"""

import json
import math
from collections import defaultdict
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from click.testing import CliRunner
from lake_harness.reference_plant import Message, Row
from lake_harness.sql_service import fetch

from orderwire.cli.main import main

DELAY_MAX = timedelta(seconds=10)
"""How long a busy machine may take to pass a message on to the bridge."""
_ROUNDING, _HOUR = timedelta(milliseconds=2), timedelta(hours=1)
_MISSING = "lost", "unknown"


class Batch(NamedTuple):
    """Messages that the MQTT server accepted between two times."""

    messages: list[Message]
    start: datetime
    end: datetime


class Stored(NamedTuple):
    topic: str
    row: Row
    """Its time is the column `_time`."""
    arrival: datetime | None
    """None for an imported row."""


class Gap(NamedTuple):
    state: str
    start: datetime | None
    end: datetime | None
    reason: str | None = None

    @property
    def is_delay(self):
        """Whether a busy processor or disk can cause it without any disruption."""
        return self.state == "late" or self.reason in ("stalled", "paused")


class Faults(NamedTuple):
    missing: list[tuple[str, Row]]
    """Published readings without a right row."""
    wrong: list[Stored]
    """Rows that are repeated, or have another time, device, value or quality."""


def stored_rows(site):
    """Return the table in the order of arrival, as a MySQL client receives it."""
    query = "SELECT topic, _timestamp_ms, tag, number, text, _time, quality, bytes FROM plant"
    with site.connect() as client:
        found = fetch(client, f"{query} ORDER BY _timestamp_ms, _offset")
    stored = []
    for topic, arrival_ms, *values in found:
        row = Row(*values)
        row = row._replace(time=row.time and row.time.replace(tzinfo=UTC))
        stored.append(
            Stored(topic, row, arrival_ms and datetime.fromtimestamp(arrival_ms / 1e3, UTC))
        )
    return stored


def _report(lake):
    return json.loads(CliRunner().invoke(main, ["lake", "gaps", f"--lake={lake}", "--json"]).stdout)


def reported_gaps(lake, topic=None):
    """Return all gaps, or those of one pattern."""
    return [
        Gap(gap["state"], _time(gap["start"]), _time(gap["end"]), gap["reason"])
        for gap in _report(lake)["gaps"]
        if topic in (None, gap["topic"])
    ]


def is_settled(lake, at):
    """Return whether the account has reached this time, and the bridge's gaps have ended."""
    report = _report(lake)
    covered = [_time(each["end"]) for each in report["coverage"] if each["topic"] == "**"]
    is_open = any(gap["topic"] == "**" and not gap["end"] for gap in report["gaps"])
    return not is_open and any(end and end >= at for end in covered)


def _time(text):
    return text and datetime.fromisoformat(text)


def _is_listed(gaps, states, start, end):
    """Return whether a closed gap in one of these states covers an interval."""
    return any(
        gap.state in states and gap.start <= start + _ROUNDING and end <= gap.end + _ROUNDING
        for gap in gaps
        if gap.start and gap.end
    )


def _is_row_of(stored, meant, batch, gaps):
    """Compare the time and the quality of a row and a reading that have the same value."""
    at, quality = stored.row.time, stored.row.quality
    if quality in ("replayed", "superseded") and meant.quality is None:
        is_listed = _is_listed(gaps, (*_MISSING, "late"), batch.start, batch.end)
        return is_listed and at in (meant.time, None)
    if at is None:
        return False
    if meant.time:
        if quality == "ambiguous_time" and meant.quality is None:
            return abs(at - meant.time) <= _HOUR
        return (at, quality) == (meant.time, meant.quality)
    if at < batch.start - _ROUNDING:
        return False
    if quality == meant.quality and at <= batch.end + DELAY_MAX:
        return True
    is_marked = quality == (meant.quality or "queued")
    return is_marked and _is_listed(gaps, ["late"], batch.start, batch.end)


def _value(topic, row):
    return topic, row._replace(time=None, quality=None)


def row_faults(batches, stored, gaps):
    """Pair each row with the earliest published reading that it can be, and return the rest."""
    waiting = defaultdict(list)
    for batch in batches:
        for message in batch.messages:
            for row in message.rows:
                topic = message.stored_topic
                waiting[_value(topic, row)].append((topic, row, batch))
    wrong, doubtful = [], []
    for each in stored:
        value = _value(each.topic, each.row)
        if each.row.quality == "maybe_repeated":
            is_listed = _is_listed(gaps, ["duplicate"], each.arrival, each.arrival)
            (doubtful if value in waiting and is_listed else wrong).append(each)
            continue
        readings = waiting.get(value, [])
        fitting = [it for it in readings if _is_row_of(each, *it[1:], gaps)]
        if fitting:  # of equal readings, the one in a gap is more likely to be the missing one
            readings.remove(min(fitting, key=lambda it: _may_be_missing(it[2], gaps)))
        elif (each.row.tag, each.row.quality) != ("Time", "replayed"):
            wrong.append(each)
    for each in doubtful:
        del waiting[_value(each.topic, each.row)][:1]
    left = (reading for readings in waiting.values() for reading in readings)
    missing = [(topic, row) for topic, row, batch in left if not _may_be_missing(batch, gaps)]
    return Faults(missing, wrong)


def faults_without_disruption(batches, stored, gaps):
    """Like `row_faults`, but only a delay may be listed, and it excuses no missing reading."""
    assert all(each.is_delay for each in gaps), gaps
    return row_faults(batches, stored, [each for each in gaps if each.state == "late"])


def _may_be_missing(batch, gaps):
    return _is_listed(gaps, _MISSING, batch.start, batch.end)


def are_equal(ours, theirs):
    """Compare results, rows or values. A sum of doubles depends on the order of its terms."""
    if type(ours) is not type(theirs):
        return False
    if isinstance(ours, list | tuple):
        return len(ours) == len(theirs) and all(map(are_equal, ours, theirs))
    return math.isclose(ours, theirs, rel_tol=1e-11) if isinstance(ours, float) else ours == theirs
