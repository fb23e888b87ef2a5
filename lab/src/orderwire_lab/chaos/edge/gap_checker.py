"""Compares the gaps that a lake reports with the messages that its tables lack.

It uses neither stream numbers nor status records, and shares no code with what it checks. Times are
seconds since 1970. A lake may give the true time, or that of the site's wrong clock.

A gap contains a message if it has the site's prefix as its source, the message's topic or a
matching pattern, and the message's time within 1 s. Gaps may overlap, so a maximum matching assigns
the missing messages to their counts. A violation names one of these rules:

- `gap-missed`: Each missing message is counted by a `lost` gap or lies in an `unknown` or `stopped`
  one. It must be counted if it reached the log, if one run of the bridge has rows of its topic
  before and after it and no short MQTT queue, or if a `lost` gap spans the restart that missed it.
  A message that Mosquitto forgot needs a gap, but no count.
- `gap-false`: A `lost` gap of N contains N missing messages that no other gap counts, so a round
  without loss has none. This also holds for reports during the faults. An MQTT message that is
  repeated after a kill and dropped again may count twice.
- `gap-duplicate`: A message with several rows lies in a `duplicate` gap, or with DDS in an
  `unknown` one. Each `duplicate` gap has such a message, unless it follows a kill, a fault of the
  spool or a change of the patterns, after which an MQTT bridge may be unable to tell.
- `gap-late`: An MQTT message whose row is over 8 s late lies in a `late` or `unknown` gap.
- `gap-stopped`: A `stopped` gap contains a boot of its host.
- `gap-vague`: A `lost` gap begins and ends within 8.5 s of a missing message or an adjacent row, or
  at a start or end of its bridge. Its start may be open only on a site whose clock was wrong.
- `gap-unknown`: An `unknown` gap contains a message that a short queue has dropped, or lies within
  a downtime of the bridge or of Mosquitto, a stall, or the backlog of a deleted or corrupt spool.
  After a kill or a spool fault, the gap may begin one status interval earlier, and last until a
  DDS topic's next sample if that comes within 10 s of the restart. The margin is 3 s. A killed
  node's lease and the time of large best-effort frames may be unknown too, and so may the topic of
  those frames. A lost address excuses nothing.
- `gap-open`: No `unknown` gap lasts until a bridge stops, if recording resumed over 3 s before.
- `gap-trust`: The stop of an `mqtt-` fault is `unknown`, even if nothing is missing. With a trusted
  server it is no gap, but a listed assumption. No other site has such an assumption.
- `gap-pending`: Nothing is `pending` once the spools are empty and the log is ingested.
- `gap-dead-letters`: `dead_letter` gaps have the number and the topic of the dead letters.
- `gap-format`: Times are in order, only `unknown`, `stopped`, `kept`, `overwritten` and MQTT's
  marked messages lack a count, and the exit status is 1 exactly if a gap is `lost`, `unknown`,
  `duplicate` or `late`.

`tests/lab/chaos/test_edge_gaps.py` has the wrong reports that these rules must reject.
"""

import math
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from functools import cached_property
from itertools import groupby
from typing import Any, NamedTuple

from orderwire_lab.chaos.edge.history import (
    CLOCK_S,
    MOSQUITTO_SAVE_S,
    STATUS_S,
    Event,
    LakeRow,
    Site,
    broken_rules,
)
from orderwire_lab.chaos.edge.matching import BinMatching

FAILURES = "lost", "unknown", "duplicate", "late"
STATES = *FAILURES, "pending", "dead_letter", "stopped", "kept", "overwritten"
TRUSTED = "trusted_session"
"""The reason of an item of `assumptions`. The checker holds it as a gap with this state."""
MARGIN_S = 3.0
"""How far an `unknown` interval may exceed its cause on a busy machine."""
_DELAY_S = 600.0
"""A row that is further from its publication has the time of another clock."""
_STALL_S = 3.0
"""/readyz reports a stall after this long."""
_QUEUED_S = 5.0
"""An MQTT bridge marks the messages that have waited for longer."""
_MAYBE_REPEATED = "maybe_repeated"
_START_S = 10.0
"""A DDS bridge extends the downtime before it by at most this much."""
_NO_INTERRUPTIONS = "server_queue", "overwritten"
"""The gaps with these reasons have rules of their own."""
_SHOWN_MAX = 4


class ReportedGap(NamedTuple):
    """An item of `orderwire lake gaps --json`. An open end is infinite."""

    source: str
    topic: str
    start: float
    end: float
    state: str
    size: int | None
    reason: str | None = None

    @classmethod
    def parse(cls, item: dict[str, Any]) -> "ReportedGap":
        """Convert a JSON object."""
        start = datetime.fromisoformat(item["start"]).timestamp() if item["start"] else -math.inf
        end = datetime.fromisoformat(item["end"]).timestamp() if item["end"] else math.inf
        names = item["source"], item["topic"]
        return cls(*names, start, end, item["state"], item["count"], item["reason"])

    def names(self, topic: str) -> bool:
        """Return whether it has this topic, or a pattern that matches it."""
        wildcards = {"*": "/[^/]+", "**": "(/[^/]+)*"}
        levels = (wildcards.get(each, f"/{re.escape(each)}") for each in self.topic.split("/"))
        return bool(re.fullmatch("".join(levels), f"/{topic}"))


class _Missing(NamedTuple):
    sent: Event
    times: list[float]
    """Those that the lake may know it by."""
    is_countable: bool
    """Whether the lake has had its row, or one run of the bridge has rows before and after it."""
    restart: float | None
    """When the bridge was started, if that happened once between those rows of a DDS topic."""


class GapComparison:
    """A site's missing messages and its reported gaps."""

    def __init__(self, site: Site, gaps: Iterable[ReportedGap]) -> None:
        self.site = site
        own = [each for each in gaps if each.source == site.prefix]
        self.gaps = [each for each in own if each.state != TRUSTED]
        self.of = {state: [g for g in own if g.state == state] for state in (*STATES, TRUSTED)}
        self.clock_errors = {0, *(each["error_s"] for each in site.of["clock"])}
        first = next(iter(site.published.values()), {"wall_ns": 0, "at": 0})
        self._origin = first["wall_ns"] / 1e9
        self.wall_offset = self._origin - first["at"]
        """Converts an event's time to the true time."""

    @cached_property
    def missing(self) -> list[_Missing]:
        """The messages without a row, by topic."""
        topics = defaultdict(list)
        for sent in self.site.published.values():
            topics[sent["topic"]].append(sent)
        return [each for messages in topics.values() for each in self._missing_of(messages)]

    def _missing_of(self, messages: list[Event]) -> Iterator[_Missing]:
        copies = self.site.copies
        bridges = self.site.bridges
        runs = [list(run) for _, run in groupby(messages, lambda each: each["id"] in copies)]
        for index, run in enumerate(runs):
            if run[0]["id"] in copies:
                continue
            before = copies[runs[index - 1][-1]["id"]][0] if index else None
            after = copies[runs[index + 1][0]["id"]][0] if index + 1 < len(runs) else None
            is_hole = False
            restart = None
            if before and after:
                first = bridges[before.stream]
                second = bridges[after.stream]
                is_hole = first == second and not self.site.has_short_queue
                if self.site.is_dds and second == first + 1:
                    restart = self.site.of["started"][second]["at"] + self.wall_offset
            for sent in run:
                was_received = is_hole and not self.site.server_may_lack(sent)
                is_countable = was_received or sent["id"] in self.site.logged
                yield _Missing(sent, self.times_of(sent, before), is_countable, restart)

    def must_count(self, message: _Missing) -> bool:
        """Return whether `unknown` is not enough. A count across a restart must be exact too."""
        if message.is_countable or message.restart is None:
            return message.is_countable
        gaps = [self.of["lost"][index] for index in self.covering("lost", message)]
        return any(
            gap.start < message.restart + error_s < gap.end < gap.start + _DELAY_S
            for gap in gaps
            for error_s in self.clock_errors
        )

    def times_of(self, sent: Event, before: LakeRow | None) -> list[float]:
        """Return the times by which the lake may know a message, given its topic's previous row."""
        times = [sent["wall_ns"] / 1e9 + error_s for error_s in self.clock_errors]
        # The bridge has received it no sooner than its predecessor, which may have been delayed.
        if before and any(0 < before.stamp_ns / 1e9 - each < _DELAY_S for each in times):
            times.append(before.stamp_ns / 1e9)
        if removed := self.site.removed.get(sent["id"]):
            # If the site's clock is wrong, the Kafka timestamp may be the brokers' time instead.
            times += [removed["timestamp_ms"] / 1e3 + error_s for error_s in self.clock_errors]
        return times

    def covering(self, state: str, message: _Missing) -> list[int]:
        """Return the indexes in `of[state]` of the gaps that contain a message."""
        topic = f"{self.site.prefix}/{message.sent['topic']}"
        return [
            index
            for index, gap in enumerate(self.of[state])
            if any(gap.start - CLOCK_S <= each <= gap.end + CLOCK_S for each in message.times)
            and gap.names(topic)
        ]

    def lies_in(self, gap: ReportedGap, intervals: list[tuple[float, float]]) -> bool:
        """Return whether one of these intervals, in the times of events, contains a gap."""
        return any(
            self._is_within(gap.start, *each) and self._is_within(gap.end, *each)
            for each in intervals
        )

    def lies_in_downtime(self, gap: ReportedGap) -> bool:
        """Return whether no bridge can account for a gap's time. An open gap must begin last."""
        downtimes = _merged(_blind_times(self))
        if gap.end == math.inf:
            return self._is_within(gap.start, *downtimes[-1])
        return self.lies_in(gap, downtimes)

    def _is_within(self, seconds: float, start: float, end: float) -> bool:
        at = seconds - self.wall_offset
        return any(start <= at - error_s <= end for error_s in self.clock_errors)

    def new_matching(self) -> BinMatching:
        """Return a matching with a bin for each `lost` gap."""
        return BinMatching([gap.size or 0 for gap in self.of["lost"]])

    def show_time(self, seconds: float) -> str:
        """Describe a time relative to the site's first message."""
        since = seconds - self._origin
        error_s = min(sorted(self.clock_errors, key=abs), key=lambda each: abs(since - each))
        return f"{since - error_s:.2f} s" + (f" (clock {error_s:+d} s)" if error_s else "")

    def show_gap(self, gap: ReportedGap) -> str:
        """Describe a gap."""
        size = "" if gap.size is None else f"{gap.size} "
        interval = f"from {self.show_time(gap.start)} to {self.show_time(gap.end)}"
        return f"{size}{gap.state} of {gap.topic} {interval} ({gap.reason or 'no reason'})"

    def show_messages(self, messages: Iterable[_Missing]) -> list[str]:
        """Describe each run of consecutive messages."""

        def run_of(item: tuple[int, Event]) -> tuple[str, int]:
            index, sent = item
            return sent["topic"], int(sent["id"].split()[-1]) - index

        lines = []
        for _, items in groupby(enumerate(each.sent for each in messages), run_of):
            run = [sent for _, sent in items]
            start, end = (self.show_time(each["wall_ns"] / 1e9) for each in (run[0], run[-1]))
            lines.append(f"{len(run)} beginning with {run[0]['id']}, from {start} to {end}")
        return lines


def _some(lines: list[str]) -> str:
    rest = len(lines) - _SHOWN_MAX
    return "; ".join(lines[:_SHOWN_MAX]) + (f"; and {rest} more" if rest > 0 else "")


def missed_gap(case: GapComparison) -> Iterator[str]:
    """A `lost` gap counts each missing message. `unknown` may cover one that is not countable."""
    matching = case.new_matching()
    outside = []
    uncounted = []
    for message in case.missing:
        is_unknown = bool(case.covering("unknown", message) or case.covering("stopped", message))
        if is_unknown and not case.must_count(message):
            continue
        choices = case.covering("lost", message)
        if not (choices or is_unknown):
            outside.append(message)
        elif not matching.add(choices):
            uncounted.append(message)
    if outside:
        yield f"missing, but in no gap: {_some(case.show_messages(outside))}"
    if uncounted:
        yield f"missing, but not counted as lost: {_some(case.show_messages(uncounted))}"


def unreported_duplicate(case: GapComparison) -> Iterator[str]:
    """A message with several rows lies in a gap, and a `duplicate` gap has such messages."""
    site = case.site
    outside = []
    found = set()
    states = ("unknown", "duplicate") if site.is_dds else ("duplicate",)
    for key, rows in site.copies.items():
        if len(rows) > 1:
            times = [row.stamp_ns / 1e9 for row in rows]
            message = _Missing(site.published[key], times, is_countable=False, restart=None)
            found.update(case.covering("duplicate", message))
            if not any(case.covering(state, message) for state in states):
                outside.append(message)
    if outside:
        yield f"repeated, but in no gap: {_some(case.show_messages(outside))}"
    unproven = [gap for at, gap in enumerate(case.of["duplicate"]) if at not in found]
    if false := [gap for gap in unproven if not _is_undecidable(case, gap)]:
        yield f"nothing is repeated in {_some([case.show_gap(gap) for gap in false])}"


def _is_undecidable(case: GapComparison, gap: ReportedGap) -> bool:
    """Return whether a gap has an MQTT bridge's first messages after it has lost track of them."""
    site = case.site
    faults = site.of["killed"] + site.of["damage"] + site.of["spool-deleted"]
    faults += site.of["exited"] if "change-patterns" in site.faults else []
    returns = _merged((each["at"], site.reconnection(each["at"])) for each in faults)
    return not site.is_dds and gap.reason == _MAYBE_REPEATED and case.lies_in(gap, returns)


def unreported_delay(case: GapComparison) -> Iterator[str]:
    """A row that has the time of its late arrival lies in a gap. A DDS row has its own time."""
    site = case.site
    outside = []
    for key, rows in () if site.is_dds or len(case.clock_errors) > 1 else site.copies.items():
        sent = site.published[key]
        if rows[0].stamp_ns - sent["wall_ns"] > (_QUEUED_S + MARGIN_S) * 1e9:
            message = _Missing(sent, [sent["wall_ns"] / 1e9], is_countable=False, restart=None)
            if not any(case.covering(state, message) for state in ("late", "unknown")):
                outside.append(message)
    if outside:
        yield f"late, but in no gap: {_some(case.show_messages(outside))}"


def false_stop(case: GapComparison) -> Iterator[str]:
    """Only a boot excuses the time between two runs of a bridge."""
    boots = [each["at"] + case.wall_offset for each in case.site.of["boot"]]
    for gap in case.of["stopped"]:
        times = [at + error_s for at in boots for error_s in case.clock_errors]
        if not any(gap.start - CLOCK_S <= at <= gap.end + CLOCK_S for at in times):
            yield f"the host was running during {case.show_gap(gap)}"


def misplaced_trust(case: GapComparison) -> Iterator[str]:
    """Only the operator's trust excuses an MQTT stop, and then the report shows that."""
    is_trusted = "mqtt-trusted" in case.site.faults
    if case.of[TRUSTED] and not is_trusted:
        yield f"the server is not trusted, but the report has {case.show_gap(case.of[TRUSTED][0])}"
    expected = [TRUSTED if is_trusted else "unknown"]
    for stop in case.site.of["mqtt-stop"]:
        during = [e for e in case.site.published.values() if stop["began"] < e["at"] < stop["at"]]
        sent = during[len(during) // 2]
        message = _Missing(sent, case.times_of(sent, None), is_countable=False, restart=None)
        # The open gap after the round contains every time of a clock that was far ahead.
        found = [
            state
            for state in ("unknown", TRUSTED)
            if any(case.of[state][index].end < math.inf for index in case.covering(state, message))
        ]
        if found != expected:
            yield f"the stop around {sent['id']} is reported as {found} instead of {expected}"


def false_loss(case: GapComparison) -> Iterator[str]:
    """Each `lost` gap contains as many missing messages as it counts, which no other one counts."""
    matching = case.new_matching()
    for message in case.missing:
        choices = case.covering("lost", message)
        for _ in range(_deliveries(case.site, message.sent)):
            matching.add(choices)
    wrong = [
        f"{case.show_gap(gap)} has {matching.filled(index)} missing messages of its own"
        for index, gap in enumerate(case.of["lost"])
        if not gap.size or matching.filled(index) != gap.size
    ]
    if wrong:
        yield _some(wrong)


def _deliveries(site: Site, sent: Event) -> int:
    """Return how often a bridge can have lost a message: MQTT repeats some after a kill.

    It also repeats one at a change of the patterns, which counts only if the proxy saw it twice.
    """
    if site.is_dds or (sent["fate"] == "row" and sent["id"] not in site.removed):
        return 1
    repeats = sum(1 for kill in site.of["killed"] if 0 < kill["at"] - sent["at"] < MOSQUITTO_SAVE_S)
    if sent["fate"] == "row":
        repeats += "change-patterns" in site.faults
        return min(1 + repeats, sum(1 for each in site.of["removed"] if each["id"] == sent["id"]))
    return 1 + repeats


def needless_unknown(case: GapComparison) -> Iterator[str]:
    """An `unknown` gap lies within a time for which no bridge can account."""
    overflows = {
        case.of["unknown"][index]
        for message in (case.missing if case.site.has_short_queue else ())
        for index in case.covering("unknown", message)
    }

    stops_with_loss = _merged(
        (start, end)
        for start, end in case.site.lossy_downtimes
        if any(start < sent["at"] < end for sent in case.site.missing)
    )

    def is_needed(gap: ReportedGap) -> bool:
        if gap.reason == "server_queue":  # nothing shows the bridge when the queue became full
            return gap in overflows or case.lies_in(gap, stops_with_loss)
        return _is_of_lost_frames(case, gap) or case.lies_in_downtime(gap)

    if needless := [case.show_gap(gap) for gap in case.of["unknown"] if not is_needed(gap)]:
        yield f"the bridge was recording during {_some(needless)}"


def _is_of_lost_frames(case: GapComparison, gap: ReportedGap) -> bool:
    """Return whether a gap concerns only a topic whose large frames have not all arrived."""
    lost = (each["topic"] for each in case.site.missing if each["fate"] == "frame")
    return any(gap.topic == f"{case.site.prefix}/{topic}" for topic in lost)


def left_open(case: GapComparison) -> Iterator[str]:
    """A gap ends when recording resumes, however soon the bridge stops after that."""
    blind = list(_blind_times(case))
    gaps = [gap for gap in case.of["unknown"] if gap.reason not in _NO_INTERRUPTIONS]
    for stop in (each["began"] for each in case.site.of["exited"]):
        resumed = max((end for start, end in blind if start < stop), default=math.inf)
        for gap in gaps if resumed + MARGIN_S < stop else ():
            start, end = gap.start - case.wall_offset, gap.end - case.wall_offset
            spans = any(start - it < resumed and stop <= end - it for it in case.clock_errors)
            is_on_one_clock = end - start < _DELAY_S  # `gap-unknown` bounds the others
            if spans and is_on_one_clock and not _is_of_lost_frames(case, gap):
                since = case.show_time(resumed + case.wall_offset)
                yield f"recording resumed at {since}, but there is {case.show_gap(gap)}"


def _blind_times(case: GapComparison) -> Iterator[tuple[float, float]]:
    """Yield when a bridge was down, stalled, disconnected or unsure, or its spool was hit."""
    site = case.site
    for each in site.of["exited"]:
        yield each["began"], site.reconnection(each["at"])
    for each in site.of["killed"]:
        yield each["at"] - STATUS_S, _recovery(site, each["at"])
    for each in site.of["spool-deleted"] + site.of["damage"]:
        yield each["began"] - STATUS_S, _recovery(site, each["at"])
    for each in site.of["suspended"] + site.of["sessions-lost"] + site.of["filmed"]:
        yield each["began"], each["at"]
    for each in site.of["vanished"]:
        yield each["at"], each["until"]
    for each in site.of["status"]:
        if "are not acknowledged" in each.get("text", ""):
            yield each["began"] - _STALL_S, each["at"]
        elif "is full" in each.get("text", "") and not site.is_dds:  # a stall can end between polls
            yield each["began"], each["at"]


def _recovery(site: Site, fault_at: float) -> float:
    """Return when the next bridge, which lacks an exact position, knows that it misses nothing.

    A jump in a DDS writer's numbers does not show when the missed samples were published. The
    writer may have matched the bridge at any time before its first received sample.
    """
    connected_at = site.reconnection(fault_at)
    if not site.is_dds:
        return connected_at
    bridge = site.bridge_at(connected_at)
    first_samples = [
        at
        for (index, topic), at in site.first_received.items()
        if index == bridge and at <= connected_at + _START_S
        if any(sent["topic"] == topic and sent["at"] < at for sent in site.published.values())
    ]
    return max([connected_at, *first_samples])


def _merged(intervals: Iterable[tuple[float, float]]) -> list[tuple[float, float]]:
    """Widen intervals by the margin, and join those that overlap."""
    merged: list[tuple[float, float]] = []
    for start, end in sorted(intervals):
        if merged and start - MARGIN_S <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], end + MARGIN_S)
        else:
            merged.append((start - MARGIN_S, end + MARGIN_S))
    return merged


def still_pending(case: GapComparison) -> Iterator[str]:
    """Nothing is `pending` once the spools are empty and the log is ingested."""
    if case.of["pending"]:
        yield _some([case.show_gap(gap) for gap in case.of["pending"]])


def dead_letters(case: GapComparison) -> Iterator[str]:
    """The `dead_letter` gaps count the dead letters, under their topic."""
    site = case.site
    gaps = case.of["dead_letter"]
    stored = sum(site.dead[each["crc"]] for each in site.of["undecodable"])
    topics = [f"{site.prefix}/{each['topic']}" for each in site.of["undecodable"]]
    are_named = all(any(map(gap.names, topics)) for gap in gaps)
    if sum(gap.size or 0 for gap in gaps) != stored or not are_named:
        shown = _some([case.show_gap(gap) for gap in gaps]) or "none"
        yield f"the lake has {stored} dead letters, but reports {shown}"


def malformed(case: GapComparison) -> Iterator[str]:
    """A gap has a known state, times in order, and a count unless it is an interval."""
    for gap in case.gaps:
        in_ring = ("kept", "overwritten") if case.site.has_ring else ()
        is_marked = not case.site.is_dds and (gap.state == "late" or gap.reason == _MAYBE_REPEATED)
        is_interval = is_marked or gap.state in ("unknown", "stopped", *in_ring)
        has_right_count = (gap.size is None) == is_interval
        if gap.state not in STATES or gap.start > gap.end or not has_right_count:
            yield case.show_gap(gap)


def vague_loss(case: GapComparison) -> Iterator[str]:
    """A `lost` gap begins and ends near a missing message, so other times count as complete."""
    site = case.site
    times = [each for message in case.missing for each in message.times]
    # The rows next to a loss are its natural bounds, however long the topic was silent.
    for message in case.missing:
        name, _, number = message.sent["id"].rpartition(" ")
        for neighbour in int(number) - 1, int(number) + 1:
            times += [row.stamp_ns / 1e9 for row in site.copies.get(f"{name} {neighbour}", ())]
    # So are the start and the end of a bridge, for a topic's first and last messages.
    first_at = min(each["at"] for each in site.published.values())
    blind = _merged([(site.of["started"][0]["at"], first_at), *_blind_times(case)])

    def is_near(seconds: float) -> bool:
        if seconds == -math.inf:  # the start of a hole across a step of the clock is not known
            return len(case.clock_errors) > 1
        at = seconds - case.wall_offset
        return any(abs(seconds - each) <= STATUS_S + MARGIN_S for each in times) or any(
            start <= at - error_s <= end for start, end in blind for error_s in case.clock_errors
        )

    vague = [gap for gap in case.of["lost"] if not (is_near(gap.start) and is_near(gap.end))]
    if times and vague:
        yield f"far wider than the loss: {_some([case.show_gap(gap) for gap in vague])}"


RULES: dict[str, Callable[[GapComparison], Iterator[str]]] = {
    "gap-missed": missed_gap,
    "gap-false": false_loss,
    "gap-duplicate": unreported_duplicate,
    "gap-late": unreported_delay,
    "gap-stopped": false_stop,
    "gap-vague": vague_loss,
    "gap-unknown": needless_unknown,
    "gap-open": left_open,
    "gap-trust": misplaced_trust,
    "gap-pending": still_pending,
    "gap-dead-letters": dead_letters,
    "gap-format": malformed,
}


def check(sites: Iterable[Site], gaps: list[ReportedGap]) -> list[tuple[str, str]]:
    """Return each rule that a final report breaks, with its description."""
    return [each for site in sites for each in broken_rules(RULES, site, GapComparison(site, gaps))]


def check_interim(site: Site, gaps: list[ReportedGap]) -> list[tuple[str, str]]:
    """Check a report from before the end, which may lack losses but must not invent any."""
    texts = false_loss(GapComparison(site, gaps))
    return [("gap-false", f"{site.name}, in an interim report: {text}") for text in texts]


def check_lake(
    gaps: list[ReportedGap], sources: set[str], status: int | None
) -> list[tuple[str, str]]:
    """Check the gaps that belong to no site, and the command's exit status if it has one."""
    found = []
    if foreign := [str(gap) for gap in gaps if gap.source not in sources]:
        found.append(("gap-false", f"gaps of no site: {_some(foreign)}"))
    expected = int(any(gap.state in FAILURES for gap in gaps))
    if status not in (None, expected):
        found.append(("gap-format", f"`lake gaps` exited with {status} instead of {expected}"))
    return found


def explain(site: Site, gaps: list[ReportedGap]) -> list[str]:
    """Describe a site's faults, missing messages and gaps on one time scale."""
    case = GapComparison(site, gaps)
    kinds: tuple[str, ...]
    kinds = "fault", "killed", "exited", "clock", "correction", "damage", "spool-deleted"
    kinds += "sessions-lost", "address", "filmed", "vanished", "incident"
    details = "kind", "fault", "what", "error_s", "when", "how", "file"
    lines = []
    for event in sorted((e for kind in kinds for e in site.of[kind]), key=lambda e: e["at"]):
        text = " ".join(str(event[name]) for name in details if name in event)
        lines.append(f"at {case.show_time(event['at'] + case.wall_offset)}: {text}")
    for number, end in enumerate(site.ends, 1):
        errors = re.findall(r" ERROR (.*)", end["log"])
        lines += [f"error of bridge {number}: {text}" for text in errors[:_SHOWN_MAX]]
    lines += [f"missing: {each}" for each in case.show_messages(case.missing)]
    lines += [f"reported: {case.show_gap(gap)}" for gap in case.gaps]
    return [f"{site.prefix} {line}" for line in lines]
