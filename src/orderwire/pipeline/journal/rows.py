"""Which records of a topic the table `raw_messages` holds. Needs no Spark."""

from collections.abc import Iterable, Mapping
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.tabular.locations import parquet_dataset
from orderwire.pipeline.journal.state import PartitionTally
from orderwire.pipeline.log.topic_probe import RecordDigest
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.tables import TABLES

_TABLE = "raw_messages"


def tally_topics(
    files: Mapping[str, Mapping[str, Any]], before: Mapping[str, Mapping[int, PartitionTally]]
) -> dict[str, dict[int, PartitionTally]]:
    """Add the rows in these files to the tallies of some topics.

    A file is read only if its statistics are not enough, as after a compaction.
    """
    tallies = {topic: dict(partitions) for topic, partitions in before.items()}

    def add(topic: str, partition: int, rows: int, lowest: int, highest: int) -> None:
        if topic in tallies:
            old = tallies[topic].get(partition, PartitionTally(0, lowest, highest))
            tallies[topic][partition] = PartitionTally(
                old.rows + rows, min(old.lowest, lowest), max(old.highest, highest)
            )

    mixed = []
    for path, file in files.items():
        names = ("min.topic", "min.partition", "num_records", "min.offset", "max.offset")
        if (
            all(file.get(name) is not None for name in names)
            and file["min.topic"] == file.get("max.topic")
            and file["min.topic"] in tallies
            and file["min.partition"] == file["max.partition"]
        ):
            add(*(file[name] for name in names))
        elif any(_may_hold(file, topic=topic) for topic in tallies):
            mixed.append(path)
    keys, measures = ["topic", "partition"], ("count", "min", "max")
    for batch in _scan(mixed, [*keys, "offset"]):
        groups = pa.table(batch).group_by(keys).aggregate([("offset", each) for each in measures])
        for row in groups.to_pylist():
            add(row["topic"], row["partition"], *(row[f"offset_{each}"] for each in measures))
    return tallies


def stored_digests(lake: Lake, topic: str, partition: int, offset: int) -> list[RecordDigest]:
    """Return the digests of the rows at an offset, oldest first; a recreated topic has several."""
    key = {"topic": topic, "partition": partition, "offset": offset}
    files = lake.files_where(_TABLE, lambda file: _may_hold(file, **key))
    batches = _scan(files, ["offset", "timestamp_ms", "key", "value"], **key)
    rows = [row for batch in batches for row in batch.to_pylist()]
    return [RecordDigest.of(**row) for row in sorted(rows, key=lambda r: r["timestamp_ms"] or 0)]


def _may_hold(file: Mapping[str, Any], **values: Any) -> bool:
    for column, value in values.items():
        low, high = file.get(f"min.{column}"), file.get(f"max.{column}")
        prefix = value[: len(high)] if isinstance(high, str) else value  # writers truncate strings
        if low is not None and high is not None and (value < low or prefix > high):
            return False
    return True


def _scan(files: list[str], columns: list[str], **values: Any) -> Iterable[pa.RecordBatch]:
    rows = parquet_dataset(files, TABLES[_TABLE].schema)
    for column, value in values.items():
        rows = rows.filter(pc.field(column) == value)
    return rows.to_batches(columns=columns) if files else ()
