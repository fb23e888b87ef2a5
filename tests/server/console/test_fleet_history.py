"""The console holds few runs of a source, and shows what it would show with all of them."""

from lake_harness.restarts import Restarts

from orderwire.records.status.fold import StatusFold
from orderwire.records.status.records import encode_status
from orderwire.records.status.topics import status_topic
from orderwire.server.console.fleet.roster import SourceRoster
from orderwire.server.console.fleet.sources import RunTotals, SourceSummary

TOPIC = status_topic("fleet/r1")
ROBOT = Restarts("fleet/r1", "fleet")
NOW = 1_800_000_000_000


class Console:
    """Follows a list of records as it would follow a status topic."""

    def __init__(self):
        self.roster, self.log = SourceRoster(), []
        self.runs_max = self.records_read = 0

    def append(self, *days):
        self.log += [encode_status(record) for day in days for record in ROBOT.records(day)]

    def poll(self):
        fold = self.roster.fold
        position = fold.topics[TOPIC].position if TOPIC in fold.topics else 0
        for offset in range(position, len(self.log)):
            fold.add(TOPIC, offset, NOW + offset, self.log[offset])
            self.runs_max = max(self.runs_max, self.runs)
            self.records_read += 1
        self.roster.update([TOPIC] if position < len(self.log) else [])

    @property
    def runs(self):
        return len(self.roster.fold.topics[TOPIC].runs)

    def check(self, first_offset=0):
        whole = StatusFold()
        for offset in range(first_offset, len(self.log)):
            whole.add(TOPIC, offset, NOW + offset, self.log[offset])
        expected = SourceSummary(whole.sources()[0], RunTotals())
        assert self.roster.rows(NOW) == [expected.row(NOW)]
        assert self.roster.losses() == expected.losses


def test_past_runs_are_held_only_as_totals():
    console = Console()
    console.append(*range(300))
    for day in range(300, 330):
        console.poll()
        assert console.runs == 3
        console.append(day)
    console.poll()
    console.check()
    assert (console.runs_max <= 16, console.records_read) == (True, len(console.log))
    (row,) = console.roster.rows(NOW)
    assert (row["written"], row["lost"], row["unknown_gaps"]) == (6_600 + 220, 66 * 7, 329)


def test_a_past_run_that_reports_again_is_counted_once():
    console = Console()
    console.append(*range(40))
    for records in ROBOT.late_upload(15), ROBOT.next_heartbeat(30):
        console.poll()
        shown = console.roster.rows(NOW)
        console.log += map(encode_status, records)
        console.poll()
        assert console.roster.rows(NOW) == shown
        console.poll()
        console.check()
    restarted = Console()
    restarted.log = console.log
    restarted.poll()
    restarted.poll()
    restarted.check()
    assert max(console.runs, restarted.runs) <= 5


def test_retiring_a_source_also_hides_its_totals():
    console = Console()
    console.append(*range(20))
    console.poll()
    first_offset = len(console.log)
    console.roster.fold.retire({"fleet/r1": NOW + first_offset - 1})
    console.append(*range(20, 30))
    console.poll()
    console.poll()
    console.check(first_offset)
