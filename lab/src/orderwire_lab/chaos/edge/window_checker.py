"""The rules for a site with a ring. Like `gap_checker`, it shares no code with what it checks.

A window comes from a fetch, an incident, or an alarm that has a row. The ordinary rules apply to
the site too, except those that expect a row for every frame.

- `window-unrequested`: A kept frame has a row only within a window, and with the time of its
  publication plus at most 3 s.
- `window-hidden`: No `kept` or `overwritten` interval has a row, and no `kept` one reaches into a
  window.
- `window-lost`: Each `lost` or `unknown` gap has one of these reasons, within its bounds:
  `overwritten` lies in a fetch that came too late, a reason of corruption begins before the ring
  was corrupted, and a reason of a restart lies in a downtime of the bridge. DDS may lose frames
  in a downtime or outside all windows, where the camera floods it. A killed node's lease may be
  `unknown`, and overlapping leases may be one gap.

For the robot with a ring, `gap-missed` also accepts a `kept` or `overwritten` interval for a frame
outside all windows, and requires no exact counts. Its frames and alarms are exempt from
`silent-loss` and `needless-loss`, and keep their order only within a window.
"""

from collections.abc import Callable, Iterable, Iterator

from orderwire_lab.chaos.edge import gap_checker
from orderwire_lab.chaos.edge.gap_checker import MARGIN_S, GapComparison, ReportedGap
from orderwire_lab.chaos.edge.history import CLOCK_S, Site, broken_rules
from orderwire_lab.chaos.edge.plan import ALARM, CALIBRATION, CAMERA, WINDOW_S

_UNREQUESTED = "kept", "overwritten"
_CORRUPTION = "spool_corrupt", "ring_unreadable"
_RESTART = "killed", "stopped", "restart", "earlier", "offline", "after_account"
_DDS_LOSS = "lost", "overflow"
_ROUNDING_S = 0.01


def _alarms(site: Site) -> list[tuple[float, float | None]]:
    """Return when each was published, and the time of its row. It was received between these."""
    return [
        (sent["wall_ns"] / 1e9, site.copies[key][0].stamp_ns / 1e9 if key in site.copies else None)
        for key, sent in site.published.items()
        if sent["topic"] == ALARM
    ]


def _fetches(site: Site, *, is_late: bool) -> list[tuple[float, float]]:
    own = [each for each in site.of["fetch"] if each["is_late"] == is_late]
    return [(each["start_ns"] / 1e9, each["end_ns"] / 1e9) for each in own]


def _certain_windows(site: Site) -> list[tuple[float, float]]:
    triggered = [(row - WINDOW_S, sent + WINDOW_S) for sent, row in _alarms(site) if row]
    for each in site.of["incident"]:
        triggered.append(
            (each["end_ns"] / 1e9 + CLOCK_S - WINDOW_S, each["start_ns"] / 1e9 + WINDOW_S)
        )
    return triggered + _fetches(site, is_late=False) + _fetches(site, is_late=True)


def _leases(site: Site) -> list[tuple[float, float]]:
    """Return the leases of killed nodes with their margins. Those that overlap make one gap."""
    joined: list[tuple[float, float]] = []
    for each in site.of["vanished"]:
        is_within = joined and each["at"] <= joined[-1][1]
        joined.append((joined.pop()[0] if is_within else each["at"], each["until"]))
    return [(start - MARGIN_S, end + MARGIN_S) for start, end in joined]


def _frames(site: Site) -> dict[str, float]:
    """Return the time of each frame's row."""
    return {key: rows[0].stamp_ns / 1e9 for key, rows in site.copies.items() if CAMERA in key}


def unaccounted(case: GapComparison) -> Iterator[str]:
    """Each missing message lies in a gap. Only a frame outside all windows may be unrequested."""
    windows, outside = _certain_windows(case.site), []
    for message in case.missing:
        if any(case.covering(state, message) for state in ("lost", "unknown", "stopped")):
            continue
        sent = message.times[0]
        is_requested = any(start <= sent <= end - CLOCK_S for start, end in windows)
        # These intervals have the times of arrival, which `unrequested_upload` bounds for rows.
        is_listed = any(
            gap.start - MARGIN_S <= sent <= gap.end + _ROUNDING_S
            for state in _UNREQUESTED
            for gap in case.of[state]
            if gap.names(f"{case.site.prefix}/{message.sent['topic']}")
        )
        if message.sent["topic"] not in (CAMERA, CALIBRATION) or is_requested or not is_listed:
            outside.append(message)
    if outside:
        yield f"missing, but in no gap: {'; '.join(case.show_messages(outside))}"


def unrequested_upload(case: GapComparison) -> Iterator[str]:
    """Each frame in a table lies in a window, and has the time of its publication."""
    site = case.site
    possible = _certain_windows(site) + [
        (sent - WINDOW_S, (row or sent + MARGIN_S) + WINDOW_S) for sent, row in _alarms(site)
    ]
    possible += [
        (each["start_ns"] / 1e9 - WINDOW_S, each["end_ns"] / 1e9 + CLOCK_S + WINDOW_S)
        for each in site.of["incident"]
    ]
    for key, time in _frames(site).items():
        if not any(start - _ROUNDING_S <= time <= end + _ROUNDING_S for start, end in possible):
            yield f"{key} was uploaded without a request"
            return
        if not -_ROUNDING_S <= time - site.published[key]["wall_ns"] / 1e9 <= MARGIN_S:
            yield f"{key} has the time {case.show_time(time)}"
            return


def falsely_unrequested(case: GapComparison) -> Iterator[str]:
    """No `kept` or `overwritten` interval has a row, and no `kept` one reaches into a window."""
    rows = [(time, time) for time in _frames(case.site).values()]
    for state, others in (("kept", rows + _certain_windows(case.site)), ("overwritten", rows)):
        for gap in case.of[state]:
            if gap.names(f"{case.site.prefix}/{CAMERA}") and any(
                gap.start + _ROUNDING_S < end and start < gap.end - _ROUNDING_S
                for start, end in others
            ):
                yield f"a window overlaps {case.show_gap(gap)}"


def lost_in_ring(case: GapComparison) -> Iterator[str]:
    """Only a late fetch, corruption or a restart costs requested frames, and only in its time."""
    late = _fetches(case.site, is_late=True)
    windows = _certain_windows(case.site)
    leases = _leases(case.site)
    for gap in case.of["lost"] + case.of["unknown"]:
        if gap.reason == "overwritten":
            is_explained = any(
                start - CLOCK_S < gap.start and gap.end < end + CLOCK_S for start, end in late
            )
        elif gap.reason in _CORRUPTION:
            is_explained = any(
                gap.start < case.site.reconnection(each["at"]) + case.wall_offset + MARGIN_S
                for each in case.site.of["damage"]
            )
        elif gap.reason in _DDS_LOSS:
            is_requested = any(start < gap.end and gap.start < end for start, end in windows)
            is_explained = not is_requested or case.lies_in_downtime(gap)
        else:
            is_explained = gap.reason in _RESTART and case.lies_in_downtime(gap)
        if not (is_explained or (gap.state == "unknown" and case.lies_in(gap, leases))):
            yield case.show_gap(gap)


def needless_unknown(case: GapComparison) -> Iterator[str]:
    """The ordinary rule, for the gaps that `lost_in_ring` does not bound."""
    others = [gap for gap in case.gaps if gap.reason != "overwritten"]
    return gap_checker.needless_unknown(GapComparison(case.site, others))


RULES: dict[str, Callable[[GapComparison], Iterator[str]]] = gap_checker.RULES | {
    "gap-missed": unaccounted,
    "gap-unknown": needless_unknown,
    "window-unrequested": unrequested_upload,
    "window-hidden": falsely_unrequested,
    "window-lost": lost_in_ring,
}


def check(sites: Iterable[Site], gaps: list[ReportedGap]) -> list[tuple[str, str]]:
    """As `gap_checker.check`, for sites with and without a ring."""
    found = []
    for site in sites:
        if site.has_ring:
            found += broken_rules(RULES, site, GapComparison(site, gaps))
        else:
            found += gap_checker.check([site], gaps)
    return found
