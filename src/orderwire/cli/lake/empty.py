"""The error for a lake without tables."""

import click

from orderwire.pipeline.storage.lake import Lake


def no_tables(lake: Lake) -> click.UsageError:
    """Return the error, which depends on whether an ingest has started on this lake."""
    if (lake.root / "_locks").is_dir():
        return click.UsageError(
            f"{lake.root} has no tables yet; wait for its first rows, or read its ingest's output"
        )
    return click.UsageError(f"{lake.root} has no tables; name a lake, not one of its tables")
