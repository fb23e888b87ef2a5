"""Generated series of a tag table, and what their views must have, found minute by minute."""

import json
import random
from collections import Counter, defaultdict
from datetime import UTC, datetime, timedelta
from importlib import resources
from zoneinfo import ZoneInfo

import pyarrow as pa
from lake_filters import append

from orderwire.pipeline import Gap, GapReport, Lake
from orderwire.pipeline.decoding.formats.tags.columns import STORED

with resources.files("tzdata").joinpath("zoneinfo/Europe/Berlin").open("rb") as file:
    ZONE = ZoneInfo.from_file(file)
SHIFTS = {"Early": "02:30", "14:00": "14:00", "Night": "22:00"}
"""The clocks skip or repeat the first start."""
PROPERTIES = {
    "orderwire.declared": json.dumps(
        {"name": "struct", "notation": {"time_zone": "Europe/Berlin"}}
    ),
    "orderwire.shifts": "Night=22:00,Early=2:30,14:00",
}
AUTUMN, SPRING = datetime(2024, 10, 24, tzinfo=UTC), datetime(2025, 3, 27, tzinfo=UTC)
MINUTES = 6 * 1_440
METER, SWITCH, NODE = "tele/heater/SENSOR", "stat/heater/POWER", "spBv1.0/hall/{}/edge"
METRIC = NODE.format("DDATA") + "/pump", "rpm"
OVEN = "line/oven", "state"
COUNTERS = (METER, "ENERGY.Total"), ("plc", "parts")
_USABLE = (None, "replayed", "queued", "ambiguous_time")


def store(root, rows, files=1, properties=PROPERTIES):
    """Write `(time, topic, tag, value[, quality[, delay]])`.

    A replay without a delay has only the time of its arrival. An imported row's delay is None.
    """

    def row(offset, time, topic, tag, value, quality=None, delay=timedelta()):
        return {
            "_time": None if quality in ("replayed", "superseded") and not delay else time,
            "topic": topic,
            "tag": tag,
            "text" if isinstance(value, str) else "number": value,
            "quality": quality,
            "_offset": offset,
            "_timestamp_ms": None if delay is None else round((time + delay).timestamp() * 1_000),
        }

    lake, size = Lake(root), -(-len(rows) // files)
    table = pa.Table.from_pylist([row(at, *each) for at, each in enumerate(rows)], STORED)
    lake.create("plant", STORED, properties=properties)
    for batch in range(0, len(rows), size):
        append(lake, "plant", table.slice(batch, size)[::-1], batch)
    return lake


class GeneratedPlant:
    """Six days of devices that report changes, and of counters with faults."""

    def __init__(self, seed, start):
        self.start, self._random = start, random.Random(seed)
        self.events = defaultdict(list)
        """By minute: topic, tag, value, quality and, as for `store`, a delay."""
        self.steps = []
        """The minute, series, true increase and fault of each step of a counter."""
        self.gaps = [
            (range(at, at + self._random.randrange(2, 200)), topic, state)
            for topic in ("**", SWITCH, "other")
            for state in ("lost", "late", "duplicate", "late")
            for at in [self._random.randrange(MINUTES)]
        ]
        self.known = MINUTES + 100
        self._switch((SWITCH, "value"), ["ON", "OFF"], 150)
        self._switch((METER, "ENERGY.Power"), [0, 500, 2_000, "unavailable"], 300)
        self._switch(("Living room", "rare"), [1, 2], 3)
        self._switch(METRIC, [10, 20], 60)
        for minute in self._random.sample(range(MINUTES), 9):
            kind, device = [("DBIRTH", "/pump"), ("DDEATH", "/pump"), ("NDEATH", "")][minute % 3]
            tag = METRIC[1] if kind == "DBIRTH" else "bdSeq"
            self.events[minute].append((NODE.format(kind) + device, tag, 7, None))
        self.events[-400 * 1_440].append(("valve", "old", 5, None))
        self._count(COUNTERS[0], 15_500, [1, 5, 10, 30])
        self._count(COUNTERS[1], 65_400, [15, 30, 60], limit=2**16)
        self._change_in_outages(OVEN, 40)

    def time(self, minute):
        return self.start + timedelta(minutes=minute)

    def rows(self):
        return [(self.time(at), *each) for at in sorted(self.events) for each in self.events[at]]

    def report(self):
        def ns(minute):
            return int(self.time(minute).timestamp()) * 10**9

        gaps = (
            Gap(
                source="b",
                topic=topic,
                start_ns=ns(it.start),
                end_ns=ns(it.stop),
                state=state,
                count=None,
            )
            for it, topic, state in self.gaps
        )
        return GapReport(gaps=tuple(gaps), as_of_ns=ns(self.known))

    def _switch(self, series, values, count):
        qualities = [None] * 8 + [*_USABLE, "Bad", "superseded"]
        minutes = self._random.choices(range(0, MINUTES, 30), k=count // 3)
        for minute in minutes + self._random.sample(range(MINUTES), count):
            self.events[minute].append(
                (*series, self._random.choice(values), self._random.choice(qualities))
            )

    def _change_in_outages(self, series, count):
        """Add readings with their own times, which arrive from a queue, much later or never."""
        choose = self._random.choice
        for number, start in enumerate(self._random.sample(range(9, MINUTES - 99), count)):
            for outage in range(choose([1, 1, 3])):
                lost = range(start + 20 * outage, start + 20 * outage + choose([2, 9]))
                self.gaps.append((lost, series[0], "unknown"))
            drained = lost.stop + choose([0, 3])
            if drained > lost.stop:
                self.gaps.append((range(start, drained), series[0], "late"))
            minute = start + choose([-5, 0, 1, 1])
            delay = timedelta(minutes=choose([lost.stop, drained, drained + 30]) - minute)
            marks = choose([(None, delay), (None, delay), ("replayed", delay), (None, None)])
            self.events[minute].append((*series, f"step {number}", *marks))

    def _count(self, series, value, pauses, limit=2**40):
        minute, choose = 0, self._random.choice

        def report(number, increase=0, fault=None, quality=None):
            nonlocal minute
            if (minute := minute + choose(pauses)) < MINUTES:
                self.events[minute].append((*series, number, quality))
                if increase is not None:
                    self.steps.append((minute, series, increase, fault))

        report(value, increase=None)
        while minute < MINUTES - 30 * max(pauses):
            for step in self._random.choices([3, 4, 5, 6] * 3 + [0], k=12):
                step = step or 6 * (limit - value < 30)
                value, has_wrapped = (value + step) % limit, value + step >= limit
                report(value, step, "rollover" if has_wrapped else None)
            faults = ["dip", "spike", "bad", "jitter", "reset", "partial", "idle"]
            fault = choose(faults) if 200 < value <= limit - 200 else "idle"
            if fault in ("dip", "spike", "idle"):
                wrong = {"dip": 0, "spike": value + 5_000, "idle": value}[fault]
                for again in range(choose([1, 2, 9])):
                    report(wrong, 0, None if again or fault == "idle" else fault)
            elif fault == "bad":
                report(0, increase=None, quality="Bad")
            elif fault == "jitter":
                report(value - 0.5, 0, fault)
            else:
                value = 2 if fault == "reset" else value - 60
                report(value, 2 * (fault == "reset"), "reset")
            value += 1
            report(value, 1)

    def periods(self):
        """Return the day, the shift and its start for each minute."""
        found, passed = {}, set()
        current = None
        for minute in range(-2 * 1_440, self.known):
            local = self.time(minute).astimezone(ZONE)
            for name, clock in SHIFTS.items():
                if f"{local:%H:%M}" >= clock and (local.date(), name) not in passed:
                    passed.add((local.date(), name))
                    current = name, self.time(minute)
            found[minute] = local.date(), *(current or (None, None))
        return found

    def series(self):
        """Return each series' minutes, values, qualities and arrivals. A death has no value."""
        found = defaultdict(list)
        for minute in sorted(self.events):
            for topic, tag, value, quality, *delay in self.events[minute]:
                arrival = minute + (delay[0] // timedelta(minutes=1) if any(delay) else 0)
                row = minute, value, quality, arrival
                found[topic.replace("DBIRTH", "DDATA"), tag].append(row)
                if "DEATH" in topic:
                    found[METRIC].append((minute, None, "death", minute))
        return found

    def readings(self):
        return [
            (*series, minute, value)
            for series, rows in self.series().items()
            for minute, value, quality, _ in rows
            if quality in _USABLE
        ]

    def last(self):
        found = {}
        for series, rows in self.series().items():
            own = [row for row in rows if row[2] != "death"]
            found[series] = ([row for row in own if row[2] != "superseded"] or own)[-1][:3]
        return found

    def held(self):
        """Return the minutes by series, value and period, from the first minute on."""
        minutes, periods = Counter(), self.periods()
        for series, rows in self.series().items():
            lost, late = (
                {
                    at
                    for it, topic, state in self.gaps
                    if topic in ("**", series[0]) and state in states
                    for at in it
                }
                for states in (["lost", "unknown"], ["late"])
            )
            changes = {max(row[0], -1): row for row in rows if row[2] != "superseded"}
            ends, away = {at + 1 for at in lost} - lost, lost | late
            value, resumes, holds = None, None, False
            for minute in range(-1, self.known):
                if minute in changes:
                    own, value, quality, arrival = changes[minute]
                    value, holds = value if quality in _USABLE else None, True
                    is_current = quality == "replayed" or away.issuperset(range(own, arrival))
                    resumes = max((at for at in ends if at <= arrival and is_current), default=None)
                holds = minute not in lost and (holds or minute == resumes)
                if holds and value is not None and minute not in late and minute >= 0:
                    minutes[*series, value, *periods[minute]] += 1
        return minutes
