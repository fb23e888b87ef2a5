"""The unexplained gaps of the console's lakes, for the Fleet page and the metrics.

A child process runs `orderwire lake gaps`. The values therefore agree with that command, and the
memory for Arrow and a year's account is returned after each reading.
"""

import asyncio
import json
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any

from orderwire.base import OrderwireError
from orderwire.net.monitoring.families import Family, Labels, gauge
from orderwire.server.console.polling import PollResult, Row
from orderwire.server.service import ORDERWIRE

PAUSE_MIN_S = 60.0
PAUSE_MAX_S = 900.0
TIME_SHARE = 0.005
"""Between these limits, readings take this share of the time."""
WATCHED_TIME_SHARE = 0.1
"""Their share while a browser shows the result."""
READING_S = 600.0
_ERROR_CHARACTERS_MAX = 300
_METRICS = {
    "lost_samples": "Samples that are lost without an explanation, at least.",
    "unknown_intervals": "Past intervals with an unknown loss and no explanation.",
    "duplicate_intervals": "Intervals with duplicate rows and no explanation.",
    "late_intervals": "Intervals whose readings have late times, and no explanation.",
}


class Lakes:
    """Reads the unexplained gaps of the lakes in the background.

    A poll returns the last reading at once, and starts the next one when that is due.
    """

    def __init__(self, locations: Sequence[str]) -> None:
        self._lakes = {location: _unread(location) for location in locations}
        self._rows: dict[str, list[Row]] = {}
        self._reading: asyncio.Task[None] | None = None
        self._ended_at = -math.inf
        self._took_s = 0.0
        """Of the last reading. The time is monotonic."""
        self._is_watched = False

    def watch(self) -> None:
        """Note that a browser shows the result, so that the next reading is due sooner."""
        self._is_watched = True

    async def poll(self) -> PollResult:
        """Return a row for each source of each lake."""
        if (self._reading is None or self._reading.done()) and self._is_due():
            self._is_watched = False
            self._reading = asyncio.create_task(self._read_all())
        rows = [row for own in self._rows.values() for row in own]
        rows.sort(key=lambda row: (not row["problem"], row["source"]))
        return PollResult({"lakes": list(self._lakes.values())}, {"sources": rows})

    async def disconnect(self) -> None:
        """End a reading that is in progress."""
        if (reading := self._reading) is not None:
            reading.cancel()
            await asyncio.wait([reading])

    def _is_due(self) -> bool:
        pause_s = max(PAUSE_MIN_S, self._took_s / TIME_SHARE if self._rows else 0)
        if self._is_watched:
            pause_s = min(pause_s, self._took_s / WATCHED_TIME_SHARE)
        return time.monotonic() >= self._ended_at + min(pause_s, PAUSE_MAX_S)

    async def _read_all(self) -> None:
        began = time.monotonic()
        for location in self._lakes:
            self._lakes[location] = _unread(location) | await self._read(location)
        self._ended_at = time.monotonic()
        self._took_s = self._ended_at - began

    async def _read(self, location: str) -> Row:
        read_at = time.time()
        try:
            report = await _gaps_of(location)
        except (OSError, ValueError) as error:
            self._rows.pop(location, None)
            if await asyncio.to_thread(_has_no_tables, location):
                return {"is_empty": True}
            return {"error": str(error) or f"no result within {READING_S:g} s"}
        self._rows[location] = source_rows(location, report)
        as_of = datetime.fromisoformat(report["as_of"]).timestamp() if report["as_of"] else read_at
        return {"readable": True, "read_at": read_at, "as_of_ms": round(as_of * 1_000)}


def _unread(location: str) -> Row:
    """Return a lake's state. Once it is readable, `as_of_ms` is the end of its account."""
    return {"lake": location, "readable": False, "is_empty": False, "error": None}


def _has_no_tables(location: str) -> bool:
    try:
        if "://" not in location:  # without Arrow, which would double an idle console
            return not any((each / "_delta_log").exists() for each in Path(location).iterdir())
        from orderwire.pipeline.storage.lake import Lake

        return not Lake(location).tables()
    except (OrderwireError, OSError) as error:
        return isinstance(error, FileNotFoundError)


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
    """Sum the output of `lake gaps --json`. An interval that is still open is not counted."""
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
        elif gap["state"] in ("unknown", "duplicate", "late") and gap["end"]:
            row[f"{gap['state']}_intervals"] += 1
    absences = [gap for gap in report["gaps"] if gap["state"] == "unknown" and not gap["end"]]
    unexplained = {gap["source"] for gap in absences if not gap["explanation"]}
    paused = {gap["source"] for gap in absences} - unexplained
    for source, row in rows.items():
        row["problem"] = any(map(row.get, _METRICS))
        row["has_open_interval"] = source in unexplained
        row["paused"] = source in paused
    return list(rows.values())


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
