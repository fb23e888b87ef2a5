"""The unexplained gaps of the console's lakes, for the Fleet page and the metrics.

A child process runs `orderwire lake gaps`. The values therefore agree with that command, and the
memory for Arrow and a year's account is returned after each reading.
"""

import asyncio
import json
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from orderwire.net.monitoring.families import Family, Labels, gauge
from orderwire.server.console.polling import PollResult, Row
from orderwire.server.service import ORDERWIRE

PAUSE_MIN_S = 60.0
PAUSE_MAX_S = 900.0
TIME_SHARE = 0.005
"""Between these limits, readings take this share of the time."""
READING_S = 600.0
_ERROR_CHARACTERS_MAX = 300
_METRICS = {
    "lost_samples": "Samples that are lost without an explanation, at least.",
    "unknown_intervals": "Past intervals with an unknown loss and no explanation.",
    "duplicate_intervals": "Intervals with duplicate rows and no explanation.",
}


class Lakes:
    """Reads the unexplained gaps of the lakes in the background.

    A poll returns the last reading at once, and starts the next one when that is due.
    """

    def __init__(self, locations: Sequence[str]) -> None:
        self._locations = list(dict.fromkeys(locations))
        self._rows: dict[str, list[Row]] = {}
        self._errors: dict[str, str] = {}
        self._reading: asyncio.Task[None] | None = None
        self._due_at = 0.0

    async def poll(self) -> PollResult:
        """Return a row for each source of each lake."""
        if (self._reading is None or self._reading.done()) and time.monotonic() >= self._due_at:
            self._reading = asyncio.create_task(self._read_all())
        lakes = [
            {"lake": each, "readable": each in self._rows, "error": self._errors.get(each)}
            for each in self._locations
        ]
        rows = [row for own in self._rows.values() for row in own]
        rows.sort(key=lambda row: (not row["problem"], row["source"]))
        return PollResult({"lakes": lakes}, {"sources": rows})

    async def disconnect(self) -> None:
        """End a reading that is in progress."""
        if (reading := self._reading) is not None:
            reading.cancel()
            await asyncio.wait([reading])

    async def _read_all(self) -> None:
        began = time.monotonic()
        for location in self._locations:
            try:
                self._rows[location] = source_rows(location, await _gaps_of(location))
                self._errors.pop(location, None)
            except (OSError, ValueError) as error:
                self._rows.pop(location, None)
                self._errors[location] = str(error) or f"no result within {READING_S:g} s"
        pause_s = (time.monotonic() - began) / TIME_SHARE if self._rows else 0
        self._due_at = time.monotonic() + min(max(pause_s, PAUSE_MIN_S), PAUSE_MAX_S)


async def _gaps_of(location: str) -> Any:
    command = *ORDERWIRE, "lake", "gaps", f"--lake={location}", "--json"
    pipe = asyncio.subprocess.PIPE
    nothing = asyncio.subprocess.DEVNULL
    child = await asyncio.create_subprocess_exec(*command, stdin=nothing, stdout=pipe, stderr=pipe)
    try:
        output, errors = await asyncio.wait_for(child.communicate(), READING_S)
    finally:
        with suppress(ProcessLookupError):
            child.kill()
        await child.wait()
    if not output:
        last_line = errors.decode(errors="replace").strip().rpartition("\n")[2]
        raise OSError(last_line[:_ERROR_CHARACTERS_MAX] or f"exit status {child.returncode}")
    return await asyncio.to_thread(json.loads, output)


def source_rows(location: str, report: Any) -> list[Row]:
    """Sum the output of `lake gaps --json`. A source's own state shows an interval that is open."""
    rows = {
        source: {"lake": location, "source": source, "explained": 0, **dict.fromkeys(_METRICS, 0)}
        for source in {each["source"] for each in (*report["coverage"], *report["gaps"])}
    }
    for gap in report["gaps"]:
        row: Row = rows[gap["source"]]
        if gap["explanation"]:
            row["explained"] += 1
        elif gap["state"] == "lost":
            row["lost_samples"] += gap["count"]
        elif gap["state"] in ("unknown", "duplicate") and gap["end"]:
            row[f"{gap['state']}_intervals"] += 1
    paused = _paused(report["gaps"])
    return [
        row | {"problem": any(map(row.get, _METRICS)), "paused": source in paused}
        for source, row in rows.items()
    ]


def _paused(gaps: list[Any]) -> set[str]:
    """Return the sources whose present absence the operator has explained."""
    absences = [gap for gap in gaps if gap["state"] == "unknown" and not gap["end"]]
    unexplained = {gap["source"] for gap in absences if not gap["explanation"]}
    return {gap["source"] for gap in absences} - unexplained


def lake_families(snapshot: PollResult | None) -> list[Family]:
    """Return the metrics. Only the sources with an unexplained gap or a pause have series."""
    if snapshot is None or not (lakes := snapshot.summary["lakes"]):
        return []
    readable = [({"lake": each["lake"]}, each["readable"]) for each in lakes]
    families = [gauge("lake_readable", "Whether the lake's gaps could be read.", readable)]
    rows = [row for row in snapshot.tables["sources"] if row["problem"]]
    for name, text in _METRICS.items():
        values = [(_labels(row), row[name]) for row in rows]
        families.append(gauge(f"lake_unexplained_{name}", text, values))
    paused = [(_labels(row), 1) for row in snapshot.tables["sources"] if row["paused"]]
    families.append(gauge("lake_source_paused", "1 while its absence has an explanation.", paused))
    return families


def _labels(row: Row) -> Labels:
    return {"lake": row["lake"], "source": row["source"]}
