"""Released functions that read the logs of other systems."""

from collections.abc import Mapping, Sequence

import pyarrow as pa

from orderwire.cli.audit.external import external_logs
from orderwire.tabular.locations import Location, locate
from orderwire.verify.external.reader import LogFile, read_part


def external_files(sources: Sequence[object]) -> list[Location]:
    """Return only the locations of `external_logs`."""
    return [locate(file.name) for file in external_logs(sources).files]


def read_log(file: Location, columns: Mapping[str, str], notes: list[str]) -> pa.Table:
    """Return the rows of `read_part`, and add its notes to `notes`."""
    part = read_part(LogFile(file, str(file)), columns)
    notes += part.notes
    return part.rows
