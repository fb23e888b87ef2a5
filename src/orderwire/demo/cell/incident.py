"""Asks the lake what led to the cell's alarm, and whether anything is missing."""

import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec

from orderwire.demo.cell.messages import ALL_TOPICS, CELSIUS_MAX, Shift
from orderwire.pipeline import Lake, TopicSource, causal_past, ingest_table
from orderwire.server.service import ChildError

TABLE = "cell"
GAPS_PAGE = "gaps.html"


class CellRow(msgspec.Struct, frozen=True, kw_only=True):
    """A row of the cell's table. The columns of other topics are None."""

    source: str = msgspec.field(name="_source")
    stamp_ns: int = msgspec.field(name="_stamp_ns")
    speed_percent: int | None = None
    amperes: float | None = None
    celsius: float | None = None
    alarm: str | None = None

    @property
    def text(self) -> str:
        """The message in words."""
        if self.alarm is not None:
            return f"alarm: {self.alarm}"
        if self.speed_percent is not None:
            return f"command: speed {self.speed_percent} %"
        if self.celsius is not None:
            return f"reading: {self.amperes} A, {self.celsius} °C"
        return "inspection"


class Incident(msgspec.Struct, frozen=True, kw_only=True):
    """The lake's answers. Rows are sorted by time, as all devices share one clock."""

    shift: Shift
    rows: list[CellRow]
    causes: list[CellRow]
    gaps: list[dict[str, Any]]
    """As `orderwire lake gaps --json` lists them."""

    @property
    def alarms(self) -> list[CellRow]:
        """The rows of the monitor."""
        return [row for row in self.rows if row.alarm is not None]

    @property
    def recent_causes(self) -> list[CellRow]:
        """The alarm's causes from the last command on."""
        commands = [at for at, row in enumerate(self.causes) if row.speed_percent is not None]
        return self.causes[max(commands, default=0) :]

    @property
    def stored(self) -> Counter[str]:
        """The number of rows, by device."""
        return Counter(row.source for row in self.rows)

    @property
    def lost(self) -> Counter[str]:
        """The number of samples that the lake reports as lost, by device."""
        lost = Counter[str]()
        for gap in self.gaps:
            if gap["state"] == "lost":
                lost[gap["source"]] += gap["count"]
        return lost


def investigate(spark: Any, lake: Lake, shift: Shift, folder: Path) -> Incident:
    """Ingest the cell's topics and query them. The timeline of gaps is written to `folder`."""
    ingest_table(spark, TopicSource(bootstrap=shift.broker), lake, topics=ALL_TOPICS, table=TABLE)
    table = lake.read(spark, TABLE)
    return Incident(
        shift=shift,
        rows=_collect(table),
        causes=_collect(causal_past(table, "alarm IS NOT NULL")),
        gaps=_list_gaps(lake, folder / GAPS_PAGE),
    )


def _collect(frame: Any) -> list[CellRow]:
    rows = [msgspec.convert(row.asDict(), CellRow) for row in frame.collect()]
    return sorted(rows, key=lambda row: row.stamp_ns)


def _list_gaps(lake: Lake, page: Path) -> list[dict[str, Any]]:
    command = [sys.executable, "-m", "orderwire", "lake", "gaps", f"--lake={lake.root}"]
    command += [f"--topic={ALL_TOPICS}", f"--html={page}", "--json"]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if not done.stdout:  # The exit status is ambiguous: a loss also makes it 1.
        raise ChildError(f"orderwire lake gaps failed: {done.stderr.strip()}")
    gaps: list[dict[str, Any]] = msgspec.json.decode(done.stdout)["gaps"]
    return gaps


def incident_summary(incident: Incident) -> dict[str, Any]:
    """Return the `cell` object of the demo's JSON."""
    return {
        "table": TABLE,
        "written": sum(incident.shift.written.values()),
        "rows": len(incident.rows),
        "spooled": incident.shift.spooled,
        "destroyed": incident.shift.destroyed,
        "lost": incident.lost.total(),
        "gaps": incident.gaps,
        "causes": len(incident.causes),
        "chain": [
            {"source": row.source, "text": row.text}
            for row in incident.recent_causes + incident.alarms
        ],
    }


def incident_failures(incident: Incident) -> list[str]:
    """Return the differences between the lake's answers and what happened in the cell."""
    shift, failures = incident.shift, []
    if incident.stored + incident.lost != Counter(shift.written):
        failures.append("cell: the rows and the reported losses do not add up to what was written")
    has_other_gaps = any(gap["state"] != "lost" for gap in incident.gaps)
    if has_other_gaps or incident.lost != Counter(camera=shift.destroyed):
        failures.append("cell: the gaps are not exactly the samples that were erased")
    if len(incident.alarms) != 1 or incident.causes != _expected_causes(incident.rows):
        failures.append("cell: the alarm's causes are not the commands and readings before it")
    return failures


def _expected_causes(rows: list[CellRow]) -> list[CellRow]:
    causes = []
    for row in rows:
        if row.source in ("controller", "arm"):
            causes.append(row)
        if row.celsius is not None and row.celsius > CELSIUS_MAX:
            break
    return causes
