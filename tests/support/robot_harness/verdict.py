"""Applies every rule to the folder of a day. Each rule returns its faults."""

from collections import Counter

from robot_harness import checker, health, receipts, windows
from robot_harness.evidence import read_day

BUFFER_WARNING = "receive buffer"


class Verdict:
    def __init__(self, spark, folder):
        self.folder = folder
        self.day = read_day(folder)
        self.journal = folder / "journal"
        self.lake = (folder / "lake").resolve()
        self.comparison = checker.compare(spark, self.journal, self.lake, self.day.filming)

    def rows(self):
        faults = self.comparison.faults()
        others = checker.other_tables(self.journal, self.lake) - {"alarm_dead_letters"}
        return faults | ({"other tables": others} if others else {})

    def subscriber(self):
        unrecorded = checker.unrecorded(receipts.received(self.journal), self.lake)
        return dict(unrecorded - self.comparison.excused())

    def startups(self):
        missed = {t: n for t, n in self.comparison.startup.items() if t not in checker.EARLY}
        return checker.unlisted_startups(self.comparison, self.day.account) | missed

    def listed_losses(self):
        return health.unlisted_losses(self.day, self.comparison)

    def gaps(self):
        of_windows = [gap for each in self.day.windows for gap in each.summary["gaps"]]
        return health.unexcused_gaps(self.day, self.day.account["gaps"] + of_windows)

    def readiness(self):
        wrong = health.untruthful_probes(self.day)
        return dict(Counter((each.status, each.text) for each in wrong))

    def buffer_warning(self):
        return [] if BUFFER_WARNING in self.day.bridge_logs[0] else ["the first boot has none"]

    def triggers(self):
        failures = Counter(each["topic"] for each in checker.failures(self.journal))
        fired = self.day.triggers
        return {} if fired == failures.total() else {"fired": fired, "failures": dict(failures)}

    def saved_windows(self):
        return self._by_window(lambda w: windows.differences(w, *windows.evidence(self.folder, w)))

    def readers(self):
        return self._by_window(lambda w: windows.misread(self.folder, w))

    def processes(self):
        """A bridge exits with status 1 if it has lost messages, which only the first one may."""
        statuses = self.day.bridge_statuses
        is_right = statuses == [int(bool(self.comparison.overrun)), 0]
        return self.day.failed_processes + ([] if is_right else [f"the bridges: {statuses}"])

    def _by_window(self, rule):
        return {each.name: faults for each in self.day.windows if (faults := rule(each))}


RULES = {
    Verdict.rows: "every message is one row with the published values, or has a named excuse",
    Verdict.subscriber: "so is every message that the subscriber got",
    Verdict.startups: "the lake counts what starting nodes published too early",
    Verdict.listed_losses: "the lake lists the other messages without a row",
    Verdict.gaps: "every gap is closed, and lies within the disruption that explains it",
    Verdict.readiness: "/readyz fails during an outage, and only then",
    Verdict.buffer_warning: "the bridge warns of default socket buffers",
    Verdict.triggers: "each failure fires once",
    Verdict.saved_windows: "a saved window has what a subscriber that joins at its start gets",
    Verdict.readers: "rosbags and mcap-ros2-support read equal values from it",
    Verdict.processes: "all processes end cleanly",
}
