"""Trims the headers in the result of a user's transform."""

from collections.abc import Iterable, Iterator
from functools import partial

import pyarrow as pa
from pyspark.sql import DataFrame

from orderwire.pipeline.log.trimmed_headers import header_columns, trimmed
from orderwire.pipeline.storage.lake_files import arrow_columns


def with_trimmed_headers(rows: DataFrame) -> DataFrame:
    """Trim a transform's result, because the transform may read headers and change columns."""
    if not header_columns(arrow_columns(rows)):
        return rows
    # mapInArrow would parse the dots and backquotes in column names.
    numbered = rows.toDF(*(f"c{number}" for number in range(len(rows.columns))))
    return numbered.mapInArrow(partial(_trimmed_batches, names=rows.columns), rows.schema)


def _trimmed_batches(
    batches: Iterable[pa.RecordBatch], names: list[str]
) -> Iterator[pa.RecordBatch]:
    for batch in batches:
        yield from trimmed(pa.table(batch).rename_columns(names)).to_batches()
