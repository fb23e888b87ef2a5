"""The folder of a job's files, and the task that stores its share of records undecoded."""

from pathlib import Path

import pyarrow as pa

from orderwire.base.files import make_directories
from orderwire.base.tabular.locations import Location
from orderwire.pipeline.log.exclusion import RecordFilter
from orderwire.pipeline.log.shares import Share
from orderwire.pipeline.sequences.arrivals import Parcel
from orderwire.pipeline.sequences.numbering import Collector
from orderwire.pipeline.storage.lake_files import check_shared
from orderwire.pipeline.storage.parts import PartWriter
from orderwire.pipeline.storage.tables import TABLES


def make_folder(folder: Location) -> None:
    """Create the folder for a job's files. Emptying it could delete those of another writer."""
    if isinstance(folder, Path):
        make_directories(folder)


def copy_records(
    folder: Location, kept: RecordFilter, share: Share
) -> tuple[dict[str, int], list[Parcel]]:
    """Write records as rows of `raw_messages`. Return the rows per file, and their numbers."""
    check_shared(folder)
    writer = PartWriter(folder)
    arrivals = Collector()
    for records in share.read(TABLES["raw_messages"].schema):
        writer.write(pa.table(kept(records)))
        arrivals.add(records)
    return writer.close(), arrivals.parcels()
