"""The status records of a robot that restarts daily, and is often switched off without warning."""

from msgspec.structs import replace

from orderwire.records.status.records import Drop, Page, RunHeartbeat, RunIdentity, StreamStatus

SECOND = 10**9
DAY = 86_400 * SECOND
EPOCH = 1_700_000_000 * SECOND
SAMPLES = 10
"""Per stream and run."""
_NEVER_OFFLINE_MS = 10**12


class Restarts:
    """Every third run is killed with a backlog, which the next uploads. Every fifth has drops."""

    def __init__(self, source, kafka_topic, *, robot=0, streams=2):
        self.source, self.kafka_topic = source, kafka_topic
        self.robot, self.stream_count = robot, streams

    def run_id(self, day):
        return (self.robot + 1 << 40) + (day << 8)

    def streams(self, day, last=SAMPLES, acknowledged=SAMPLES):
        began = EPOCH + day * DAY
        numbers = last, acknowledged, last, began, began + last * SECOND
        return tuple(
            StreamStatus(self.run_id(day) + n, f"{self.source}/s{n}", self.kafka_topic, *numbers)
            for n in range(1, self.stream_count + 1)
        )

    def records(self, day):
        """Return the records of one run, in the order in which it logs them."""
        run, began, is_killed = self.run_id(day), EPOCH + day * DAY, day % 3 == 0
        identity = RunIdentity("bridge", "ros2", (f"{self.source}/**",), self.kafka_topic, spool=1)
        streams = self.streams(day, acknowledged=SAMPLES - 4 if is_killed else SAMPLES)
        if day % 3 == 1:
            spooled = self.streams(day - 1, SAMPLES + 1, SAMPLES + 1)
            streams += tuple(replace(each, inherited=True) for each in spooled)
        drops = (Drop("", "queue", began, began + SECOND, 7),) if day % 5 == 0 else ()
        first = RunHeartbeat(run, 1, "running", began, began, 1)
        last = RunHeartbeat(
            run, 2, "running" if is_killed else "stopped", began, began + DAY // 2, 3
        )
        last = replace(last, written=SAMPLES * self.stream_count, interval_ms=_NEVER_OFFLINE_MS)
        return [Page(run, 1, 0, identity=identity), first, Page(run, 2, 1, streams, drops), last]

    def late_upload(self, day):
        """Return what a spool with a later status of this run sends, long after it."""
        identity, _, page, last = self.records(day)
        drop = Drop("", "spool_full", last.time_ns, last.time_ns + SECOND, 1_000)
        page = replace(page, serial=9, drops=(*page.drops, drop))
        last = replace(last, serial=9, state="killed", page_serials=18, time_ns=drop.end_ns)
        return [replace(identity, serial=9), page, last]

    def next_heartbeat(self, day):
        """Return what this run sends if it was only offline: the page that has changed."""
        *_, page, last = self.records(day)
        page = replace(page, serial=3, streams=self.streams(day, 50, 20))
        return [page, replace(last, serial=3, page_serials=4, time_ns=last.time_ns + DAY // 4)]
