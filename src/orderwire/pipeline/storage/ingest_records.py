"""What maintenance needs to know about the records that an ingest keeps in a table's folder."""

from collections.abc import Collection, Iterable
from contextlib import suppress

from orderwire.pipeline.ingestion.lineage import effective_commit
from orderwire.pipeline.ingestion.log import RECORDS, IngestCommit, IngestLog, decode_commit
from orderwire.pipeline.lake import Lake
from orderwire.trace.locations import Location


def ingested_offsets(lake: Lake, name: str) -> dict[str, dict[int, int]]:
    """Return where the last ingest ended, per topic and partition."""
    offsets = {}
    for folder in (lake.path(name) / RECORDS).glob("*"):
        record = folder / f"{lake.recorded(name, folder.name)}.json"
        with suppress(FileNotFoundError):
            commit = decode_commit(record.read_bytes(), str(record))
            offsets[commit.topic] = {n: at.end for n, at in sorted(commit.partitions.items())}
    return offsets


def expired_records(lake: Lake, name: str, old: Collection[Location]) -> set[Location]:
    """Return which of these old and superseded records may be deleted."""
    return {file for file in old if not decode_commit(file.read_bytes(), str(file)).skipped}


def key_files(lake: Lake, name: str, records: Iterable[Location]) -> set[Location]:
    """Return the files of the key index that these commit records, or those in effect, name."""
    commits: list[IngestCommit | None] = [
        decode_commit(file.read_bytes(), str(file)) for file in records if file.suffix == ".json"
    ]
    for topic in {commit.topic for commit in commits if commit}:
        commits.append(effective_commit(IngestLog(lake, topic, trace=False, table=name))[0])
    states = (each.typed.keys for each in commits if each and each.typed and each.typed.keys)
    return {lake.path(name) / file for state in states for file in state.files}
