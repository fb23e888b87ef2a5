"""Compares the plant's rows with what was published, and its panels with MySQL's."""

import json
import math
from collections import Counter
from datetime import UTC, datetime
from typing import NamedTuple

from click.testing import CliRunner
from lake_harness.reference_plant import Message, Row
from lake_harness.sql_service import fetch

from orderwire.cli.main import main


class Batch(NamedTuple):
    """Messages that the MQTT server accepted between two times."""

    messages: list[Message]
    start: datetime
    end: datetime


def served_readings(site):
    """Return each row's topic and `Row`, as a MySQL client receives them."""
    query = "SELECT topic, _timestamp_ms, tag, number, text, _time, quality, bytes FROM plant"
    with site.connect() as client:
        stored = fetch(client, query)
    readings = []
    for topic, recorded_ms, *values in stored:
        row = Row(*values)
        at = row.time and row.time.replace(tzinfo=UTC)
        is_own = at and abs(at.timestamp() - recorded_ms / 1_000) > 0.002
        readings.append((topic, row._replace(time=at if is_own else None)))
    return readings


def reported_gaps(lake, topic=None):
    """Return the start and the end of each gap, or each of one pattern. Either may be None."""
    done = CliRunner().invoke(main, ["lake", "gaps", f"--lake={lake}", "--json"])
    return [
        tuple(gap[key] and datetime.fromisoformat(gap[key]) for key in ("start", "end"))
        for gap in json.loads(done.stdout)["gaps"]
        if topic in (None, gap["topic"])
    ]


def _rows(batches):
    messages = (each for batch in batches for each in batch.messages)
    return Counter((each.topic, row) for each in messages for row in each.rows)


def row_faults(batches, readings, gaps):
    """Return the rows that are missing outside any gap, and those that were not published.

    A message within a gap may have been replayed as a retained value, or else be lost.
    """
    excused = _rows(
        batch
        for batch in batches
        if any(start and end and start <= batch.start and batch.end <= end for start, end in gaps)
    )
    stored, published = Counter(), _rows(batches)
    for topic, row in readings:
        as_sent = topic, row._replace(quality=None)
        stored[as_sent if row.quality == "replayed" and as_sent in excused else (topic, row)] += 1
    return list(published - stored - excused), list(stored - published)


def are_equal(ours, theirs):
    """Compare results, rows or values. A sum of doubles depends on the order of its terms."""
    if type(ours) is not type(theirs):
        return False
    if isinstance(ours, list | tuple):
        return len(ours) == len(theirs) and all(map(are_equal, ours, theirs))
    return math.isclose(ours, theirs, rel_tol=1e-11) if isinstance(ours, float) else ours == theirs
