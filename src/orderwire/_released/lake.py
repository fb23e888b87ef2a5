"""Released functions that inspect or repair a lake's tables."""

import re
from collections.abc import Mapping
from typing import Any

from orderwire.pipeline.ingestion.typed.dead_letters import (
    files_by_topic,
    publish,
    reconcile_topics,
    resume,
)
from orderwire.pipeline.ingestion.writer import TopicWriter
from orderwire.pipeline.journal.log import IngestLog, Tally
from orderwire.pipeline.journal.rows import tally_topics
from orderwire.pipeline.journal.state import Position, named, replaced_logs
from orderwire.pipeline.log.offsets import Watermarks
from orderwire.pipeline.log.topic_probe import TopicProbe
from orderwire.pipeline.maintenance import compaction, jobs
from orderwire.pipeline.maintenance.map_evolution import outdated_files
from orderwire.pipeline.storage.delta_log import COMMIT_KEY
from orderwire.pipeline.storage.lake import Lake

CREATE_SECONDS = 60.0
_KEEPS_ROWS = re.compile(
    "CREATE TABLE|OPTIMIZE|VACUUM.*|(ADD|CHANGE) .*|DROP CONSTRAINT|.* TBLPROPERTIES"
    "|UPDATE .* METADATA"
)


def changed_partitions(
    topic: str,
    probe: TopicProbe,
    positions: Mapping[int, Position],
    bounds: Mapping[int, Watermarks],
) -> dict[int, str]:
    """Describe the partitions whose records before the position are not those that were read."""
    changed = replaced_logs(probe.last_records, named({topic: positions}), named({topic: bounds}))
    return {where.partition: why for where, why in changed.items()}


def tally_files(
    topic: str, files: Mapping[str, Mapping[str, Any]], before: Mapping[int, Tally]
) -> dict[int, Tally]:
    """Add the topic's rows in these files to `before`."""
    return tally_topics(files, {topic: before})[topic]


def removal(commit: Mapping[str, Any]) -> str | None:
    """Guess from a `commitInfo` alone whether another program removed rows; return its operation.

    Released in 0.2.0. `Lake.removals` reads the commit's actions instead, and is exact.
    """
    operation: str = commit.get("operation", "UNKNOWN")
    appends = commit.get("operationParameters", {}).get("mode") == "Append"
    keeps_rows = COMMIT_KEY in commit or appends or _KEEPS_ROWS.fullmatch(operation)
    return None if keeps_rows else operation


def files_of(log: IngestLog) -> list[str]:
    """Return the files that hold dead letters of the topic."""
    return files_by_topic(log.lake, log.table, [log.topic]).get(log.topic, [])


def reconcile(writer: TopicWriter, *, accept_deleted_rows: bool = False) -> int:
    """Match the table to the state from which a writer continues; return the rows added."""
    journal = writer.planner.journal
    states = writer.planner.states
    added = resume(journal, accept_deleted_rows=accept_deleted_rows)
    added += reconcile_topics(journal, states, accept_deleted_rows=accept_deleted_rows)
    return added + publish(writer.log, writer.state)


def rewrite_outdated(lake: Lake, name: str) -> None:
    """Rewrite the files in which a map's values lack newer fields."""
    table = lake.existing(name)
    groups = [[file] for file in outdated_files(table)]
    jobs.complete(None, compaction.merging(lake, name, table, groups))
