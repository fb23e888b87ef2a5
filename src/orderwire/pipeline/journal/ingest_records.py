"""What maintenance needs to know about the records that an ingest keeps in a table's folder."""

from collections.abc import Collection, Iterable
from contextlib import suppress

import msgspec

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.journal.journal import CommitJournal
from orderwire.pipeline.journal.lineage import effective_own_commit
from orderwire.pipeline.journal.log import decode_commit
from orderwire.pipeline.journal.records import (
    APPLICATION,
    FLEET_VERSION,
    RECORDS,
    VERSION,
    CommitRecord,
    CommitRecords,
    decode_record,
    decode_versioned,
)
from orderwire.pipeline.journal.state import IngestCommit
from orderwire.pipeline.sequences.segments import Account, Segments
from orderwire.pipeline.storage.lake import Lake


def own_states(lake: Lake, name: str) -> dict[str, IngestCommit]:
    """Return each topic's last commit by a release up to 0.4.0."""
    states = {}
    for folder in (lake.path(name) / RECORDS).glob(f"{APPLICATION}.*"):
        record = folder / f"{lake.recorded(name, folder.name)}.json"
        with suppress(FileNotFoundError):
            commit = decode_commit(record.read_bytes(), str(record))
            states[commit.topic] = commit
    return states


def expired_records(lake: Lake, name: str, old: Collection[Location]) -> set[Location]:
    """Return which of these old and superseded records may be deleted."""
    batches = [int(file.stem) for file in old if file.parent.name == APPLICATION]
    needed = _needed_after(CommitJournal(lake, name), max(batches)) if batches else set()
    return {file for file in set(old) - needed if not _decode(file).skipped}


def _needed_after(journal: CommitJournal, batch: int) -> set[Location]:
    """Return the record files on which the current record, and those after `batch`, are based."""
    records = journal.records
    needed = [each.batch for each in records.basis(journal.last)]
    for number in range(batch + 1, (records.newest() or 0) + 1):
        if records.file(number).exists() and (record := records.read(number)):
            # Only now is it certain that one of these records was committed.
            if record.previous is not None and record.previous > batch:
                break
            needed += [each.batch for each in records.basis(record)]
    return set(map(records.file, needed))


def key_files(lake: Lake, name: str, records: Iterable[Location]) -> set[Location]:
    """Return the files of the key index that these commit records, or those in effect, name."""
    journal = CommitJournal(lake, name)
    files = _key_files(journal.topics.values())
    unmigrated = set()
    for record in (_decode(file) for file in records if file.suffix == ".json"):
        if isinstance(record, CommitRecord):
            files |= _key_files(record.topics.values())
        else:
            files |= _key_files([record])
            unmigrated |= {record.topic} - journal.topics.keys()
    files |= _key_files(effective_own_commit(journal.log(topic))[0] for topic in unmigrated)
    return {lake.path(name) / file for file in files}


class _Accounted(msgspec.Struct):
    """A `CommitRecord` without its topics, which take long to decode."""

    batch: int
    account: Account | None = None


def unused_segments(
    lake: Lake, name: str, stored: Iterable[Location], records: Iterable[Location], newest: int
) -> set[Location]:
    """Return the files of the account, up to batch `newest`, that none of these records names."""
    folder = Segments(lake.path(name)).folder
    own = (file for file in stored if file.parent == folder and file.stem.isdigit())
    if not (unused := {file.name for file in own if int(file.stem) <= newest}):
        return set()
    # The listing may predate the newest record.
    kept: list[CommitRecord | _Accounted | None] = [CommitRecords(lake, name).read(newest)]
    for file in records:
        if file.parent.name == APPLICATION and file.suffix == ".json":
            content = file.read_bytes()
            kept.append(decode_versioned(content, str(file), _Accounted, VERSION, FLEET_VERSION))
    for record in kept:
        if record and record.account:
            unused -= {each for each, _ in record.account.files}
    return {folder / each for each in unused}


def _key_files(states: Iterable[IngestCommit | None]) -> set[str]:
    orders = (each.typed.keys for each in states if each and each.typed and each.typed.keys)
    return {file for order in orders for file in order.files}


def _decode(file: Location) -> CommitRecord | IngestCommit:
    decode = decode_record if file.parent.name == APPLICATION else decode_commit
    return decode(file.read_bytes(), str(file))
