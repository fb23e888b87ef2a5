"""Queries through the DuckDB reader."""

from orderwire.pipeline.storage.reader.scans import Scan


def read(reader, table, select="SELECT * FROM {}", columns=None, **scan):
    """Return the rows of a query, in which `{}` is the source of a scan."""

    def work(reading):
        names = reading.schema(table).names if columns is None else columns
        source = reading.source(Scan(table, names, **scan))
        return reading.execute(select.replace("{}", source)).read_all().to_pylist()

    return reader.run(work)


def values(reader, table, column, **scan):
    """Return the sorted values of one column."""
    rows = read(reader, table, "SELECT * FROM {} ORDER BY 1", [column], **scan)
    return [row[column] for row in rows]
