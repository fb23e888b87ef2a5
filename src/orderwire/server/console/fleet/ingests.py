"""The state and lag of each ingest, from the offsets that it commits for monitoring.

An ingest commits its position to a consumer group, with a heartbeat as the commit's metadata. It
never resumes from that group. The console subtracts the position from the log's end, so it needs no
connection to the ingest, and the lag of a dead ingest keeps growing. The lag is unknown while the
end of one of its partitions cannot be read.
"""

import time
from collections.abc import Mapping
from typing import Any

from orderwire.kafka.clients.groups import GroupOffset
from orderwire.records.ingest_groups import (
    GROUP_PREFIX,
    HEARTBEAT_S,
    IngestHeartbeat,
    decode_heartbeat,
)
from orderwire.server.console.admin import AdminRequests, kafka_admin
from orderwire.server.console.log import Partition
from orderwire.server.console.polling import Row

DEAD_S = 4 * HEARTBEAT_S
STALLED_S = 60.0
"""Heartbeats continue while Java hangs. This long after a poll was due, an ingest is stalled."""


class Ingests:
    """Remembers when each heartbeat appeared, so that an ingest's clock matters only at first."""

    def __init__(self) -> None:
        self._seen: dict[str, tuple[IngestHeartbeat, float]] = {}
        """By group, with the monotonic time at which it was sent."""
        self._polled_at = 0.0
        """When the last poll began. A heartbeat that it did not find was sent after that."""

    def rows(self, requests: AdminRequests, metadata: Any) -> list[Row]:
        """Return the ingests, those with a problem first. Blocks."""
        began = time.monotonic()
        commits = requests.commits(requests.group_names(GROUP_PREFIX))
        runs = {group: run for group, own in commits.items() if (run := _latest_run(own))}
        self._seen = {
            group: (heartbeat, self._sent_at(group, heartbeat))
            for group, (heartbeat, _) in runs.items()
        }
        self._polled_at = began
        topics = {topic for _, offsets in runs.values() for topic, _ in offsets}
        topics &= metadata.topics.keys()
        (ends,) = requests.offsets(metadata, topics, kafka_admin.OffsetSpec.latest())
        rows = [self._row(group, offsets, ends) for group, (_, offsets) in runs.items()]
        return sorted(rows, key=lambda row: (not row["problem"], row["ingest"]))

    def _sent_at(self, group: str, heartbeat: IngestHeartbeat) -> float:
        by_its_clock = time.monotonic() - max(0, time.time() - heartbeat.time_ms / 1_000)
        if group not in self._seen:
            return by_its_clock
        previous, sent_at = self._seen[group]
        return sent_at if heartbeat == previous else max(by_its_clock, self._polled_at)

    def _row(
        self, group: str, offsets: Mapping[Partition, int], ends: Mapping[Partition, int]
    ) -> Row:
        heartbeat, sent_at = self._seen[group]
        age_s = time.monotonic() - sent_at
        state: str = heartbeat.state
        if state in ("running", "waiting") and age_s > DEAD_S:
            state = "dead"
        elif state == "running" and heartbeat.idle_ms > heartbeat.interval_ms + STALLED_S * 1_000:
            state = "stalled"
        lag = None
        if offsets.keys() <= ends.keys():
            lag = sum(max(0, ends[partition] - offset) for partition, offset in offsets.items())
        return {
            "ingest": group.removeprefix(GROUP_PREFIX),
            "group": group,
            "state": state,
            "problem": state not in ("running", "finished"),
            "topics": sorted({topic for topic, _ in offsets}),
            "lag": lag,
            "lag_s": heartbeat.behind_ms / 1_000 + age_s,
            "interval_s": heartbeat.interval_ms / 1_000,
            "report_age_s": age_s,
        }


def _latest_run(
    commits: Mapping[Partition, GroupOffset],
) -> tuple[IngestHeartbeat, dict[Partition, int]] | None:
    """Return the last heartbeat and its run's offsets. Earlier runs may have had other topics."""
    heartbeats = {
        partition: heartbeat
        for partition, commit in commits.items()
        if (heartbeat := decode_heartbeat(commit.metadata)) is not None
    }
    if not heartbeats:
        return None
    latest = max(heartbeats.values(), key=lambda each: (each.started_ms, each.number))
    own = [where for where, each in heartbeats.items() if each.started_ms == latest.started_ms]
    return latest, {partition: commits[partition].offset for partition in own}
