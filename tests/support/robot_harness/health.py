"""Checks what the services said about the robot's day: its gaps, and the bridge's /readyz."""

from collections import Counter
from datetime import datetime

from robot_harness import layout
from robot_harness.checker import KEPT

SLACK_NS = 5 * 10**9
LEASE_NS = 20 * 10**9
"""Fast DDS's. The bridge learns of a killed process only after this time."""
REJOIN_NS = 10 * 10**9
"""If an address changes meanwhile, the bridge looks for that process this much longer."""
VANISHED = "vanished"
NOTICE_NS = 45 * 10**9
"""After this time without an address, /readyz must fail. The manual allows the log 30 s."""
RECOVERY_NS = 30 * 10**9
"""This long after a new address, /readyz must pass again."""


def _topic(gap):
    return gap["topic"].removeprefix(gap["source"])


def _time_ns(text):
    return round(datetime.fromisoformat(text).timestamp() * 10**9)


def _lies_in(gap, start_ns, end_ns):
    return (
        start_ns - SLACK_NS <= _time_ns(gap["start"]) <= _time_ns(gap["end"]) <= end_ns + SLACK_NS
    )


def _is_overrun(gap, day):
    """The camera's writers begin with the first boot, so its gaps may too."""
    return (
        gap["state"] in ("lost", "unknown")
        and _lies_in(gap, day.outages[0][0], day.reboot[0])
        and _time_ns(gap["start"]) <= day.filming[1]
        and _time_ns(gap["end"]) >= day.filming[0]
        and gap["reason"] != "stopped"
    )


def _searches(kills_ns):
    """Return the times in which the bridge may wait for a killed process. Overlaps are joined."""
    times = []
    for kill_ns in sorted(kills_ns):
        start_ns = times.pop()[0] if times and kill_ns <= times[-1][1] else kill_ns
        times.append((start_ns, kill_ns + LEASE_NS + REJOIN_NS))
    return times


def _is_excused(gap, day):
    if not (gap["start"] and gap["end"]):
        return False
    match gap["state"], gap["reason"]:
        case "startup", _:
            return True
        case "kept", _:
            return _topic(gap).startswith(KEPT)
        case "dead_letter", _:
            return _topic(gap) == layout.ALARM
        case "unknown", "stopped":
            return _lies_in(gap, *day.reboot)
        case "unknown", reason if reason == VANISHED:
            return any(_lies_in(gap, *each) for each in _searches(day.kills_ns))
    return _is_overrun(gap, day)


def unexcused_gaps(day, gaps):
    """Return the gaps that are open or that no disruption explains. Outages explain none."""
    return [gap for gap in gaps if not _is_excused(gap, day)]


def unlisted_losses(day, comparison):
    """Return the messages without a row that the account does not list, except start-ups."""
    gaps = [gap for gap in day.account["gaps"] if gap["start"] and gap["end"]]
    unlisted = Counter()
    for topic, count in comparison.overrun.items():
        found = [gap for gap in gaps if _topic(gap) in (topic, "/**") and _is_overrun(gap, day)]
        if all(gap["count"] is not None and not gap["is_lower_bound"] for gap in found):
            unlisted[topic] += count - sum(gap["count"] for gap in found)
    for topic, count in comparison.undefined.items():
        found = [gap for gap in gaps if (_topic(gap), gap["state"]) == (topic, "dead_letter")]
        unlisted[topic] += count - sum(gap["count"] for gap in found)
    for topic, count in comparison.kept.items():
        if not any((_topic(gap), gap["state"]) == (topic, "kept") for gap in gaps):
            unlisted[topic] += count
    return {topic: count for topic, count in unlisted.items() if count}


def untruthful_probes(day):
    """Return the responses of /readyz that hide an outage, or claim one that is over."""

    def allowed(time_ns):
        for start_ns, end_ns in day.outages:
            if start_ns + NOTICE_NS <= time_ns < end_ns - SLACK_NS:
                return (503,)
            if start_ns - SLACK_NS <= time_ns <= end_ns + RECOVERY_NS:
                return 200, 503
        return (200,)

    wrong = [each for each in day.probes if each.status not in allowed(each.time_ns)]
    return wrong + [day.offline_probe] * (day.offline_probe.status != 503)


def recoveries_s(day):
    """Return how long /readyz still failed after each new address of the drive."""
    failed_ns = [each.time_ns for each in day.probes if each.status != 200]
    starts_ns = [start_ns for start_ns, _ in day.outages[2:]] + [float("inf")]
    return [
        max((each - end_ns for each in failed_ns if end_ns < each < next_ns), default=0) / 1e9
        for (_, end_ns), next_ns in zip(day.outages[1:], starts_ns, strict=False)
    ]
