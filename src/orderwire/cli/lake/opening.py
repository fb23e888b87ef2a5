"""--lake, and the errors of the commands that open a lake."""

from collections.abc import Iterator
from contextlib import contextmanager

import click
from deltalake.exceptions import DeltaError
from pyarrow import ArrowException

from orderwire.base import OrderwireError
from orderwire.cli.options.declaring import Decorator
from orderwire.cli.options.paths import StoragePath
from orderwire.cli.shell.errors import reported_as
from orderwire.pipeline.storage.lake import Lake


def lake_option(help: str = "Folder or s3:// URL of the lake.") -> Decorator:
    """Return --lake, which the command receives as `location`."""
    kind = StoragePath(file_okay=False)
    return click.option(
        "--lake", "location", default="lake", show_default=True, type=kind, help=help
    )


@contextmanager
def opened_lake(location: str) -> Iterator[Lake]:
    """Yield a lake, and turn a failure in the block into a message."""
    with reported_as(click.ClickException, OrderwireError, DeltaError, ArrowException, OSError):
        yield Lake(location)


def no_tables(lake: Lake) -> click.UsageError:
    """Return the error, which depends on whether an ingest has started on this lake."""
    if (lake.root / "_locks").is_dir():
        return click.UsageError(
            f"{lake.root} has no tables yet; wait for its first rows, or read its ingest's output"
        )
    return click.UsageError(f"{lake.root} has no tables; name a lake, not one of its tables")
