"""`python -m year_harness WORK_EVERY STOP_EVERY` runs the year in the working directory.

On a working day, a robot starts, records and shuts down; a reader continues from its position; an
ingest runs; and the console's view of the fleet is updated. Besides the days around the events, the
first argument gives the interval between working days, and the second that between nightly stops.
"""

import json
import logging
import random
import sys
import time
from pathlib import Path

from lake_harness.inline_spark import inline_spark
from polling import DEADLINE_S

from orderwire import Credentials, Fifo, Persistent, Position, Topic, sync
from orderwire.pipeline import Lake, Recovery, TopicSource, find_gaps, ingest_table
from orderwire.records.status.topics import status_topic
from orderwire.server.console.fleet.roster import SourceRoster
from orderwire.spool.status import reporter
from year_harness.clock import DAY_S, Clock
from year_harness.server import Server, orderwire, until

ROBOT, KAFKA_TOPIC = "fleet/r1", "orderwire_source.fleet.r1"
TOPIC = Topic(f"{ROBOT}/**", order=Fifo(), durability=Persistent(kafka_topic=KAFKA_TOPIC))
STATUS_TOPIC = status_topic(ROBOT)
SAMPLES, SAMPLE_BYTES = 10, 8_000
"""Per working day."""
KEPT_DAYS = 38
"""A segment is rolled after 7 days, and deleted 7 days later. The shutdown does not count."""
RUN_BYTES, FILES_MAX = 600, 30
"""What compaction leaves of a run's status; the files of a Kafka topic or of the spool."""
SHUTDOWN_DAY, CERTIFICATE_DAYS, BACKUP_DAY = 100, 200, 290


class Year:
    def __init__(self, work_every, stop_every):
        self.work_every, self.stop_every = work_every, stop_every
        self.day, self.clock = 0, Clock()
        self.began_ns = time.time_ns()
        self.server, self.roster = Server(self.clock), SourceRoster()
        self.runs = 0
        self.written_on = []
        """By sample number, its day."""
        self.rolled_back = range(0)
        """The samples that were logged between the backup and its restore."""
        self.restore_days = None
        """The day of the backup, and that of the first run after its restore."""
        self.read = []
        self.warnings = []

    def run(self):
        orderwire("certs", "keys", "r1", f"--days={CERTIFICATE_DAYS}", f"--publish={ROBOT}/**")
        self.server.start()
        self.login = self.server.enrol(ROBOT)
        self.live_until(SHUTDOWN_DAY)
        self.shut_down_for_three_weeks()
        self.live_until(CERTIFICATE_DAYS - 32)
        self.let_the_certificate_expire()
        self.live_until(BACKUP_DAY)
        self.restore_an_old_backup()
        self.live_until(365)
        self.work()

    # -- events -----------------------------------------------------------------------------

    def shut_down_for_three_weeks(self):
        """The last day's samples are still unread, and the robot records twice meanwhile."""
        self.record()
        self.server.stop()
        for _ in range(2):
            self.pass_days(7)
            self.record()
        self.pass_days(7)
        self.server.start()
        self.pass_days(2)
        self.work()

    def let_the_certificate_expire(self):
        assert not self.fleet_row()["certificate_due"]
        self.pass_days(3)
        assert self.fleet_row()["certificate_due"]
        self.pass_days(CERTIFICATE_DAYS + 2 - self.day)
        assert self.fleet_row()["certificate_left_s"] < 0
        self.warnings.clear()
        with self.robot() as robot:
            self.write(robot)
            until(lambda: any("r1.pem expired" in each for each in self.warnings))
            orderwire("certs", "keys", "--renew")
            robot.flush(DEADLINE_S)
        self.work()
        assert not self.fleet_row()["certificate_due"]

    def restore_an_old_backup(self):
        """The reader is off from before the backup, which is restored after its retention time."""
        self.record()
        self.ingest()
        self.server.stop()
        self.server.back_up()
        first = len(self.written_on)
        self.server.start()
        for _ in range(2):
            self.pass_days(5)
            self.record()
            self.ingest()
        self.server.stop()
        self.rolled_back = range(first, len(self.written_on))
        self.record()
        self.server.restore()
        self.pass_days(1)
        self.server.start()
        self.roster = SourceRoster()  # `up` restarts the console
        self.pass_days(2)
        self.restore_days = BACKUP_DAY, self.day
        self.record()
        self.ingest(accept_changed_topic=True)
        self.work()

    # -- days -------------------------------------------------------------------------------

    def live_until(self, day):
        while self.day < day:
            if self.day % self.work_every == 0:
                self.work()
                self.check_growth()
            is_stopped = self.day % self.stop_every == self.stop_every - 1
            if is_stopped:
                self.server.stop()
            self.pass_days(1)
            if is_stopped:
                self.server.start()

    def pass_days(self, count):
        for _ in range(count):
            self.server.end_day()
            self.clock.next_day()
            self.day += 1

    def work(self):
        print(f"day {self.day}", file=sys.stderr)
        self.record()
        self.catch_up()
        self.ingest()
        row = self.fleet_row()
        assert len(self.logged()) <= row["written"] <= len(self.written_on), row
        assert not row["lost"], row

    # -- programs ---------------------------------------------------------------------------

    def robot(self):
        self.runs += 1
        credentials = Credentials.load(cert="keys/r1.pem", key="keys/r1.key", ca="keys/ca.pem")
        access = {"address": self.server.address, "broker_config": self.login}
        return sync.Participant(f"{ROBOT}@r1", spool="spool", credentials=credentials, **access)

    def write(self, robot):
        writer = robot.writer(TOPIC)
        for _ in range(SAMPLES):
            number = len(self.written_on)
            noise = random.Random(number).randbytes(SAMPLE_BYTES // 2).hex()
            data = json.dumps({"number": number, "noise": noise}).encode()
            writer.write(data, key=f"{ROBOT}/heat")
            self.written_on.append(self.day)
        robot.flush_spool(DEADLINE_S)

    def record(self):
        with self.robot() as robot:
            self.write(robot)
            if self.server.is_up:
                robot.flush(DEADLINE_S)
                # Closing does not wait long for the status, which would stay in the spool.
                until(self.has_reported)

    def has_reported(self):
        row = self.fleet_row()
        return row and row["written"] >= len(self.logged())

    def logged(self):
        return [each for each in range(len(self.written_on)) if each not in self.rolled_back]

    def catch_up(self):
        access = {"brokers": self.server.address, "broker_config": self.server.admin}
        with sync.Participant("billing", **access) as billing:
            reader = billing.reader(TOPIC, start=Position("billing"))
            for expected in self.logged()[len(self.read) :]:
                self.read.append(json.loads(reader.take(DEADLINE_S).data)["number"])
                assert self.read[-1] == expected, f"read sample {self.read[-1]}, not {expected}"
            reader.commit()

    def ingest(self, **recovery):
        source = TopicSource(bootstrap=self.server.address, client=self.server.admin)
        options = {"topics": ["fleet/**"], "table": "readings", "recovery": Recovery(**recovery)}
        ingest_table(inline_spark(), source, Lake("lake"), **options)

    def fleet_row(self):
        follower = self.server.follower(self.roster.fold)
        self.roster.update(follower.read(DEADLINE_S), follower.unreadable)
        rows = self.roster.rows(time.time_ns() // 10**6)
        return next((row for row in rows if row["source"] == ROBOT), None)

    # -- checks -----------------------------------------------------------------------------

    def check_growth(self):
        """Retention and compaction run in the background, so the files may take a moment."""
        recent = sum(day >= self.day - KEPT_DAYS for day in self.written_on)

        def is_bounded():
            samples, status = self.server.sizes(KAFKA_TOPIC), self.server.sizes(STATUS_TOPIC)
            return (
                sum(samples) <= 1.1 * SAMPLE_BYTES * recent
                and sum(status) <= 50_000 + RUN_BYTES * self.runs
                and max(len(samples), len(status)) <= FILES_MAX
                and sum(self.server.sizes()) - sum(samples) - sum(status) <= 1_000_000
            )

        until(is_bounded)
        assert len(list(Path("spool").rglob("*"))) <= FILES_MAX
        assert len(self.roster.fold.topics[STATUS_TOPIC].runs) <= 3

    def day_of(self, time_ns):
        return None if time_ns is None else (time_ns - self.began_ns) // (DAY_S * 10**9)

    def result(self):
        report = find_gaps(lake := Lake("lake"))
        return {
            "days": self.day,
            "written": len(self.written_on),
            "read": self.read,
            "rolled_back": list(self.rolled_back),
            "rows": sorted(lake.read_arrow("readings")["number"].to_pylist()),
            "accounted_rows": sum(each.rows for each in report.coverage),
            "gaps": [
                (gap.state, gap.reason, self.day_of(gap.start_ns), self.day_of(gap.end_ns))
                for gap in report.gaps
            ],
            "restore_days": self.restore_days,
            "warnings": report.warnings,
        }


class Warnings(logging.Handler):
    def __init__(self, messages):
        super().__init__(logging.WARNING)
        self.messages = messages

    def emit(self, record):
        self.messages.append(record.getMessage())


def main():
    reporter.INTERVAL_S /= 5  # each run waits for its next heartbeat
    year = Year(*map(int, sys.argv[1:]))
    logging.basicConfig(handlers=[logging.StreamHandler(), Warnings(year.warnings)])
    try:
        year.run()
    finally:
        year.server.stop()
    Path("result.json").write_text(json.dumps(year.result()))


if __name__ == "__main__":
    main()
